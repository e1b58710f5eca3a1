//! What a container is made of, as `container.json` stores it. Every value is validated when it is typed and again when
//! it is read, because it ends up in an LXC config on every host.

use crate::lxc::check_path;
use crate::options::{Changes, Settings};
use crate::store::{self, Store, volume};
use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::path::{Component, Path, PathBuf};

/// The bridge that LXC's own lxc-net service sets up.
const DEFAULT_BRIDGE: &str = "lxcbr0";
const INTERFACE_BYTES_MAX: usize = 15;

/// The contents of `container.json`.
#[derive(Serialize, Deserialize, Clone)]
pub struct Spec {
    /// Tells this container from an earlier or later one of the same name.
    pub id: String,
    /// Milliseconds since 1970.
    pub created_ms: u64,
    /// Name of the image.
    pub image: String,
    /// ID of the image.
    pub image_id: String,
    /// `None` for a container with only a loopback interface.
    pub network: Option<Network>,
    /// Bind mounts.
    pub mounts: Vec<BindMount>,
    /// Whether it runs in a user namespace.
    #[serde(default)]
    pub unprivileged: bool,
    /// How often `container set` has changed it.
    #[serde(default)]
    pub revision: u64,
}

/// The container's interface `eth0`.
#[derive(Serialize, Deserialize, Clone)]
pub struct Network {
    /// The bridge on the host.
    pub bridge: String,
    /// The veth peer on the host.
    pub veth: String,
    /// A locally administered MAC address.
    pub mac: String,
    /// `ADDRESS/PREFIX`, or `None` if the container configures its own address.
    pub ip: Option<String>,
    /// The default gateway.
    pub gateway: Option<IpAddr>,
}

/// A directory of a volume that is bound into the container.
#[derive(Serialize, Deserialize, Clone)]
pub struct BindMount {
    /// Relative to the store if both are on one mount, so that hosts can use different mount points. Otherwise absolute.
    pub source: PathBuf,
    /// Absolute path in the container.
    pub target: PathBuf,
    /// Whether the container may only read it.
    pub read_only: bool,
}

impl Spec {
    /// Adds the values of `--mount`. Each replaces an earlier mount on the same path.
    pub fn add_mounts(&mut self, store: &Store, typed: &[String]) -> anyhow::Result<()> {
        let parse = |typed: &String| BindMount::parse(store, typed).with_context(|| format!("--mount {typed:?}"));
        let added = typed.iter().map(parse).collect::<anyhow::Result<Vec<_>>>()?;
        self.mounts.retain(|earlier| added.iter().all(|mount| mount.target != earlier.target));
        self.mounts.extend(added);
        self.mounts.sort_by(|left, right| left.target.cmp(&right.target)); // parents are mounted first
        Ok(())
    }

    /// Validates what was read from the store.
    pub fn check(&self) -> anyhow::Result<()> {
        ensure!(store::is_id(&self.id) && store::is_id(&self.image_id), "an ID is not valid");
        store::check_name("image", &self.image)?;
        self.network.iter().try_for_each(Network::check)?;
        for (index, mount) in self.mounts.iter().enumerate() {
            mount.check()?;
            let is_repeated = self.mounts[..index].iter().any(|earlier| earlier.target == mount.target);
            ensure!(!is_repeated, "two mounts have the path {:?} in the container", mount.target);
        }
        Ok(())
    }
}

impl Network {
    /// The network of a new container. A clone passes its origin's, to inherit the bridge and the gateway.
    pub(super) fn new(settings: &Settings, origin: Option<&Network>) -> anyhow::Result<Option<Network>> {
        if settings.ip.is_none() && settings.bridge.is_none() && settings.veth.is_none() && origin.is_none() {
            return Ok(None);
        }
        let ip = settings.ip.as_deref().map(parse_ip).transpose()?;
        let parse_gateway =
            |text: &String| text.parse().ok().with_context(|| format!("--gateway {text:?} is not an IP address"));
        let inherited =
            origin.and_then(|origin| origin.gateway).filter(|gateway| ip.is_some_and(|ip| contains(ip, *gateway)));
        let octets = rand::random::<[u8; 5]>().map(|octet| format!("{octet:02x}"));
        let bridge = settings.bridge.as_deref().or(origin.map(|origin| origin.bridge.as_str()));
        let network = Network {
            bridge: bridge.unwrap_or(DEFAULT_BRIDGE).to_owned(),
            veth: settings.veth.clone().unwrap_or_else(|| format!("veth{}", octets.concat())),
            mac: format!("02:{}", octets.join(":")),
            ip: ip.map(|(address, prefix)| format!("{address}/{prefix}")),
            gateway: settings.gateway.as_ref().map(parse_gateway).transpose()?.or(inherited),
        };
        network.check()?;
        Ok(Some(network))
    }

    /// The network after `container set`. The MAC address and whatever is not named stay as they are.
    pub(super) fn changed(old: Option<Network>, changes: &Changes) -> anyhow::Result<Option<Network>> {
        let old = old.filter(|_| !changes.no_network);
        let addressed = old.as_ref().filter(|_| changes.ip.is_none() && !changes.no_ip);
        let settings = Settings {
            ip: changes.ip.clone().or_else(|| addressed?.ip.clone()),
            gateway: changes.gateway.clone().or_else(|| Some(addressed?.gateway?.to_string())),
            bridge: changes.bridge.clone(),
            veth: changes.veth.clone().or_else(|| Some(old.as_ref()?.veth.clone())),
            ..Settings::default()
        };
        ensure!(settings.gateway.is_none() || settings.ip.is_some(), "a gateway needs a static address; add --ip");
        let new = Network::new(&settings, old.as_ref())?;
        Ok(new.map(|new| Network { mac: old.map_or(new.mac, |old| old.mac), ..new }))
    }

    /// The address without its prefix length.
    pub(super) fn address(&self) -> Option<IpAddr> {
        Some(parse_ip(self.ip.as_deref()?).ok()?.0)
    }

    fn check(&self) -> anyhow::Result<()> {
        for (option, name) in [("--bridge", &self.bridge), ("--veth", &self.veth)] {
            ensure!(
                store::is_name(name) && name.len() <= INTERFACE_BYTES_MAX,
                "{option} {name:?} is not an interface name: use up to {INTERFACE_BYTES_MAX} letters, digits, '-', '_' and '.'"
            );
        }
        ensure!(self.veth != self.bridge, "--veth and --bridge must name different interfaces");
        ensure!(self.mac.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b':'), "the MAC address is not valid");
        let address = self.ip.as_deref().map(parse_ip).transpose()?.map(|(address, _)| address);
        if let Some(gateway) = self.gateway {
            let is_same_family = address.is_some_and(|address| address.is_ipv4() == gateway.is_ipv4());
            ensure!(is_same_family, "--gateway {gateway} and --ip must both be IPv4 or both be IPv6");
            ensure!(address != Some(gateway), "address {gateway} is in use as the gateway; choose another --ip");
        }
        Ok(())
    }
}

fn parse_ip(text: &str) -> anyhow::Result<(IpAddr, u32)> {
    let parse = || {
        let (address, prefix) = text.split_once('/').filter(|(_, prefix)| !prefix.starts_with('+'))?;
        let (address, prefix): (IpAddr, u32) = (address.parse().ok()?, prefix.parse().ok()?);
        (1..=bits_of(address).1).contains(&prefix).then_some((address, prefix))
    };
    let (address, prefix) = parse()
        .with_context(|| format!("--ip {text:?} is not an address with a prefix length, such as 172.16.1.30/24"))?;
    let is_special = address.is_unspecified() || address.is_loopback() || address.is_multicast();
    ensure!(!is_special, "--ip {text} cannot be assigned to a container; choose an address in the bridge's subnet");
    Ok((address, prefix))
}

/// An address as a number, and how many bits it has.
fn bits_of(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (address.to_bits().into(), 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    }
}

/// Whether `other` is in the subnet of `address`.
fn contains((address, prefix): (IpAddr, u32), other: IpAddr) -> bool {
    let ((own, width), (other, other_width)) = (bits_of(address), bits_of(other));
    width == other_width && (own ^ other) >> (width - prefix) == 0
}

impl BindMount {
    /// Parses `VOLUME-PATH:PATH[:ro]`. VOLUME-PATH is a path of this host on any mounted volume, or else a path from
    /// the root of the mount that holds the store.
    pub fn parse(store: &Store, typed: &str) -> anyhow::Result<BindMount> {
        check_path(Path::new(typed))?;
        let (source, target, read_only) = match typed.split(':').collect::<Vec<_>>()[..] {
            [source, target] | [source, target, "rw"] if !source.is_empty() => (source, target, false),
            [source, target, "ro"] if !source.is_empty() => (source, target, true),
            _ => bail!("expected VOLUME-PATH:PATH or VOLUME-PATH:PATH:ro, such as /shared:/srv"),
        };
        let own_mount = volume::mount_point_of(&store.root)?;
        let on_host = Some(PathBuf::from(source)).filter(|path| path.is_absolute());
        let in_volume = own_mount.as_ref().map(|point| point.join(source.trim_start_matches('/')));
        for candidate in on_host.iter().chain(&in_volume).filter(|path| path.is_dir()) {
            let Some(point) = volume::mount_point_of(candidate)? else { continue };
            let mut source = candidate.canonicalize()?;
            ensure!(!source.starts_with(&store.root) || point == store.root, "it is inside the store");
            if Some(&point) == own_mount.as_ref() {
                source = relative(&store.root, &source);
            }
            let mount = BindMount { source, target: Path::new(target).components().collect(), read_only };
            return mount.check().map(|()| mount);
        }
        let tried: Vec<String> = on_host.iter().chain(&in_volume).map(|path| path.display().to_string()).collect();
        bail!("it is not a directory on a mounted volume (tried {}); create it first", tried.join(" and "))
    }

    fn check(&self) -> anyhow::Result<()> {
        check_path(&self.source)?;
        check_path(&self.target)?;
        let has_parent_step = self.target.components().any(|component| component == Component::ParentDir);
        ensure!(
            self.target.is_absolute() && self.target.parent().is_some() && !has_parent_step,
            "the path in the container, {:?}, must be absolute, below / and without '..'",
            self.target
        );
        Ok(())
    }

    /// The directory on this host.
    pub fn host_path(&self, store: &Store) -> PathBuf {
        let mut path = PathBuf::new();
        for component in store.root.join(&self.source).components() {
            match component {
                Component::ParentDir => drop(path.pop()),
                other => path.push(other),
            }
        }
        path
    }

    /// Refuses a source that is missing, is not on a mounted volume, or has been replaced by a symbolic link.
    pub fn check_available(&self, store: &Store) -> anyhow::Result<()> {
        let path = self.host_path(store);
        let is_available = path.is_dir() && path.canonicalize()? == path && volume::mount_point_of(&path)?.is_some();
        ensure!(
            is_available,
            "{}, which the container mounts on {}, is not a directory on a mounted volume",
            path.display(),
            self.target.display()
        );
        Ok(())
    }
}

/// The path that leads from the directory `from` to `to`.
fn relative(from: &Path, to: &Path) -> PathBuf {
    let shared = from.components().zip(to.components()).take_while(|(left, right)| left == right).count();
    from.components().skip(shared).map(|_| Component::ParentDir).chain(to.components().skip(shared)).collect()
}
