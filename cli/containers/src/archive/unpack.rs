//! Reading a tar archive as tree entries.
//!
//! The tar crate decodes single headers here, but does not drive the reading: it splits pax records at newlines, which
//! capabilities and ACLs can contain, expands holes to zeros, and refuses volume labels.

use super::{BLOCK_BYTES, XATTR_PREFIX, sparse};
use crate::tree::{Content, Entry, Kind, Meta, Sink, Source};
use anyhow::{Context as _, bail, ensure};
use rustix::fs::{FileType, Timespec};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use tar::{EntryType, Header};

const HEADER_BYTES_MAX: u64 = 16 << 20;
const NOT_AN_ARCHIVE: &str = "it is not a tar archive (plain, gz, bz2, xz or zst) or a squashfs file";
const SPARSE_MAP: &str = "GNU.sparse.map";
/// The pax records that a global header can set for all later members.
const GLOBAL_KEYS: [&str; 3] = ["uid", "gid", "mtime"];

type Pax = BTreeMap<String, Vec<u8>>;

/// Whether an archive must have the padding of its last member and the end marker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum EndMarker {
    /// Nothing else shows that the archive is complete.
    Required,
    /// A digest has shown that. Older releases of `umoci insert` stop after the last byte of data.
    Optional,
}

/// Passes the members of an uncompressed archive to `sink`.
pub fn read_archive(input: &mut dyn Read, marker: EndMarker, sink: Sink<'_>) -> anyhow::Result<()> {
    let (mut global, mut pax, mut extension_bytes) = (Pax::new(), Pax::new(), 0u64);
    for count in 0u64.. {
        let may_end = marker == EndMarker::Optional && extension_bytes == 0;
        let Some(header) = read_header(input, count, may_end)? else { break };
        let size = numeric(&header.as_old().size, header.entry_size()).context("a member's size is damaged")?;
        let kind = header.entry_type().as_byte();
        if !b"xXgLKV".contains(&kind) {
            let named = pax.get("GNU.sparse.name").or(pax.get("path"));
            let path = named.map_or_else(|| path_from(&header.path_bytes()), |name| path_from(name));
            read_member(input, (&header, &pax), path, size, sink)?;
            (pax, extension_bytes) = (global.clone(), 0);
            continue;
        }
        extension_bytes = extension_bytes.saturating_add(size);
        ensure!(extension_bytes <= HEADER_BYTES_MAX, "a member's headers are larger than 16 MiB");
        let mut data = vec![0; size as usize];
        input.read_exact(&mut data).map_err(damaged)?;
        skip_padding(input, size)?;
        match kind {
            b'L' | b'K' => {
                data.truncate(data.iter().position(|byte| *byte == 0).unwrap_or(data.len()));
                pax.entry(if kind == b'L' { "path" } else { "linkpath" }.to_owned()).or_insert(data);
            }
            b'V' => {}
            _ => {
                let mut records = parse_pax(&data).with_context(|| format!("pax header {} is damaged", count + 1))?;
                if kind == b'g' {
                    records.retain(|key, _| GLOBAL_KEYS.contains(&key.as_str()));
                    global.extend(records.clone());
                }
                pax.extend(records);
            }
        }
    }
    io::copy(input, &mut io::sink()).map(drop).context("the archive is damaged")
}

fn damaged(error: io::Error) -> anyhow::Error {
    match error.kind() {
        ErrorKind::UnexpectedEof => anyhow::anyhow!("the archive is truncated"),
        _ => anyhow::Error::from(error).context("the archive is damaged"),
    }
}

/// Returns `None` at the end marker, or with `may_end` at the end of the input. `count` headers have been read before.
fn read_header(input: &mut dyn Read, count: u64, may_end: bool) -> anyhow::Result<Option<Header>> {
    let mut block = Vec::with_capacity(BLOCK_BYTES);
    input.take(BLOCK_BYTES as u64).read_to_end(&mut block).map_err(damaged)?;
    match (block.len(), count) {
        (BLOCK_BYTES, _) => {}
        (0, _) if may_end => return Ok(None),
        (0, 0) => bail!("the archive is empty"),
        (_, 0) => bail!(NOT_AN_ARCHIVE),
        _ => bail!("the archive is truncated: it has no end marker"),
    }
    if block == [0; BLOCK_BYTES] {
        input.take(BLOCK_BYTES as u64).read_to_end(&mut block).map_err(damaged)?;
        ensure!(block.iter().all(|byte| *byte == 0), "the archive is damaged: header {} is blank", count + 1);
        return Ok(None);
    }
    let header = Header::from_byte_slice(&block).clone();
    block[148..156].fill(b' '); // the checksum's own field
    let unsigned: i64 = block.iter().map(|byte| i64::from(*byte)).sum();
    let signed: i64 = block.iter().map(|byte| i64::from(byte.cast_signed())).sum();
    let is_valid = header.cksum().is_ok_and(|stored| [unsigned, signed].contains(&stored.into()));
    ensure!(is_valid || count > 0, NOT_AN_ARCHIVE);
    ensure!(is_valid, "the archive is damaged: header {} fails its checksum", count + 1);
    Ok(Some(header))
}

/// A blank field counts as 0.
fn numeric<T: Default>(field: &[u8], parsed: io::Result<T>) -> Option<T> {
    parsed.ok().or_else(|| field.iter().all(|byte| b" \0".contains(byte)).then(T::default))
}

/// If the input ends here, [`read_header`] decides whether it may.
fn skip_padding(input: &mut dyn Read, size: u64) -> anyhow::Result<()> {
    io::copy(&mut input.take(size.wrapping_neg() % BLOCK_BYTES as u64), &mut io::sink()).map(drop).map_err(damaged)
}

fn read_member(
    input: &mut dyn Read,
    (header, pax): (&Header, &Pax),
    path: PathBuf,
    size: u64,
    sink: Sink<'_>,
) -> anyhow::Result<()> {
    let member = format!("member {path:?}");
    let size = match header.entry_type() {
        EntryType::Directory | EntryType::Link => 0,
        _ => number(pax, "size").with_context(|| member.clone())?.unwrap_or(size),
    };
    let mut data = input.take(size);
    sink(entry_of(&mut data, header, path, pax).context(member)?)?;
    io::copy(&mut data, &mut io::sink()).map_err(damaged)?;
    ensure!(data.limit() == 0, "the archive is truncated");
    skip_padding(input, size)
}

fn path_from(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into()
}

/// Each record is `LENGTH KEY=VALUE\n`, where LENGTH counts the whole record.
fn parse_pax(mut data: &[u8]) -> Option<Pax> {
    let mut pax = Pax::new();
    while !data.is_empty() {
        let space = data.iter().position(|byte| *byte == b' ')?;
        let (record, rest) = data.split_at_checked(str::from_utf8(&data[..space]).ok()?.parse().ok()?)?;
        let pair = record.get(space + 1..)?.strip_suffix(b"\n")?;
        let equals = pair.iter().position(|byte| *byte == b'=')?;
        match (str::from_utf8(&pair[..equals]).ok()?, &pair[equals + 1..]) {
            // Sparse format 0.0 repeats these two keys for each extent.
            ("GNU.sparse.offset" | "GNU.sparse.numbytes", value) => {
                pax.entry(SPARSE_MAP.to_owned()).or_default().extend([value, b","].concat());
            }
            (key, value) => drop(pax.insert(key.to_owned(), value.to_vec())),
        }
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
    let fields = header.as_old();
    let id = |key: &str, in_header: Option<u64>| -> anyhow::Result<u32> {
        let id = number(pax, key)?.or(in_header).with_context(|| format!("its {key} is not a number"))?;
        u32::try_from(id).ok().with_context(|| format!("its {key} is too large"))
    };
    let mtime = match pax.get("mtime") {
        Some(value) => parse_time(value),
        None => {
            numeric(&fields.mtime, header.mtime()).map(|seconds| Timespec { tv_sec: seconds.cast_signed(), tv_nsec: 0 })
        }
    };
    let xattr = |(key, value): (&String, &Vec<u8>)| {
        Some((key.strip_prefix(XATTR_PREFIX)?.replace("%3D", "=").replace("%25", "%"), value.clone()))
    };
    let text_acl = |kind: &str| {
        let key = format!("system.posix_acl_{kind}");
        let text = pax.get(&format!("SCHILY.acl.{kind}")).filter(|text| !text.is_empty())?;
        (!pax.contains_key(&format!("{XATTR_PREFIX}{key}"))).then(|| (key, String::from_utf8_lossy(text).into_owned()))
    };
    Ok(Meta {
        mode: numeric(&fields.mode, header.mode()).context("its mode is not a number")? & 0o7777,
        uid: id("uid", numeric(&fields.uid, header.uid()))?,
        gid: id("gid", numeric(&fields.gid, header.gid()))?,
        mtime: mtime.context("its mtime is not a time")?,
        xattrs: pax.iter().filter_map(xattr).collect(),
        text_acls: ["access", "default"].into_iter().filter_map(text_acl).collect(),
    })
}

fn entry_of<'a>(
    data: &'a mut io::Take<impl Read>,
    header: &Header,
    path: PathBuf,
    pax: &Pax,
) -> anyhow::Result<Entry<'a>> {
    let linked = pax.get("linkpath").cloned().or_else(|| header.link_name_bytes().map(Into::into));
    let target = || linked.as_deref().map(path_from).context("the link has no target");
    let device = || match (header.device_major(), header.device_minor()) {
        (Ok(Some(major)), Ok(Some(minor))) => Ok(rustix::fs::makedev(major, minor)),
        _ => Err(anyhow::anyhow!("the device has no number")),
    };
    let kind = match header.entry_type() {
        EntryType::Directory => Kind::Directory,
        EntryType::Regular if path.as_os_str().as_bytes().ends_with(b"/") => Kind::Directory,
        EntryType::Symlink => Kind::Symlink(target()?),
        EntryType::Link => Kind::HardLink(target()?),
        EntryType::Char => Kind::Special(FileType::CharacterDevice, device()?),
        EntryType::Block => Kind::Special(FileType::BlockDevice, device()?),
        EntryType::Fifo => Kind::Special(FileType::Fifo, 0),
        other if other.as_byte() == b'D' => Kind::Directory, // of an incremental archive
        other if other.as_byte() == b'M' => bail!("it continues another volume; unpack all volumes with tar first"),
        // POSIX treats unknown types as regular files.
        _ => Kind::File(content_of(data, header, pax).context("its sparse map is damaged")?),
    };
    Ok(Entry { path, meta: meta_of(header, pax)?, kind })
}

fn content_of<'a>(data: &'a mut io::Take<impl Read>, header: &Header, pax: &Pax) -> anyhow::Result<Content<'a>> {
    let real_size = number(pax, "GNU.sparse.realsize")?.or(number(pax, "GNU.sparse.size")?);
    let (size, map) = if let Some(gnu) = header.as_gnu().filter(|_| header.entry_type().is_gnu_sparse()) {
        (gnu.real_size().ok(), sparse::read_old_map(gnu, data.get_mut())?)
    } else if let Some(text) = pax.get(SPARSE_MAP) {
        (real_size, sparse::parse_map(text)?)
    } else if real_size.is_some() {
        (real_size, sparse::read_map(data)?)
    } else {
        (Some(data.limit()), vec![0, data.limit()])
    };
    let size = size.context("the file has no size")?;
    Ok(Content { size, extents: sparse::extents(&map, size)?, source: Source::Stream(data) })
}
