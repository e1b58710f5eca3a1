//! Random changes of every kind that a mirror has to copy.

use brickfs_tests::run::shell;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, RngExt as _};
use rustix::fs::{CWD, FallocateFlags, FileType, Mode, RenameFlags, XattrFlags};
use std::fs::{self, File, FileTimes, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// Few names, so that they are used again for other objects.
const NAMES: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "two words", "new\nline", "größe"];
const BLOCK: u64 = 64 << 10;

fn list(directory: &Path, all: &mut Vec<(PathBuf, fs::FileType)>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let (path, kind) = entry.and_then(|entry| Ok((entry.path(), entry.file_type()?)))?;
        if kind.is_dir() {
            list(&path, all)?;
        }
        all.push((path, kind));
    }
    Ok(())
}

pub fn write_random(file: &File, offset: u64, length: u64, rng: &mut StdRng) -> io::Result<()> {
    let mut data = vec![0; length as usize];
    rng.fill_bytes(&mut data);
    file.write_all_at(&data, offset)
}

fn change_contents(path: &Path, rng: &mut StdRng) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let (modified, offset) = (file.metadata()?.modified()?, rng.random_range(0..4 * BLOCK));
    match rng.random_range(0..4) {
        0 => file.set_len(offset),
        1 => Ok(rustix::fs::fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, BLOCK)?),
        2 => write_random(&file, offset, rng.random_range(1..BLOCK), rng),
        // Only the ctime gives this one away.
        _ => write_random(&file, 0, 1, rng).and_then(|()| file.set_times(FileTimes::new().set_modified(modified))),
    }
}

/// `path` is a file or a directory.
fn change_attributes(path: &Path, rng: &mut StdRng) -> io::Result<()> {
    let (id, name) = (rng.random_range(1..5), format!("user.{}", rng.random_range(0..3)));
    let acl = |flags: String| shell(&format!(r#"setfacl {flags} "$1""#), &[&path])?.ok().map(drop);
    match rng.random_range(0..6) {
        0 => fs::set_permissions(path, Permissions::from_mode(rng.random_range(0..0o10000))),
        1 => std::os::unix::fs::lchown(path, Some(id), Some(id + 1)),
        2 => Ok(rustix::fs::setxattr(path, name, &id.to_be_bytes(), XattrFlags::empty())?),
        3 => Ok(rustix::fs::removexattr(path, name)
            .or_else(|error| if error == rustix::io::Errno::NODATA { Ok(()) } else { Err(error) })?),
        4 => acl(format!("{}-m u:{id}:rw", if path.is_dir() { "-d " } else { "" })).map_err(io::Error::other),
        _ => acl("-b".to_owned()).map_err(io::Error::other),
    }
}

fn change_once(root: &Path, rng: &mut StdRng) -> io::Result<()> {
    let mut all = Vec::new();
    list(root, &mut all)?;
    all.sort_by(|a, b| a.0.cmp(&b.0));
    let mut pick = |is_wanted: fn(&fs::FileType) -> bool| {
        let wanted: Vec<&PathBuf> = all.iter().filter(|(_, kind)| is_wanted(kind)).map(|(path, _)| path).collect();
        wanted.choose(rng).map(|path| (*path).clone())
    };
    let (any, other, file) = (pick(|_| true), pick(|_| true), pick(fs::FileType::is_file));
    let (directory, moved) = (pick(fs::FileType::is_dir), pick(fs::FileType::is_dir));
    let directory = directory.filter(|_| rng.random_ratio(4, 5)).unwrap_or_else(|| root.to_owned());
    let new = directory.join(NAMES[rng.random_range(0..NAMES.len())]);
    match (rng.random_range(0..24), any, file, moved) {
        (0..3, ..) => fs::create_dir(new),
        (3, ..) => std::os::unix::fs::symlink(format!("/nowhere/{}", rng.random::<u8>()), new),
        (4, ..) => Ok(rustix::fs::mknodat(CWD, new, FileType::Fifo, Mode::RUSR, 0)?),
        (5..7, Some(any), ..) if !any.is_dir() => fs::hard_link(any, new),
        (7..9, Some(any), ..) => fs::rename(any, new),
        (9..11, _, _, Some(moved)) => fs::rename(moved, new),
        (11, Some(any), ..) => {
            Ok(rustix::fs::renameat_with(CWD, any, CWD, other.unwrap_or(new), RenameFlags::EXCHANGE)?)
        }
        (12, Some(any), ..) if any.is_dir() && rng.random() => fs::remove_dir_all(any),
        (12..14, _, Some(file), _) => fs::remove_file(file),
        (14..17, _, Some(file), _) => change_contents(&file, rng),
        (17..19, _, Some(file), _) => change_attributes(&file, rng),
        (19, ..) => change_attributes(&directory, rng),
        _ => write_random(&File::create_new(new)?, 0, rng.random_range(0..3) * rng.random_range(0..BLOCK), rng),
    }
}

/// Tries so many changes. Those that the tree's shape forbids are left out.
pub fn change(root: &Path, count: usize, rng: &mut StdRng) -> io::Result<()> {
    use ErrorKind::{AlreadyExists, DirectoryNotEmpty, InvalidInput, IsADirectory, NotADirectory};
    (0..count).try_for_each(|_| match change_once(root, rng) {
        Err(error)
            if [AlreadyExists, DirectoryNotEmpty, InvalidInput, IsADirectory, NotADirectory]
                .contains(&error.kind()) =>
        {
            Ok(())
        }
        other => other,
    })
}
