//! Making containers and images from what the store already holds: `create`, `clone` and `commit`.

use super::catalogue::{self, Container, SPEC};
use super::ownership::Owner;
use super::spec::{Network, Spec};
use super::{config, identity};
use crate::format::{self, LayerAccess};
use crate::images::{self, Image, ImageInfo, NewImage};
use crate::kernel::idmap::IdMap;
use crate::kernel::overlay;
use crate::lxc::{Lxc, has_interface, owner_of};
use crate::options::{Settings, StorageFormat};
use crate::store::record::Record;
use crate::store::{self, Staging, Store};
use crate::tree::{Entry, Kind, Progress, TreeWriter, copy_tree, path_of, read_meta, read_tree};
use anyhow::{bail, ensure};
use std::net::IpAddr;
use std::path::Path;

/// What a new container is made from.
#[derive(Clone, Copy)]
pub enum Origin<'a> {
    /// The image of this name. The layer holds only the container's identity.
    Image(&'a str),
    /// Another container, whose layer is copied.
    Container(&'a Container),
}

/// Builds a container in the staging area and publishes it.
pub fn create(store: &Store, lxc: &Lxc, name: &str, origin: Origin<'_>, settings: &Settings) -> anyhow::Result<()> {
    store::check_name("container", name)?;
    let (image_name, original) = match origin {
        Origin::Image(image) => (image, None),
        Origin::Container(original) => (original.spec.image.as_str(), Some(original)),
    };
    let image = Image::open(store, image_name)?; // it cannot be deleted until the container is listed
    let spec = new_spec(store, image_name, &image.info.id, settings, original.map(|original| &original.spec))?;
    let format = choose_format(store, &spec, settings)?;
    let inherited = original.map(Container::layer_size).transpose()?.flatten();
    let size = settings.size.or(inherited).map_or_else(|| format::default_layer_size(store), Ok)?;
    check_unused(store, lxc, name, &spec)?;
    Staging::sweep(store);
    let (staging, lower) = (Staging::new(store, &store.containers())?, images::mount(store, image_name)?);
    let record = Record::create(staging.path(), format)?;
    let access = LayerAccess { format, path: record.layer_path(staging.path()), token: record.owner, waits: false };
    access.build(size, |layer| {
        if let Some(original) = original {
            let label = format!("Cloning {}", original.name);
            Owner::read_layer(original, |from| copy_tree(&from.upper(), &layer.upper(), &label))?;
        } else {
            // The overlay's root has the attributes of the layer's.
            let mut writer = TreeWriter::create(&layer.upper(), &Progress::hidden())?;
            writer.add(Entry { path: "".into(), meta: read_meta(&lower.path().join("."))?, kind: Kind::Directory })?;
            writer.finish()?;
        }
        identity::assign(&overlay::writable(&lower, layer.root())?, name)
    })?;
    store::write_json(&staging.path().join(SPEC), &spec)?;
    if format == StorageFormat::File {
        store.allow_files()?;
    }
    let _catalogue = store.lock()?;
    check_unused(store, lxc, name, &spec)?;
    // The config comes first. If the command is killed in between, the next `create` of this name replaces it.
    config::install(store, lxc, name, &spec)?;
    let published = staging.publish(&store.containers().join(name));
    if published.is_err() {
        config::uninstall(store, lxc, name)?;
    }
    published.map(|()| format::explain_default(store, settings.format))
}

fn choose_format(store: &Store, spec: &Spec, settings: &Settings) -> anyhow::Result<StorageFormat> {
    let format = format::choose(store, settings.format)?;
    ensure!(
        format == StorageFormat::File || settings.size.is_none() && !spec.unprivileged,
        "a directory layer supports neither --size nor unprivileged containers; use --format file"
    );
    if spec.unprivileged {
        let image = &spec.image;
        ensure!(
            images::format_of(store, image)? == StorageFormat::File,
            "an unprivileged container needs an image file; first run 'brickctl image convert {image}'"
        );
        IdMap::of_host()?;
    }
    Ok(format)
}

/// Saves a container's root as a complete image that does not depend on the container's own image.
pub fn commit(container: &Container, image: &NewImage<'_>) -> anyhow::Result<ImageInfo> {
    let progress = Progress::start(&format!("Committing {}", container.name), || None);
    image.add(&format!("container {}", container.name), progress, |sink| {
        Owner::read_layer(container, |layer| {
            let merged = overlay::merged(&container.mount_image(image.store)?, layer.root())?;
            read_tree(&path_of(&merged), &mut |mut entry| {
                if let Kind::File(content) = &mut entry.kind
                    && entry.path == Path::new(identity::MACHINE_ID)
                {
                    (content.size, content.extents) = (0, Vec::new());
                }
                sink(entry)
            })
        })
    })
}

fn new_spec(
    store: &Store,
    image: &str,
    image_id: &str,
    settings: &Settings,
    origin: Option<&Spec>,
) -> anyhow::Result<Spec> {
    let mut spec = Spec {
        id: store::new_id(),
        created_ms: brickfs_admin::clock::now_ms(),
        image: image.to_owned(),
        image_id: origin.map_or(image_id, |origin| &origin.image_id).to_owned(),
        network: Network::new(settings, origin.and_then(|origin| origin.network.as_ref()))?,
        mounts: origin.map(|origin| origin.mounts.clone()).unwrap_or_default(),
        unprivileged: settings.unprivileged || origin.is_some_and(|origin| origin.unprivileged),
        revision: 0,
    };
    spec.add_mounts(store, &settings.mount)?;
    spec.check().map(|()| spec)
}

fn check_unused(store: &Store, lxc: &Lxc, name: &str, spec: &Spec) -> anyhow::Result<()> {
    let is_taken = store::names_in(&store.containers())?.iter().any(|taken| taken == name);
    ensure!(!is_taken, "container '{name}' already exists; choose another name");
    config::check_replaceable(store, lxc, name)?;
    check_network(store, lxc, spec)
}

/// Refuses an address, MAC or veth peer that another container in the store or in this host's LXC directory has.
pub fn check_network(store: &Store, lxc: &Lxc, spec: &Spec) -> anyhow::Result<()> {
    let Some(network) = &spec.network else { return Ok(()) };
    for (other, spec) in catalogue::specs(store)?.into_iter().filter(|(_, other)| other.id != spec.id) {
        let Some(theirs) = spec.network else { continue };
        check_distinct(network, &other, theirs.address(), &theirs.veth)?;
        check_distinct(network, &other, theirs.gateway, &theirs.mac)?;
    }
    for other in if lxc.path.exists() { store::names_in(&lxc.path)? } else { Vec::new() } {
        let Some(text) = lxc.read_config(&other)? else { continue };
        if owner_of(&text).is_some_and(|owner| owner.store == store.id) {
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
