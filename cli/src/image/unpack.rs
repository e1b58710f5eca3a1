//! Reading a tar archive as tree entries.
//!
//! The tar crate splits pax records at newlines, which binary values such as capabilities and ACLs can contain. So the
//! header blocks that the crate reads are recorded, and the pax records are parsed here, by their length prefix.

use crate::tree::{Content, Entry, Kind, Meta, Sink, Source};
use anyhow::{Context as _, bail, ensure};
use rustix::fs::{FileType, Timespec};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use tar::{EntryType, Header};

/// The unit of a tar archive.
pub const BLOCK_BYTES: usize = 512;
/// Prefix of the pax records that hold extended attributes.
pub const XATTR_PREFIX: &str = "SCHILY.xattr.";
const HEADER_BYTES_MAX: usize = 16 << 20;
const SPARSE_EXTENTS_MAX: u64 = 1 << 20;

type Pax = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
struct Recording {
    /// `Some` while the crate reads headers.
    headers: Option<Vec<u8>>,
    has_ended: bool,
}

struct Recorder<'a> {
    input: &'a mut dyn Read,
    recording: &'a RefCell<Recording>,
}

impl Read for Recorder<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        let mut recording = self.recording.borrow_mut();
        recording.has_ended |= count == 0 && !buffer.is_empty();
        if let Some(headers) = &mut recording.headers {
            headers.extend_from_slice(&buffer[..count]);
            if headers.len() > HEADER_BYTES_MAX {
                return Err(io::Error::other("a member's headers are larger than 16 MiB"));
            }
        }
        Ok(count)
    }
}

/// Passes the members of an uncompressed archive to `sink`.
pub fn read_archive(input: &mut dyn Read, sink: Sink<'_>) -> anyhow::Result<()> {
    let recording = RefCell::new(Recording::default());
    let mut archive = tar::Archive::new(Recorder { input, recording: &recording });
    let mut members = archive.entries()?;
    let (mut count, mut text_acls) = (0u64, 0u64);
    loop {
        recording.borrow_mut().headers = Some(Vec::new());
        let member = members.next();
        let headers = recording.borrow_mut().headers.take().unwrap_or_default();
        let mut member = match member {
            None => break,
            Some(Ok(member)) => member,
            Some(Err(_)) if count == 0 && !headers.is_empty() => {
                bail!("it is not a tar archive (plain, gz, xz or zst)")
            }
            // The crate's messages quote raw header bytes.
            Some(Err(error)) => {
                bail!("the archive is damaged after {count} members: {}", error.to_string().escape_debug())
            }
        };
        count += 1;
        let pax = pax_in(&headers).with_context(|| format!("member {count} has a damaged pax header"))?;
        let has_acl = |prefix: &str| pax.keys().any(|key| key.starts_with(prefix));
        text_acls += u64::from(has_acl("SCHILY.acl.") && !has_acl("SCHILY.xattr.system.posix_acl_"));
        let named = pax.get("GNU.sparse.name").or(pax.get("path"));
        let path = named.map_or_else(|| path_from(&member.path_bytes()), |name| path_from(name));
        if let Some(entry) = entry_of(&mut member, path.clone(), &pax).with_context(|| format!("member {path:?}"))? {
            sink(entry)?;
        }
        io::copy(&mut member, &mut io::sink())?;
    }
    ensure!(count > 0, "the archive is empty");
    ensure!(!recording.borrow().has_ended, "the archive is truncated: it has no end marker");
    io::copy(&mut archive.into_inner(), &mut io::sink()).context("the archive is damaged")?;
    if text_acls > 0 {
        eprintln!(
            "brickctl: warning: the ACLs of {text_acls} members are stored as text and were left out; \
             to keep them, create the archive with tar --xattrs --xattrs-include='*'"
        );
    }
    Ok(())
}

fn path_from(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into()
}

/// `headers` holds the padding of the previous member, then any extension headers, then the member's own header.
fn pax_in(headers: &[u8]) -> Option<Pax> {
    let mut rest = &headers[headers.len() % BLOCK_BYTES..];
    loop {
        let (block, after) = rest.split_at_checked(BLOCK_BYTES)?;
        let header = Header::from_byte_slice(block);
        let size = || usize::try_from(header.entry_size().ok()?).ok();
        match header.entry_type() {
            EntryType::XHeader => return parse_pax(after.get(..size()?)?),
            EntryType::GNULongName | EntryType::GNULongLink => {
                rest = after.get(size()?.checked_next_multiple_of(BLOCK_BYTES)?..)?;
            }
            _ => return Some(Pax::new()),
        }
    }
}

/// Each record is `LENGTH KEY=VALUE\n`, where LENGTH counts the whole record.
fn parse_pax(mut data: &[u8]) -> Option<Pax> {
    let mut pax = Pax::new();
    while !data.is_empty() {
        let space = data.iter().position(|byte| *byte == b' ')?;
        let (record, rest) = data.split_at_checked(str::from_utf8(&data[..space]).ok()?.parse().ok()?)?;
        let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = pair.iter().position(|byte| *byte == b'=')?;
        pax.insert(String::from_utf8(pair[..equals].to_vec()).ok()?, pair[equals + 1..].to_vec());
        data = rest;
    }
    Some(pax)
}

fn number(pax: &Pax, key: &str) -> anyhow::Result<Option<u64>> {
    let parse = |value: &Vec<u8>| str::from_utf8(value).ok()?.parse().ok();
    pax.get(key).map(|value| parse(value).with_context(|| format!("its {key} is not a number"))).transpose()
}

/// `[-]SECONDS[.FRACTION]`
fn parse_time(value: &[u8]) -> Option<Timespec> {
    let text = str::from_utf8(value).ok()?;
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanoseconds: u32 = format!("{fraction:0<9}").get(..9)?.parse().ok()?;
    let seconds: i64 = seconds.parse().ok()?;
    Some(match text.starts_with('-') && nanoseconds > 0 {
        true => Timespec { tv_sec: seconds.checked_sub(1)?, tv_nsec: (1_000_000_000 - nanoseconds).into() },
        false => Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() },
    })
}

fn meta_of(header: &Header, pax: &Pax) -> anyhow::Result<Meta> {
    let id = |key: &str, in_header: io::Result<u64>| -> anyhow::Result<u32> {
        let id = number(pax, key)?.or(in_header.ok()).with_context(|| format!("its {key} is not a number"))?;
        u32::try_from(id).ok().with_context(|| format!("its {key} is too large"))
    };
    let mtime = match pax.get("mtime") {
        Some(value) => parse_time(value),
        None => header.mtime().ok().map(|seconds| Timespec { tv_sec: seconds.cast_signed(), tv_nsec: 0 }),
    };
    let xattr = |(key, value): (&String, &Vec<u8>)| {
        Some((key.strip_prefix(XATTR_PREFIX)?.replace("%3D", "=").replace("%25", "%"), value.clone()))
    };
    Ok(Meta {
        mode: header.mode().ok().context("its mode is not a number")? & 0o7777,
        uid: id("uid", header.uid())?,
        gid: id("gid", header.gid())?,
        mtime: mtime.context("its mtime is not a time")?,
        xattrs: pax.iter().filter_map(xattr).collect(),
    })
}

/// Returns `None` for a member that describes the archive and not a file.
fn entry_of<'a, R: Read>(
    member: &'a mut tar::Entry<'_, R>,
    path: PathBuf,
    pax: &Pax,
) -> anyhow::Result<Option<Entry<'a>>> {
    let header = member.header().clone();
    if header.entry_type() == EntryType::XGlobalHeader || header.entry_type().as_byte() == b'V' {
        return Ok(None);
    }
    let linked = pax.get("linkpath").cloned().or_else(|| member.link_name_bytes().map(Into::into));
    let target = || linked.as_deref().map(path_from).context("the link has no target");
    let device = || match (header.device_major(), header.device_minor()) {
        (Ok(Some(major)), Ok(Some(minor))) => Ok(rustix::fs::makedev(major, minor)),
        _ => Err(anyhow::anyhow!("the device has no number")),
    };
    let kind = match header.entry_type() {
        EntryType::Directory => Kind::Directory,
        EntryType::Regular if path.as_os_str().as_bytes().ends_with(b"/") => Kind::Directory,
        EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => Kind::File(content_of(member, pax)?),
        EntryType::Symlink => Kind::Symlink(target()?),
        EntryType::Link => Kind::HardLink(target()?),
        EntryType::Char => Kind::Special(FileType::CharacterDevice, device()?),
        EntryType::Block => Kind::Special(FileType::BlockDevice, device()?),
        EntryType::Fifo => Kind::Special(FileType::Fifo, 0),
        other => bail!("its type {:?} is not supported", char::from(other.as_byte())),
    };
    Ok(Some(Entry { path, meta: meta_of(&header, pax)?, kind }))
}

fn content_of<'a, R: Read>(member: &'a mut tar::Entry<'_, R>, pax: &Pax) -> anyhow::Result<Content<'a>> {
    let stored = member.size();
    ensure!(
        number(pax, "size")?.is_none_or(|size| size == stored),
        "its size cannot be read; unpack it with tar first"
    );
    if !pax.keys().any(|key| key.starts_with("GNU.sparse.")) {
        return Ok(Content {
            size: stored,
            extents: std::iter::once(0..stored).collect(),
            source: Source::Stream(member),
        });
    }
    ensure!(number(pax, "GNU.sparse.major")? == Some(1), "its sparse format is too old; unpack it with tar first");
    let size = number(pax, "GNU.sparse.realsize")?.context("the sparse file has no size")?;
    let extents = read_sparse_map(member, size).context("its sparse map is damaged")?;
    Ok(Content { size, extents, source: Source::Stream(member) })
}

/// GNU sparse format 1.0: the data begins with decimal lines, padded to whole blocks. The first line is the number of
/// extents, and each extent is an offset and a length.
fn read_sparse_map(input: &mut dyn Read, size: u64) -> anyhow::Result<Vec<Range<u64>>> {
    let (mut block, mut position) = ([0; BLOCK_BYTES], BLOCK_BYTES);
    let mut next = || -> anyhow::Result<u64> {
        let mut value = 0u64;
        loop {
            if position == BLOCK_BYTES {
                input.read_exact(&mut block)?;
                position = 0;
            }
            position += 1;
            value = match block[position - 1] {
                b'\n' => return Ok(value),
                digit @ b'0'..=b'9' => value.saturating_mul(10).saturating_add((digit - b'0').into()),
                _ => bail!("it holds something other than numbers"),
            };
        }
    };
    let count = next()?;
    ensure!(count <= SPARSE_EXTENTS_MAX, "it has more than {SPARSE_EXTENTS_MAX} extents");
    let mut extents: Vec<Range<u64>> = Vec::new();
    for _ in 0..count {
        let start = next()?;
        let end = start.saturating_add(next()?);
        ensure!(end <= size && extents.last().is_none_or(|last| last.end <= start), "its extents are out of order");
        extents.push(start..end);
    }
    Ok(extents)
}
