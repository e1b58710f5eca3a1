//! Writing a tree as a pax archive that GNU tar can unpack with owners, extended attributes and holes.

use super::unpack::{BLOCK_BYTES, XATTR_PREFIX};
use crate::tree::{Content, Entry, Kind, Meta, Progress, Source, read_tree};
use anyhow::Context as _;
use rustix::fs::{FileType, Timespec};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use tar::{Builder, EntryType, Header};

const CHUNK_BYTES: u64 = 1 << 20;

type Records = Vec<(String, Vec<u8>)>;

/// Writes the tree at `root` to `output`. Sockets are left out, as tar has no type for them.
pub fn write_archive(root: &Path, output: &mut dyn Write, progress: &Progress) -> anyhow::Result<()> {
    // A dropped builder writes the end marker, which would make a failed export look complete.
    let mut builder = std::mem::ManuallyDrop::new(Builder::new(output));
    read_tree(root, &mut |entry| {
        progress.advance(0)?;
        let path = entry.path.clone();
        append(&mut builder, entry, progress).with_context(|| format!("cannot export {path:?}"))
    })?;
    Ok(builder.finish()?)
}

fn append(builder: &mut Builder<&mut dyn Write>, entry: Entry<'_>, progress: &Progress) -> io::Result<()> {
    let (mut header, mut records) = describe(&entry.meta);
    let name = Path::new(".").join(&entry.path);
    let (mut name_key, mut map, mut data) = ("path", Vec::new(), None);
    match entry.kind {
        Kind::Directory => header.set_entry_type(EntryType::Directory),
        Kind::Symlink(target) => {
            header.set_entry_type(EntryType::Symlink);
            set_text(&mut header.as_old_mut().linkname, "linkpath", &target, &mut records);
        }
        Kind::HardLink(target) => {
            header.set_entry_type(EntryType::Link);
            set_text(&mut header.as_old_mut().linkname, "linkpath", &Path::new(".").join(target), &mut records);
        }
        Kind::Special(FileType::Fifo, _) => header.set_entry_type(EntryType::Fifo),
        Kind::Special(file_type @ (FileType::CharacterDevice | FileType::BlockDevice), device) => {
            header.set_entry_type(if file_type == FileType::BlockDevice { EntryType::Block } else { EntryType::Char });
            header.set_device_major(rustix::fs::major(device))?;
            header.set_device_minor(rustix::fs::minor(device))?;
        }
        Kind::Special(..) => return Ok(()),
        Kind::File(content) => {
            let stored: u64 = content.extents.iter().map(|extent| extent.end - extent.start).sum();
            if stored < content.size {
                (name_key, map) = ("GNU.sparse.name", sparse_map(&content, &mut records));
            }
            header.set_entry_type(EntryType::Regular);
            header.set_size(map.len() as u64 + stored);
            data = Some(content);
        }
    }
    set_text(&mut header.as_old_mut().name, name_key, &name, &mut records);
    header.set_cksum();
    builder.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), value.as_slice())))?;
    let output = builder.get_mut();
    output.write_all(header.as_bytes())?;
    output.write_all(&map)?;
    data.map_or(Ok(()), |content| write_data(output, content, progress))
}

fn describe(meta: &Meta) -> (Header, Records) {
    let mut header = Header::new_ustar();
    header.set_mode(meta.mode);
    header.set_uid(meta.uid.into());
    header.set_gid(meta.gid.into());
    header.set_mtime(meta.mtime.tv_sec.try_into().unwrap_or(0));
    header.set_size(0);
    let mut records = Records::new();
    match meta.mtime {
        Timespec { tv_sec: 0.., tv_nsec: 0 } => {}
        Timespec { tv_sec: seconds @ ..0, .. } => records.push(("mtime".into(), seconds.to_string().into())),
        Timespec { tv_sec, tv_nsec } => records.push(("mtime".into(), format!("{tv_sec}.{tv_nsec:09}").into())),
    }
    for (name, value) in &meta.xattrs {
        records.push((format!("{XATTR_PREFIX}{}", name.replace('%', "%25").replace('=', "%3D")), value.clone()));
    }
    (header, records)
}

/// Fills a header field, and adds a pax record if the text does not fit.
fn set_text(field: &mut [u8], key: &str, text: &Path, records: &mut Records) {
    let bytes = text.as_os_str().as_bytes();
    let length = bytes.len().min(field.len());
    field[..length].copy_from_slice(&bytes[..length]);
    if length < bytes.len() {
        records.insert(0, (key.to_owned(), bytes.to_vec()));
    }
}

/// The records and the map of GNU sparse format 1.0. An empty last extent marks the end of the file.
fn sparse_map(content: &Content<'_>, records: &mut Records) -> Vec<u8> {
    for (key, value) in [("major", 1), ("minor", 0), ("realsize", content.size)] {
        records.push((format!("GNU.sparse.{key}"), value.to_string().into()));
    }
    let extents: String =
        content.extents.iter().map(|run| format!("{}\n{}\n", run.start, run.end - run.start)).collect();
    let mut map = format!("{}\n{extents}{}\n0\n", content.extents.len() + 1, content.size).into_bytes();
    map.resize(map.len().next_multiple_of(BLOCK_BYTES), 0);
    map
}

fn write_data(output: &mut dyn Write, mut content: Content<'_>, progress: &Progress) -> io::Result<()> {
    let mut written = 0;
    for extent in content.extents {
        for offset in extent.clone().step_by(CHUNK_BYTES as usize) {
            let length = CHUNK_BYTES.min(extent.end - offset);
            let input: &mut dyn io::Read = match &mut content.source {
                Source::File(file) => {
                    file.seek(SeekFrom::Start(offset))?;
                    file
                }
                Source::Stream(stream) => stream,
            };
            if io::copy(&mut input.take(length), output)? < length {
                return Err(io::Error::other("the file shrank while it was read"));
            }
            written += length;
            progress.advance(length)?;
        }
    }
    let padding = written.next_multiple_of(BLOCK_BYTES as u64) - written;
    output.write_all(&[0; BLOCK_BYTES][..padding as usize])
}
