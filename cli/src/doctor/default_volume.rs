//! Reports the lines of `/etc/fstab` that name no volume although the cluster has several. Such a line gets whichever volume
//! is the only started one, and fails if several are.
//!
//! The check makes the handshake that the mount would make, so the node's rule for the choice exists only once.

use super::findings::{Check, Findings};
use crate::discovery::DEFAULT_SOCKET;
use brickfs_client::away::Away;
use brickfs_client::config_file::{self, CLIENT_KEYS, Setting};
use brickfs_client::mount_table::FS_TYPE;
use brickfs_client::security::installed::{Installed, choose, dir_of, load};
use brickfs_client::volume::{ConnectError, ConnectOptions, Target, Volume};
use brickfs_common::cluster::address::TypedHost;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

const FSTAB: &str = "/etc/fstab";
const TIMEOUT: Duration = Duration::from_secs(10);

/// A BrickFS line whose source names no volume.
struct Line<'a> {
    point: String,
    /// The hosts of a source `HOST:/`. Empty without a source, and only then does the key `volume` of `client.toml` apply.
    hosts: &'a str,
    options: &'a str,
}

impl Line<'_> {
    fn parse(line: &str) -> Option<Line<'_>> {
        let mut fields = line.split_whitespace();
        let (source, point, fs_type) = (fields.next()?, fields.next()?, fields.next()?);
        let source = match fs_type {
            "fuse" if source == "brickfs" => "",
            "fuse" => source.strip_prefix("brickfs#")?,
            "brickfs" | FS_TYPE if !source.starts_with('#') => source,
            _ => return None,
        };
        let hosts = if matches!(source, "" | "brickfs") { "" } else { source.strip_suffix(":/")? };
        Some(Line { point: point.replace(r"\040", " "), hosts, options: fields.next().unwrap_or_default() })
    }

    fn path_option(&self, name: &str) -> Option<PathBuf> {
        self.options.rsplit(',').find_map(|option| option.strip_prefix(name)?.strip_prefix('=')).map(PathBuf::from)
    }
}

/// `config` is the `client.toml` of the lines that name none.
pub fn check(findings: &mut Findings, config: &Path) {
    let fstab = match std::fs::read(FSTAB) {
        Ok(fstab) => fstab,
        Err(error) if error.kind() == ErrorKind::NotFound => return,
        Err(error) => {
            let mut about = findings.about(Check::Mounts, FSTAB);
            return about.warning(format!("it cannot be read: {error}"), "run the checks as root");
        }
    };
    for line in String::from_utf8_lossy(&fstab).lines().filter_map(Line::parse) {
        let config = line.path_option("config").unwrap_or_else(|| config.to_owned());
        let fix = format!("name the volume in {FSTAB}, as in HOST:/VOLUME with the type brickfs");
        let mut about = findings.about(Check::Mounts, &line.point);
        match target_of(&line, &config).and_then(|target| target.map_or(Ok(Choice::None), ask)) {
            Ok(Choice::None) => {}
            Ok(Choice::OnlyStarted(name)) => about.warning(
                format!("its line in {FSTAB} names no volume, and gets '{name}' only while the others are stopped"),
                fix,
            ),
            Ok(Choice::Ambiguous) => about.problem(
                format!("its line in {FSTAB} names no volume, and cannot be mounted because several are started"),
                fix,
            ),
            Err(error) => about.warning(
                format!("its line in {FSTAB} names no volume, and it is unknown which one it gets: {error:#}"),
                fix,
            ),
        }
    }
}

/// Whom the mount would ask for a volume. `None` if its settings or its bundle name one.
fn target_of(line: &Line<'_>, config: &Path) -> anyhow::Result<Option<Target>> {
    let settings = if config.exists() { config_file::read(config, CLIENT_KEYS)? } else { Vec::new() };
    let value = |key: &str| settings.iter().find(|setting| setting.key == key).map(Setting::text).transpose();
    if line.hosts.is_empty() && value("volume")?.is_some_and(|volume| !volume.is_empty()) {
        return Ok(None);
    }
    let by_bundle = |installed: &Installed| {
        installed.bundle.volume.is_none().then(|| Away::open(&installed.file, None).map(Target::Away)).transpose()
    };
    if let Some(file) = line.path_option("bundle") {
        return by_bundle(&Installed::read(&file)?);
    }
    let socket = line.path_option("socket").or(value("socket")?.map(PathBuf::from));
    if socket.is_none() && !Path::new(DEFAULT_SOCKET).exists() {
        let hosts = line.hosts.split_terminator(',').map(TypedHost::parse).collect::<Result<Vec<_>, _>>()?;
        if let Some(installed) = choose(&load(&dir_of(config))?.0, &hosts, "")?.first() {
            return by_bundle(installed);
        }
    }
    Ok(Some(Target::Sockets(vec![socket.unwrap_or_else(|| DEFAULT_SOCKET.into())])))
}

/// What a node makes of a mount that names no volume.
enum Choice {
    /// No choice is made.
    None,
    OnlyStarted(String),
    Ambiguous,
}

fn ask(target: Target) -> anyhow::Result<Choice> {
    match Volume::connect(ConnectOptions { target, volume: String::new(), timeout: Some(TIMEOUT), poll: false }) {
        Ok(volume) => {
            volume.shutdown();
            Ok(if volume.was_chosen() { Choice::OnlyStarted(volume.map().name.clone()) } else { Choice::None })
        }
        Err(ConnectError::Refused(reason)) if reason.contains("several volumes") => Ok(Choice::Ambiguous),
        // The checks of the node and of the bundles report a server that is down.
        Err(ConnectError::NoServer { .. } | ConnectError::NoAddress(_)) => Ok(Choice::None),
        Err(error) => Err(error.into()),
    }
}
