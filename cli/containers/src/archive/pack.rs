//! Writing a tree as a pax archive with owners and extended attributes.

use super::{BLOCK_BYTES, XATTR_PREFIX};
use crate::tree::{Content, Entry, Kind, Meta, Progress, Source, read_tree};
use anyhow::Context as _;
use brickfs_admin::notice;
use rustix::fs::{FileType, Timespec};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use tar::{Builder, EntryType, Header};

const CHUNK_BYTES: u64 = 1 << 20;
/// Smaller holes are written as zeros, because not every tar knows sparse files.
const SPARSE_HOLE_BYTES_MIN: u64 = 64 << 20;
/// The first value that does not fit into a header's ID field.
const ID_LIMIT: u32 = 1 << 21;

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
    let mut name = Path::new(".").join(&entry.path);
    let (mut map, mut data) = (Vec::new(), None);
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
        Kind::File(mut content) => {
            let mut stored: u64 = content.extents.iter().map(|extent| extent.end - extent.start).sum();
            if content.size - stored < SPARSE_HOLE_BYTES_MIN {
                (stored, content.extents) = (content.size, std::iter::once(0..content.size).collect());
            } else {
                notice::report(&format!(
                    "note: {name:?} is stored as a sparse file, which BusyBox's tar cannot unpack"
                ));
                map = sparse_map(&content, &mut records);
                records.push(("GNU.sparse.name".to_owned(), name.as_os_str().as_bytes().to_vec()));
                name = "GNUSparseFile.0/data".into(); // such a tar must not store the map under the file's name
            }
            header.set_entry_type(EntryType::Regular);
            header.set_size(map.len() as u64 + stored);
            data = Some(content);
        }
    }
    set_text(&mut header.as_old_mut().name, "path", &name, &mut records);
    header.set_cksum();
    append_records(builder, &records)?;
    let output = builder.get_mut();
    output.write_all(header.as_bytes())?;
    output.write_all(&map)?;
    data.map_or(Ok(()), |content| write_data(output, content, progress))
}

/// The tar crate would leave this header's name empty, which BusyBox takes for the end of the archive.
fn append_records(builder: &mut Builder<&mut dyn Write>, records: &Records) -> io::Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    let mut data = Vec::new();
    for (key, value) in records {
        // The length includes its own digits.
        let (rest, digits) = (key.len() + value.len() + " =\n".len(), |number: usize| number.to_string().len());
        write!(data, "{} {key}=", rest + digits(rest + digits(rest)))?;
        data.extend(value.iter().chain(b"\n"));
    }
    let (mut header, _) = describe(&Meta { mode: 0o644, ..Meta::default() });
    header.set_entry_type(EntryType::XHeader);
    header.set_size(data.len() as u64);
    builder.append_data(&mut header, "PaxHeaders/entry", &data[..])
}

fn describe(meta: &Meta) -> (Header, Records) {
    let mut header = Header::new_ustar();
    header.set_mode(meta.mode);
    header.set_uid(meta.uid.into());
    header.set_gid(meta.gid.into());
    header.set_mtime(meta.mtime.tv_sec.try_into().unwrap_or(0));
    header.set_size(0);
    let mut records = Records::new();
    for (key, id) in [("uid", meta.uid), ("gid", meta.gid)].into_iter().filter(|(_, id)| *id >= ID_LIMIT) {
        records.push((key.into(), id.to_string().into()));
    }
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
