//! A container's LXC config on this host. It is derived from the spec in the store, so any host can write its own.

use super::spec::{Network, Spec};
use crate::kernel::idmap::{ID_COUNT, IdMap};
use crate::lxc::{HEADER, Lxc, check_path, owner_of};
use crate::store::{self, Store};
use anyhow::{Context as _, bail, ensure};
use brickfs_admin::notice;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

const REVISION: &str = "# Revision ";
/// The settings that `lxc-create` gives to new containers.
const DEFAULT_CONFIG: &str = "/etc/lxc/default.conf";
const LOCAL_SETTINGS: &str = "# Settings below this line are kept. They apply to this host only.\n";
/// LXC's defaults: dropped capabilities, the device list and the seccomp profile.
const COMMON_CONFIGS: [&str; 2] = ["/usr/share/lxc/config/common.conf", "/usr/local/share/lxc/config/common.conf"];

/// LXC passes a hook's line to the shell.
fn shell_word(path: &Path) -> anyhow::Result<String> {
    Ok(format!("'{}'", check_path(path)?.replace('\'', r"'\''")))
}

/// A mount entry has the syntax of fstab.
fn fstab_field(path: &Path) -> anyhow::Result<String> {
    Ok(check_path(path)?.replace('\\', r"\134").replace(' ', r"\040"))
}

fn network_lines(network: Option<&Network>) -> Vec<String> {
    let Some(network) = network else { return vec!["lxc.net.0.type = empty".to_owned()] };
    let mut lines = vec![
        "lxc.net.0.type = veth".to_owned(),
        "lxc.net.0.name = eth0".to_owned(),
        "lxc.net.0.flags = up".to_owned(),
        format!("lxc.net.0.link = {}", network.bridge),
        format!("lxc.net.0.veth.pair = {}", network.veth),
        format!("lxc.net.0.hwaddr = {}", network.mac),
    ];
    let family = if network.address().is_some_and(|address| address.is_ipv6()) { "ipv6" } else { "ipv4" };
    lines.extend(network.ip.as_ref().map(|ip| format!("lxc.net.0.{family}.address = {ip}")));
    lines.extend(network.gateway.map(|gateway| format!("lxc.net.0.{family}.gateway = {gateway}")));
    lines
}

fn idmap_lines(map: IdMap) -> String {
    format!("lxc.idmap = u 0 {} {ID_COUNT}\nlxc.idmap = g 0 {} {ID_COUNT}", map.uid, map.gid)
}

fn revision_of(config: &str) -> u64 {
    config.lines().nth(2).and_then(|line| line.strip_prefix(REVISION)?.parse().ok()).unwrap_or(0)
}

/// Refuses a config from before a `container set` on another host, or before a change of this host's ID ranges.
pub fn check_current(lxc: &Lxc, name: &str, spec: &Spec) -> anyhow::Result<()> {
    let config = lxc.read_config(name)?.unwrap_or_default();
    ensure!(
        revision_of(&config) == spec.revision
            && (!spec.unprivileged || config.contains(&idmap_lines(IdMap::of_host()?))),
        "this host's config of container '{name}' is out of date; 'brickctl container start {name}' rewrites it"
    );
    Ok(())
}

fn render(store: &Store, lxc: &Lxc, name: &str, spec: &Spec) -> anyhow::Result<String> {
    let mut lines = vec![
        format!("{HEADER}{} in store {}", spec.id, store.id),
        "# 'brickctl container start' rewrites this part. Add your own settings at the end.".to_owned(),
    ];
    lines.extend((spec.revision > 0).then(|| format!("{REVISION}{}", spec.revision)));
    let common = COMMON_CONFIGS.iter().find(|path| Path::new(path).exists());
    lines.extend(common.map(|path| format!("lxc.include = {path}")));
    let defaults = fs::read_to_string(DEFAULT_CONFIG).unwrap_or_default();
    lines.extend(defaults.lines().map(str::trim).filter(|line| line.starts_with("lxc.apparmor.")).map(str::to_owned));
    if spec.unprivileged {
        lines.extend(common.map(|path| format!("lxc.include = {}", path.replace("common.conf", "userns.conf"))));
        // In a user namespace these capabilities allow nothing, but they make systemd start units that then fail.
        lines.push("lxc.cap.drop = sys_rawio sys_module audit_read".to_owned());
        lines.push(idmap_lines(IdMap::of_host()?));
    }
    lines.push(format!("lxc.uts.name = {name}"));
    lines.push(format!("lxc.rootfs.path = dir:{}", lxc.runtime(&spec.id).rootfs().display()));
    let brickctl = shell_word(&std::env::current_exe().context("cannot find the path of brickctl")?)?;
    let locations = format!("--store {} --lxcpath {}", shell_word(&store.root)?, shell_word(&lxc.path)?);
    for hook in ["pre-start", "start-host", "stop", "post-stop"] {
        lines.push(format!("lxc.hook.{hook} = {brickctl} container hook {locations} {hook} {name} {}", spec.id));
    }
    lines.extend(network_lines(spec.network.as_ref()));
    for mount in &spec.mounts {
        let (source, target) = (fstab_field(&mount.host_path(store))?, fstab_field(mount.target.strip_prefix("/")?)?);
        let access = if mount.read_only { ",ro" } else { "" };
        lines.push(format!("lxc.mount.entry = {source} {target} none bind,create=dir{access} 0 0"));
    }
    Ok(format!("{}\n\n{LOCAL_SETTINGS}", lines.join("\n")))
}

/// Whether this host's config of a container was written for the store at this path. It does not touch the volume.
pub fn names_store(lxc: &Lxc, name: &str, store: &Path) -> anyhow::Result<bool> {
    let store = shell_word(&std::path::PathBuf::from_iter(std::path::absolute(store)?.components()))?;
    Ok(lxc.read_config(name)?.is_some_and(|text| text.contains(&format!(" --store {store} --lxcpath "))))
}

/// Refuses a name under which LXC has something on this host, except a stopped container's config from this store.
pub fn check_replaceable(store: &Store, lxc: &Lxc, name: &str) -> anyhow::Result<()> {
    let directory = lxc.path.join(name);
    let is_free = match lxc.read_config(name)? {
        Some(text) => owner_of(&text).is_some_and(|owner| owner.store == store.id) && !lxc.is_running(name)?,
        // A killed command may have left a temporary file.
        None => !directory.exists() || store::names_in(&directory)?.is_empty(),
    };
    ensure!(is_free, "the name '{name}' is in use by another LXC container on this host: {}", directory.display());
    Ok(())
}

/// Writes the config if it is missing or out of date, keeping this container's local settings.
pub fn install(store: &Store, lxc: &Lxc, name: &str, spec: &Spec) -> anyhow::Result<()> {
    let path = lxc.config_path(name);
    let mut text = render(store, lxc, name, spec)?;
    match lxc.read_config(name)?.filter(|old| owner_of(old).is_some_and(|owner| owner.container == spec.id)) {
        None => check_replaceable(store, lxc, name)?,
        Some(old) if old.starts_with(&text) => return Ok(()),
        Some(old) => match old.split_once(LOCAL_SETTINGS) {
            Some((_, local)) => {
                if revision_of(&old) == spec.revision {
                    notice::report(&format!("note: rewriting the generated part of {}", path.display()));
                }
                text.push_str(local);
            }
            None => {
                bail!("{} has lost the line before its local settings; move it away to get a new one", path.display())
            }
        },
    }
    let write = || -> std::io::Result<()> {
        let directory = lxc.path.join(name);
        fs::create_dir_all(&directory)?;
        let mut temporary = tempfile::NamedTempFile::new_in(&directory)?;
        temporary.write_all(text.as_bytes())?;
        temporary.as_file().set_permissions(fs::Permissions::from_mode(0o640))?;
        temporary.as_file().sync_all()?;
        temporary.persist(&path).map(drop).map_err(|failed| failed.error)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Deletes the config if it belongs to this store. Returns whether it did.
pub fn uninstall(store: &Store, lxc: &Lxc, name: &str) -> anyhow::Result<bool> {
    let Some(owner) = lxc.owner_of_config(name)?.filter(|owner| owner.store == store.id) else { return Ok(false) };
    let path = lxc.config_path(name);
    fs::remove_file(&path).with_context(|| format!("cannot delete {}", path.display()))?;
    let _ = fs::remove_dir(lxc.path.join(name)); // it stays if the user keeps files there
    lxc.runtime(&owner.container).remove();
    Ok(true)
}
