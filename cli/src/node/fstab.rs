//! Reads `/etc/fstab`, and adds the line of a disk for bricks.

use super::system;
use crate::args::FileSystem;
use std::fmt;
use std::path::{Path, PathBuf};

pub const PATH: &str = "/etc/fstab";
/// Makes `brickd` start after the mount and stop before the unmount.
const BEFORE_BRICKD: &str = "x-systemd.before=brickd.service";

/// One line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    source: String,
    pub point: PathBuf,
    pub kind: String,
    pub options: String,
}

impl Entry {
    /// With `nofail`, the machine still boots after the disk has died.
    pub fn for_bricks(uuid: &str, point: &Path, file_system: FileSystem) -> Entry {
        let options: Vec<&str> = file_system.mount_option().into_iter().chain(["nofail", BEFORE_BRICKD]).collect();
        let kind = file_system.name().to_owned();
        Entry { source: format!("UUID={uuid}"), point: point.to_owned(), kind, options: options.join(",") }
    }

    /// Whether the line is one for a disk with bricks.
    pub fn is_for_bricks(&self) -> bool {
        self.options.split(',').any(|option| option == BEFORE_BRICKD)
    }

    /// The UUID, if the line names its device by one.
    pub fn uuid(&self) -> Option<&str> {
        self.source.strip_prefix("UUID=")
    }

    /// The source as a path. udev keeps a link for each tag, such as `PARTUUID=`.
    pub fn device_path(&self) -> PathBuf {
        match self.source.split_once('=').filter(|_| !self.source.starts_with('/')) {
            Some((tag, value)) => format!("/dev/disk/by-{}/{}", tag.to_lowercase(), value.replace(' ', r"\x20")).into(),
            None => PathBuf::from(&self.source),
        }
    }

    fn parse(line: &str) -> Option<Entry> {
        let mut fields = line.split_ascii_whitespace().map(|field| field.replace(r"\040", " ").replace(r"\134", r"\"));
        let source = fields.next().filter(|source| !source.starts_with('#'))?.replace(['"', '\''], "");
        let point = fields.next()?.into();
        Some(Entry {
            source,
            point,
            kind: fields.next().unwrap_or_default(),
            options: fields.next().unwrap_or_default(),
        })
    }
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let point = self.point.to_string_lossy().replace('\\', r"\134").replace(' ', r"\040");
        write!(f, "{} {point} {} {} 0 2", self.source, self.kind, self.options)
    }
}

/// All lines but the comments. A missing file has none.
pub fn read() -> anyhow::Result<Vec<Entry>> {
    let bytes = system::read_or_empty(Path::new(PATH))?;
    Ok(String::from_utf8_lossy(&bytes).lines().filter_map(Entry::parse).collect())
}

/// Adds a line, atomically and durably.
pub fn append(entry: &Entry) -> anyhow::Result<()> {
    system::append_line(Path::new(PATH), &entry.to_string())
}

/// Turns a line into a comment, atomically and durably.
pub fn disable(entry: &Entry) -> anyhow::Result<()> {
    let mut contents = Vec::new();
    for line in system::read_or_empty(Path::new(PATH))?.split_inclusive(|byte| *byte == b'\n') {
        if Entry::parse(&String::from_utf8_lossy(line)).as_ref() == Some(entry) {
            contents.extend_from_slice(b"# replaced: ");
        }
        contents.extend_from_slice(line);
    }
    system::write(Path::new(PATH), &contents)
}
