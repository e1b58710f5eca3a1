//! The client bundles installed on a machine. They are files in `clients/` next to `client.toml`, readable only by root,
//! one per client and cluster: `<client>@<cluster>.bundle`.

use crate::security::bundle::Bundle;
use crate::security::files;
use crate::security::role::Role;
use anyhow::{Context as _, bail};
use brickfs_common::cluster::address::TypedHost;
use brickfs_common::ids::ClusterId;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Where mounts look for their settings.
pub const CLIENT_CONFIG: &str = "/etc/brickfs/client.toml";
const DIR: &str = "clients";
const EXTENSION: &str = "bundle";

/// An installed bundle.
#[derive(Debug)]
pub struct Installed {
    /// Its file.
    pub file: PathBuf,
    /// What it says.
    pub bundle: Bundle,
}

impl Installed {
    /// Reads the one that a person has named.
    pub fn read(file: &Path) -> anyhow::Result<Installed> {
        let bundle = Bundle::read(file)?.with_context(|| format!("{} does not exist", file.display()))?;
        Ok(Installed { file: file.to_owned(), bundle })
    }
}

/// The directory of the bundles that belong to a `client.toml`.
pub fn dir_of(config: &Path) -> PathBuf {
    config.with_file_name(DIR)
}

/// Puts a bundle there, for its owner alone; answers the file, and whether it was written. One of the same client that
/// is there already and lasts longer stays: it has renewed itself since.
pub fn install(bundle: &Bundle, dir: &Path, now: SystemTime) -> anyhow::Result<(PathBuf, bool)> {
    bundle.identity(now).context("this bundle is no longer valid: create a new one with 'brickctl client add'")?;
    let file = dir.join(format!("{}@{}.{EXTENSION}", bundle.name, bundle.authority().cluster()));
    match dir.parent() {
        Some(parent) if !parent.exists() => {
            std::fs::create_dir_all(parent).with_context(|| format!("cannot make {}", parent.display()))?;
        }
        _ => {}
    }
    files::make_dir(dir)?;
    // One that cannot be read is of no use to anybody, and gives way.
    if let Ok(Some(there)) = Bundle::read(&file)
        && there.who().holder() == bundle.who().holder()
        && there.authority() == bundle.authority()
        && there.who().not_after_s >= bundle.who().not_after_s
    {
        return Ok((file, false));
    }
    bundle.write(&file)?;
    Ok((file, true))
}

/// All that are there, by name of the file, and why others cannot be read.
pub fn load(dir: &Path) -> anyhow::Result<(Vec<Installed>, Vec<String>)> {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok((Vec::new(), Vec::new())),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", dir.display())),
    };
    let mut found: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    found.retain(|path| path.extension().is_some_and(|extension| extension == EXTENSION));
    found.sort_unstable();
    let (mut installed, mut damaged) = (Vec::new(), Vec::new());
    for file in found {
        match Bundle::read(&file) {
            Ok(Some(bundle)) => installed.push(Installed { file, bundle }),
            Ok(None) => {}
            Err(error) => damaged.push(format!("{error:#}")),
        }
    }
    Ok((installed, damaged))
}

/// The one with which a mount of a volume is tried, of each cluster: first of those that have one of the hosts that were
/// typed. One for the volume alone goes before one for all; of two like that, which may have other rights, the person has
/// to say which. An empty volume is the one of the bundle, of which there must be one then.
pub fn choose<'a>(installed: &'a [Installed], hosts: &[TypedHost], volume: &str) -> anyhow::Result<Vec<&'a Installed>> {
    let is_for = |bundle: &Bundle| {
        let is_named = volume.is_empty() || bundle.volume.as_deref().is_none_or(|own| own == volume);
        bundle.who().role == Role::Client && is_named
    };
    let all: Vec<&Installed> = installed.iter().filter(|installed| is_for(&installed.bundle)).collect();
    if hosts.is_empty() && volume.is_empty() && all.len() > 1 {
        bail!("there are several client bundles ({}): name a volume, as in HOST:/VOLUME", names(&all));
    }
    let mut of_clusters: BTreeMap<ClusterId, Vec<&Installed>> = BTreeMap::new();
    for one in all {
        of_clusters.entry(one.bundle.authority().cluster()).or_default().push(one);
    }
    let mut chosen = Vec::new();
    for mut of_cluster in of_clusters.into_values() {
        let has_host = of_cluster.iter().any(|one| names_host(one, hosts));
        if of_cluster.iter().any(|one| one.bundle.volume.is_some()) {
            of_cluster.retain(|one| one.bundle.volume.is_some());
        }
        if let [one, other, ..] = of_cluster.as_slice() {
            bail!(
                "clients {} can both mount this volume: choose with -o bundle={} or -o bundle={}",
                names(&[*one, *other]),
                one.file.display(),
                other.file.display()
            );
        }
        chosen.extend(of_cluster.into_iter().map(|one| (!has_host, one)));
    }
    // By the file of those that have none of the hosts, or all of which have.
    chosen.sort_by_key(|(has_not, one)| (*has_not, &one.file));
    Ok(chosen.into_iter().map(|(_, one)| one).collect())
}

fn names(found: &[&Installed]) -> String {
    found.iter().map(|installed| installed.bundle.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn names_host(installed: &Installed, hosts: &[TypedHost]) -> bool {
    hosts.iter().any(|host| installed.bundle.addresses.iter().any(|address| host.is_at(address)))
}

/// The one that administrates the cluster of a host: that which names it, else the only one. A client with `--manage`
/// counts unless an administrator's bundle is for the same cluster.
pub fn choose_admin<'a>(installed: &'a [Installed], host: &TypedHost) -> anyhow::Result<&'a Installed> {
    let is_admin = |one: &Installed| one.bundle.who().role == Role::Admin;
    let has_admin = |cluster| installed.iter().any(|one| is_admin(one) && one.bundle.who().cluster == cluster);
    let manages = |one: &Installed| one.bundle.rights().manage && !has_admin(one.bundle.who().cluster);
    let all: Vec<&Installed> = installed.iter().filter(|one| is_admin(one) || manages(one)).collect();
    let named: Vec<&Installed> =
        all.iter().copied().filter(|installed| names_host(installed, std::slice::from_ref(host))).collect();
    match (named.as_slice(), all.as_slice()) {
        ([one], _) | ([], [one]) => Ok(one),
        ([], []) => {
            bail!("no administrator bundle is installed: create one with 'brickctl client add NAME --admin'")
        }
        ([], several) | (several, _) => {
            bail!("several administrator bundles are installed ({}): choose one with --bundle FILE", names(several))
        }
    }
}

/// `host:port` for hosts as they are typed: with their own port, that of the bundle's addresses of the host, or the
/// default one.
pub fn addresses_for(bundle: &Bundle, hosts: &[TypedHost]) -> Vec<String> {
    let mut addresses = Vec::new();
    for host in hosts {
        let known: Vec<String> = bundle.addresses.iter().filter(|address| host.is_at(address)).cloned().collect();
        match host.port.is_some() || known.is_empty() {
            true => addresses.push(host.address()),
            false => addresses.extend(known),
        }
    }
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::authority::{Authority, Grant};
    use crate::security::identity::NewKey;
    use crate::security::testing::{authority, grant};
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    fn bundle_of(authority: &Authority, grant: &Grant, name: &str, volume: Option<&str>, address: &str) -> Bundle {
        let key = NewKey::make().unwrap();
        let certificate = authority.sign(key.request(), grant, SystemTime::now()).unwrap();
        let addresses = vec![address.to_owned(), "10.0.0.9:24180".to_owned()];
        Bundle::new(name, volume, addresses, &certificate, &key.pem(), authority.certificate()).unwrap()
    }

    fn typed(hosts: &[&str]) -> Vec<TypedHost> {
        hosts.iter().map(|host| TypedHost::parse(host).unwrap()).collect()
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o7777
    }

    #[test]
    fn bundles_are_roots_alone_and_side_by_side() {
        let place = tempfile::tempdir().unwrap();
        let dir = dir_of(&place.path().join("etc/client.toml"));
        assert_eq!(load(&dir).unwrap().0.len(), 0);
        let (one, two) = (authority(1), authority(2));
        let first = bundle_of(&one, &grant(Role::Client, 1), "laptop", None, "a:1");
        let (file, is_new) = install(&first, &dir, SystemTime::now()).unwrap();
        assert!(is_new && file.ends_with(format!("clients/laptop@{}.bundle", one.certificate().cluster())));
        assert_eq!((mode(&file), mode(&dir)), (0o600, 0o700));
        install(&bundle_of(&two, &grant(Role::Client, 1), "laptop", None, "b:1"), &dir, SystemTime::now()).unwrap();
        install(&bundle_of(&one, &grant(Role::Client, 2), "other", None, "a:1"), &dir, SystemTime::now()).unwrap();
        fs::write(dir.join("bad.bundle"), "nothing").unwrap();
        fs::write(dir.join("notes.txt"), "nothing").unwrap();
        let (installed, damaged) = load(&dir).unwrap();
        assert_eq!(installed.len(), 3);
        assert!(damaged.len() == 1 && damaged[0].contains("bad.bundle"), "{damaged:?}");
    }

    #[test]
    fn an_old_bundle_does_not_replace_what_has_renewed_itself() {
        let (place, authority) = (tempfile::tempdir().unwrap(), authority(1));
        let dir = place.path().join("clients");
        let long = grant(Role::Client, 1);
        let short = Grant { lifetime: long.lifetime / 2, ..grant(Role::Client, 1) };
        let (old, new) =
            (bundle_of(&authority, &short, "laptop", None, "a:1"), bundle_of(&authority, &long, "laptop", None, "a:1"));
        let now = SystemTime::now();
        assert!(install(&old, &dir, now).unwrap().1 && install(&new, &dir, now).unwrap().1);
        let (file, is_new) = install(&old, &dir, now).unwrap();
        assert!(!is_new && Bundle::read(&file).unwrap().unwrap().who().serial == new.who().serial);
        // Removed and added again it is another client.
        let again =
            bundle_of(&authority, &Grant { lifetime: short.lifetime, ..grant(Role::Client, 2) }, "laptop", None, "a:1");
        assert!(install(&again, &dir, now).unwrap().1);
        assert!(install(&old, &dir, now + long.lifetime * 2).is_err(), "expired");
    }

    #[test]
    fn a_mount_finds_the_bundle_of_its_host_and_volume() {
        let (one, two) = (authority(1), authority(2));
        let make = |authority: &Authority, id, name: &str, volume, address: &str| Installed {
            file: PathBuf::from(name),
            bundle: bundle_of(authority, &grant(Role::Client, id), name, volume, address),
        };
        let admin = Installed {
            file: PathBuf::from("admin"),
            bundle: bundle_of(&one, &grant(Role::Admin, 9), "admin", None, "a:1"),
        };
        let all = [
            make(&one, 1, "one-all", None, "a:1"),
            make(&one, 2, "one-vol", Some("vol"), "a:1"),
            make(&two, 3, "two-vol", Some("vol"), "B:2"),
            admin,
        ];
        let names = |hosts: &[&str], volume: &str| -> Vec<String> {
            choose(&all, &typed(hosts), volume).unwrap().iter().map(|found| found.bundle.name.clone()).collect()
        };
        assert_eq!(names(&["a"], "vol"), ["one-vol", "two-vol"], "one of each cluster");
        assert_eq!(names(&["b"], "vol"), ["two-vol", "one-vol"]);
        assert_eq!(names(&["x", "b:2"], "vol")[0], "two-vol");
        assert_eq!(names(&["b:3"], "vol")[0], "one-vol", "another port is another brickd");
        assert_eq!(names(&["a"], "else"), ["one-all"]);
        let admin = |all, host: &str| choose_admin(all, &TypedHost::parse(host).unwrap());
        assert_eq!(admin(&all, "a").unwrap().bundle.name, "admin");
        assert_eq!(admin(&all, "else").unwrap().bundle.name, "admin");
        assert!(admin(&all[..3], "a").unwrap_err().to_string().contains("no administrator bundle"));
        assert!(choose(&all, &[], "").unwrap_err().to_string().contains("several client bundles"));
        assert_eq!(choose(&all[2..], &[], "").unwrap().len(), 1);
    }

    #[test]
    fn which_of_two_clients_of_a_cluster_mounts_is_for_a_person_to_say() {
        let (one, two) = (authority(1), authority(2));
        let make = |authority: &Authority, id, name: &str, volume, address: &str| Installed {
            file: PathBuf::from(format!("/etc/{name}.bundle")),
            bundle: bundle_of(authority, &grant(Role::Client, id), name, volume, address),
        };
        let all = [
            make(&one, 1, "reads", Some("vol"), "a:1"),
            make(&one, 2, "writes", Some("vol"), "b:1"),
            make(&one, 3, "all", None, "a:1"),
            make(&one, 4, "all-too", None, "a:1"),
            make(&two, 5, "other", Some("vol"), "c:1"),
        ];
        // Whichever node it is that was typed: it is of the same cluster.
        for hosts in [typed(&["a"]), typed(&["b"]), typed(&["x"]), Vec::new()] {
            let line = choose(&all, &hosts, "vol").unwrap_err().to_string();
            assert_eq!(
                line,
                "clients reads, writes can both mount this volume: choose with -o bundle=/etc/reads.bundle or -o \
                 bundle=/etc/writes.bundle"
            );
        }
        let line = choose(&all, &typed(&["a"]), "else").unwrap_err().to_string();
        assert!(line.starts_with("clients all, all-too can both"), "{line}");
        assert_eq!(choose(&all[1..3], &typed(&["a"]), "vol").unwrap().len(), 1);
    }

    #[test]
    fn hosts_have_their_port_the_bundles_or_the_default_one() {
        let bundle = bundle_of(&authority(1), &grant(Role::Client, 1), "laptop", None, "Node-1:7000");
        let addresses = |hosts: &[&str]| addresses_for(&bundle, &typed(hosts));
        assert_eq!(addresses(&["node-1", "other", "third:9"]), ["Node-1:7000", "other:24180", "third:9"]);
        assert_eq!(
            addresses(&["[fd00::1]", "[fd00::1]:5", "10.0.0.9"]),
            ["[fd00::1]:24180", "[fd00::1]:5", "10.0.0.9:24180"]
        );
    }
}
