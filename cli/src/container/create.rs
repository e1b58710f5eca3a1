//! Making containers and images from what the store already holds: `create`, `clone` and `commit`.

use super::catalogue::{self, Container, SPEC};
use super::config;
use super::lxc::{Lxc, has_interface};
use super::ownership::{Owner, Phase, Record, Standing, create_layer};
use super::spec::{BindMount, Network, Spec};
use crate::args::Settings;
use crate::image::catalogue::{self as images, Image, ImageInfo};
use crate::store::{self, Staging, Store, overlay};
use crate::tree::{Content, Entry, Kind, Progress, Source, TreeWriter, path_of, read_meta, read_tree, total_bytes};
use anyhow::{Context as _, bail, ensure};
use std::net::IpAddr;
use std::path::Path;

const HOSTNAME: &str = "etc/hostname";
const MACHINE_ID: &str = "etc/machine-id";

/// Creates a container whose layer holds nothing but its host name.
pub fn create(store: &Store, lxc: &Lxc, name: &str, image_name: &str, settings: &Settings) -> anyhow::Result<Spec> {
    store::check_name("container", name)?;
    let image = Image::open(store, image_name)?;
    let spec = new_spec(store, image_name, &image.info.id, settings, None)?;
    add(store, lxc, name, spec, |upper| {
        let mut writer = TreeWriter::create(upper, &Progress::hidden())?;
        // The overlay shows the layer's attributes for the directories that the layer has.
        let like_image = |path: &str, kind| -> anyhow::Result<Entry<'_>> {
            Ok(Entry { path: path.into(), meta: read_meta(&image.rootfs.join(path))?, kind })
        };
        writer.add(like_image("", Kind::Directory)?)?;
        let file_type = |path: &str| image.rootfs.join(path).symlink_metadata().map(|meta| meta.file_type());
        if file_type("etc").is_ok_and(|found| found.is_dir()) && file_type(HOSTNAME).is_ok_and(|found| found.is_file())
        {
            writer.add(like_image("etc", Kind::Directory)?)?;
            add_text(&mut writer, like_image(HOSTNAME, Kind::Directory)?, &format!("{name}\n"))?;
        }
        writer.finish().map(drop)
    })
}

/// Creates a container with a copy of another's layer, but its own host name and machine ID.
pub fn clone(store: &Store, lxc: &Lxc, origin: &Container, name: &str, settings: &Settings) -> anyhow::Result<Spec> {
    store::check_name("container", name)?;
    let image = Image::open(store, &origin.spec.image)?;
    let spec = new_spec(store, &origin.spec.image, &origin.spec.image_id, settings, Some(&origin.spec))?;
    check_unused(store, lxc, name, &spec)?;
    Staging::sweep(store);
    let added = add(store, lxc, name, spec, |upper| {
        reading(origin, |from| {
            let progress = Progress::start(&format!("Cloning {}", origin.name), || total_bytes(from).ok());
            let mut writer = TreeWriter::create(upper, &progress)?;
            read_tree(from, &mut |entry| match (&entry.kind, entry.path.to_str()) {
                (Kind::File(_), Some(HOSTNAME)) => add_text(&mut writer, entry, &format!("{name}\n")),
                (Kind::File(_), Some(MACHINE_ID)) => add_text(&mut writer, entry, ""),
                _ => writer.add(entry),
            })?;
            writer.finish().map(drop)
        })
    });
    drop(image); // it could not be deleted until the clone was listed
    added
}

/// Saves a container's root as a complete image that does not depend on the container's own image.
pub fn commit(store: &Store, container: &Container, image_name: &str) -> anyhow::Result<ImageInfo> {
    let (image_root, source) = (container.image_root(store)?, format!("container {}", container.name));
    let progress = Progress::start(&format!("Committing {}", container.name), || None);
    images::add(store, image_name, &source, &progress, |sink| {
        reading(container, |upper| {
            let merged = overlay::read_only(&[upper, &image_root])?;
            read_tree(&path_of(&merged), &mut |mut entry| {
                if let Kind::File(content) = &mut entry.kind
                    && entry.path == Path::new(MACHINE_ID)
                {
                    (content.size, content.extents) = (0, Vec::new());
                }
                sink(entry)
            })
        })
    })
}

/// Runs `read` on a container's upper directory while no host can start the container.
fn reading(container: &Container, read: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut owner = Owner::acquire(container)?;
    owner.fence(false)?;
    owner.set(Phase::Reading)?;
    owner.expire_caches()?;
    read(&owner.layer().join("upper"))?;
    match owner.confirm() {
        Standing::Held => owner.set(Phase::Stopped),
        Standing::Lost(reason) => bail!("lost the lock on container '{}': {reason}", container.name),
        Standing::Unknown(error) => Err(error.context(format!("lost the lock on container '{}'", container.name))),
    }
}

/// Adds a file with the path and metadata of `like`.
fn add_text(writer: &mut TreeWriter, like: Entry<'_>, text: &str) -> anyhow::Result<()> {
    let (size, mut bytes) = (text.len() as u64, text.as_bytes());
    let content = Content { size, extents: std::iter::once(0..size).collect(), source: Source::Stream(&mut bytes) };
    writer.add(Entry { path: like.path, meta: like.meta, kind: Kind::File(content) })
}

fn new_spec(
    store: &Store,
    image: &str,
    image_id: &str,
    settings: &Settings,
    origin: Option<&Spec>,
) -> anyhow::Result<Spec> {
    let parse = |typed: &String| BindMount::parse(store, typed).with_context(|| format!("--mount {typed:?}"));
    let typed = settings.mount.iter().map(parse).collect::<anyhow::Result<Vec<_>>>()?;
    let mut mounts = origin.map(|origin| origin.mounts.clone()).unwrap_or_default();
    mounts.retain(|inherited| typed.iter().all(|mount| mount.target != inherited.target));
    mounts.extend(typed);
    mounts.sort_by(|left, right| left.target.cmp(&right.target)); // parents are mounted first
    let spec = Spec {
        id: store::new_id(),
        created_ms: crate::clock::now_ms(),
        image: image.to_owned(),
        image_id: image_id.to_owned(),
        network: Network::new(settings, origin.and_then(|origin| origin.network.as_ref()))?,
        mounts,
    };
    spec.check().map(|()| spec)
}

/// Builds a container in the staging area and publishes it. `fill` creates its upper directory.
fn add(
    store: &Store,
    lxc: &Lxc,
    name: &str,
    spec: Spec,
    fill: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<Spec> {
    let staging = Staging::new(store)?;
    fill(&create_layer(&Record::create(staging.path())?)?)?;
    store::write_json(&staging.path().join(SPEC), &spec)?;
    let _catalogue = store.lock()?;
    check_unused(store, lxc, name, &spec)?;
    // The config comes first. If the command is killed in between, the next `create` of this name replaces it.
    config::install(store, lxc, name, &spec)?;
    let published = staging.publish(&store.containers().join(name));
    if published.is_err() {
        config::uninstall(store, lxc, name)?;
    }
    published.map(|()| spec)
}

/// Refuses a name, address, MAC or veth peer that a container in the store or in this host's LXC directory has.
fn check_unused(store: &Store, lxc: &Lxc, name: &str, spec: &Spec) -> anyhow::Result<()> {
    let is_taken = store::names_in(&store.containers())?.iter().any(|taken| taken == name);
    ensure!(!is_taken, "container '{name}' already exists; choose another name");
    config::check_replaceable(store, lxc, name)?;
    let Some(network) = &spec.network else { return Ok(()) };
    for (other, spec) in catalogue::specs(store)? {
        let Some(theirs) = spec.network else { continue };
        check_distinct(network, &other, theirs.address(), &theirs.veth)?;
        check_distinct(network, &other, theirs.gateway, &theirs.mac)?;
    }
    for other in if lxc.path.exists() { store::names_in(&lxc.path)? } else { Vec::new() } {
        let Some(text) = lxc.read_config(&other)? else { continue };
        if config::owner_of(&text).is_some_and(|owner| owner.store == store.id) {
            continue;
        }
        for (key, value) in text.lines().filter_map(|line| line.split_once('=')) {
            let (key, value) = (key.trim(), value.trim());
            if key.starts_with("lxc.net.") && [".address", ".veth.pair", ".hwaddr"].iter().any(|end| key.ends_with(end))
            {
                check_distinct(
                    network,
                    &other,
                    value.split(['/', ' ']).next().and_then(|text| text.parse().ok()),
                    value,
                )?;
            }
        }
    }
    ensure!(
        !has_interface(&network.veth),
        "this host already has an interface {}; choose another --veth",
        network.veth
    );
    Ok(())
}

/// `label` is the other container's veth peer or its MAC address.
fn check_distinct(network: &Network, other: &str, address: Option<IpAddr>, label: &str) -> anyhow::Result<()> {
    if let Some(address) = address.filter(|address| Some(*address) == network.address()) {
        bail!("address {address} is in use by container '{other}'; choose another --ip");
    }
    ensure!(label != network.veth, "veth peer {label} is in use by container '{other}'; choose another --veth");
    ensure!(label != network.mac, "the generated MAC address is in use by container '{other}'; run the command again");
    Ok(())
}
