//! Finds the state directory of the `brickd` behind a Unix socket while that `brickd` does not answer.
//!
//! A flag can move the directory, so `brickd` records it in the file `SOCKET.state`. A reboot clears that file from `/run`.
//! Until `brickd` has served again, and for a `brickd` of an older release, `brickd.toml` says where the directory is.

use crate::config_file::{self, SERVER_CONFIG, SERVER_KEYS};
use anyhow::Context as _;
use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

const DEFAULT_STATE: &str = "/var/lib/brickfs";
const DEFAULT_SOCKET: &str = "/run/brickfs/brickd.sock";

/// Records the state directory beside the socket, atomically.
pub fn record(socket: &Path, state: &Path) -> io::Result<()> {
    let (file, state) = (with_suffix(socket, ".state"), std::path::absolute(state)?);
    let new = with_suffix(&file, ".new");
    match fs::remove_file(&new) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut opened = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
    opened.write_all(state.as_os_str().as_bytes())?;
    fs::rename(new, file)
}

/// The directory, which need not exist. `None` if nothing on this machine names this socket.
pub fn find(socket: &Path) -> anyhow::Result<Option<PathBuf>> {
    // The socket may be a link, which dangles while brickd is stopped.
    let target = fs::read_link(socket).map_or_else(|_| socket.to_owned(), |to| socket.with_file_name("").join(to));
    let file = with_suffix(&target, ".state");
    match fs::read(&file) {
        Ok(path) if !path.is_empty() => return Ok(Some(OsString::from_vec(path).into())),
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("cannot read {}", file.display()));
        }
        // The file is not synced, so a power loss can leave it empty.
        _ => {}
    }
    let config = Path::new(SERVER_CONFIG);
    let settings = if config.exists() { config_file::read(config, SERVER_KEYS)? } else { Vec::new() };
    let path_of = |key: &str, default: &str| {
        let setting = settings.iter().find(|setting| setting.key == key);
        setting.map_or_else(|| Ok(default.to_owned()), config_file::Setting::text).map(PathBuf::from)
    };
    let is_configured = [socket, &target].contains(&path_of("socket", DEFAULT_SOCKET)?.as_path());
    is_configured.then(|| path_of("state", DEFAULT_STATE)).transpose()
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
