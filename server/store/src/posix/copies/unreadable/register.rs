//! Knows the paths of a brick's stand-ins and unreadable names.
//!
//! `.brickfs/stand-ins/<gfid>` is a symlink with the last known place of a stand-in. It is only a hint: the flag in the record
//! decides, lookups correct the place, and `paths` deletes outdated links. Unreadable names and objects are kept in
//! memory, and the node stores the first of them with the brick's other reports.

use super::super::{PosixStore, look, object, peek_name, walk};
use super::{is_part, rebuild, source};
use crate::BrickStore as _;
use crate::condition::BrickCondition as _;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::apply::{put_symlink, unless};
use crate::posix::records::{dir_handle_text, read_dir_handle};
use crate::posix::{ReadError, open_dir, read_names};
use crate::unreadable::{KnownUnreadable, UnreadableStore as _, is_damage};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::Meta;
use brickfs_replication::key::Key;
use rustix::fs::{AtFlags, OFlags};
use rustix::io::Errno as Sys;
use std::collections::{BTreeMap, BTreeSet};

const DIR: &str = "stand-ins";
/// The unreadable names that are remembered, and the links that one call of `paths` reads.
const NAMES_MAX: usize = 1_024;
/// The names that survive a restart, and as many objects.
const STORED_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Register {
    unreadable: BTreeSet<(Gfid, Vec<u8>)>,
    /// The objects that could not be reached by their gfids, each with its path. Finding that may read the bad sector again.
    objects: BTreeMap<Gfid, String>,
    /// The brick has had a stand-in or a gap. Other bricks do no work for them.
    is_used: bool,
    is_sealed: bool,
}

impl Register {
    pub fn is_used(&self) -> bool {
        self.is_used
    }
}

/// Call it when the brick opens.
pub(in crate::posix) fn load(store: &mut PosixStore, is_sealed: bool) {
    let is_used =
        !is_sealed && !matches!(open_dir(&store.root, format!("{DOT_DIR}/{DIR}").as_bytes()), Err(Errno::ENOENT));
    store.unreadable.register = Register { is_used, is_sealed, ..Register::default() };
}

pub(super) fn open(store: &mut PosixStore) -> Result<File, Errno> {
    rebuild::own_dir(store, DIR).inspect(|_| store.unreadable.register.is_used = true)
}

/// Call it before an object becomes a stand-in.
pub(super) fn add(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    let added = fs::symlinkat(&open(store)?, gfid.hex(), b"?");
    store.unreadable.news.may_differ |= added.is_ok();
    unless(added, Sys::EXIST)
}

pub(super) fn note_unreadable(store: &mut PosixStore, parent: &Gfid, name: &[u8]) {
    let super::Unreadable { register, news, .. } = &mut store.unreadable;
    news.has_met_damage = true;
    news.may_differ |= register.unreadable.len() < NAMES_MAX && register.unreadable.insert((*parent, name.to_vec()));
}

/// Whether an error comes from a block that is unreadable or damaged.
pub(super) fn is_read_error(error: Errno) -> bool {
    is_damage(error) && error.is_of_disk()
}

/// Takes the result of reading an object's record or inode, and returns it.
pub(in crate::posix) fn note_object<T>(
    store: &mut PosixStore,
    gfid: &Gfid,
    read: Result<T, Errno>,
) -> Result<T, Errno> {
    match read {
        Err(error) if is_read_error(error) && !store.is_redoing && store.has_cluster_9() => {
            store.unreadable.news.has_met_damage = true;
            let known = &store.unreadable.register.objects;
            if known.len() < NAMES_MAX && !known.contains_key(gfid) {
                let path = look::path_of_dir(store, gfid).unwrap_or_else(|| format!("<{gfid}>"));
                store.unreadable.register.objects.insert(*gfid, path);
                store.unreadable.news.may_differ = true;
            }
        }
        Ok(_) | Err(Errno::ESTALE | Errno::ENOENT) => _ = store.unreadable.register.objects.remove(gfid),
        Err(_) => {}
    }
    read
}

/// Takes the result of a lookup.
pub(in crate::posix) fn note_lookup(
    store: &mut PosixStore,
    (parent, name): (&Gfid, &[u8]),
    found: &Result<Option<Meta>, ReadError>,
) {
    let known = &mut store.unreadable.register.unreadable;
    let is_unreadable = match found {
        Ok(meta) => {
            if !known.is_empty() {
                known.remove(&(*parent, name.to_vec()));
            }
            return meta.iter().for_each(|meta| note_place(store, meta, (parent, name)));
        }
        Err(ReadError::Errno(error)) => is_damage(*error),
        Err(ReadError::Damaged(_)) => {
            known.contains(&(*parent, name.to_vec())) || !source::is_foreign(store, parent, name)
        }
    };
    if is_unreadable && !store.is_redoing && store.has_cluster_9() {
        note_unreadable(store, parent, name);
    }
}

fn note_place(store: &mut PosixStore, meta: &Meta, (parent, name): (&Gfid, &[u8])) {
    if meta.is_stand_in() && !store.unreadable.register.is_sealed {
        let text = dir_handle_text(parent, name);
        // The next lookup tries again.
        open(store).and_then(|dir| put_symlink(&store.tmp, &dir, meta.gfid.hex().as_bytes(), &text)).ok();
    }
}

/// Call it when a name has got an object.
pub(in crate::posix) fn note_name(store: &mut PosixStore, parent: &Gfid, name: &[u8]) {
    if store.unreadable.register.is_used
        && let Ok(dir) = store.dir(parent)
        && let Ok(Some(meta)) = store.read_meta_at(&fs::proc_path(&dir, name))
    {
        note_place(store, &meta, (parent, name));
    }
}

/// A heal has replaced a key.
pub(super) fn note_healed(store: &mut PosixStore, key: &Key) {
    forget(store, key);
    if let Key::Entry { parent, name } = key {
        note_name(store, parent, name);
    }
}

/// Withdraws the reports that a key is damaged.
pub(in crate::posix) fn forget(store: &mut PosixStore, key: &Key) {
    if let Key::Object { gfid } = key {
        store.unreadable.register.objects.remove(gfid);
    }
    if store.damage.is_empty() && store.unreadable.register.unreadable.is_empty() {
        return;
    }
    let start = match key {
        Key::Entry { parent, name } => {
            store.unreadable.register.unreadable.remove(&(*parent, name.clone()));
            format!("{} in directory {parent}: ", store.shown_path(parent, name))
        }
        Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } => format!("object {gfid}: "),
    };
    store.damage.retain(|line| !line.starts_with(&start));
}

/// See `UnreadableStore::known_unreadable`.
pub(super) fn known(store: &PosixStore) -> KnownUnreadable {
    let Register { unreadable, objects, .. } = &store.unreadable.register;
    KnownUnreadable {
        names: unreadable.iter().take(STORED_MAX).cloned().collect(),
        objects: objects.iter().take(STORED_MAX).map(|(gfid, path)| (*gfid, path.clone())).collect(),
    }
}

/// See `UnreadableStore::recheck_unreadable`. A bad sector can take seconds, so the check ends at the first error of each kind.
pub(super) fn recheck(store: &mut PosixStore, KnownUnreadable { names, objects }: &KnownUnreadable) {
    let entry = |(parent, name): &(Gfid, Vec<u8>)| Key::Entry { parent: *parent, name: name.clone() };
    let first = names.iter().position(|it| store.is_unreadable(&entry(it)));
    let known = &mut store.unreadable.register.unreadable;
    match first {
        Some(first) => known.extend(names[first..].iter().cloned()),
        None => known.clear(),
    }
    let first = objects.iter().position(|(gfid, _)| store.is_unreadable(&Key::Object { gfid: *gfid }));
    let known = &mut store.unreadable.register.objects;
    match first {
        Some(first) => known.extend(objects[first..].iter().cloned()),
        None => known.clear(),
    }
}

/// See `UnreadableStore::unreadable_paths`.
pub(super) fn paths(store: &mut PosixStore, max: usize) -> Result<Vec<String>, Errno> {
    let names = Vec::from_iter(store.unreadable.register.unreadable.iter().take(max).cloned());
    let mut paths = BTreeSet::from_iter(names.iter().map(|(parent, name)| look::path_in_volume(store, parent, name)));
    paths.extend(store.unreadable.register.objects.values().take(max).cloned());
    if store.unreadable.register.is_used {
        let dir = open(store)?;
        for link in read_names(&dir, OFlags::NOATIME, false, NAMES_MAX)? {
            let Some(gfid) = walk::id_of(&link).filter(|_| paths.len() < max) else { continue };
            match path_of(store, &dir, &gfid).unwrap_or_else(|_| Some(format!("<{gfid}>"))) {
                Some(path) => _ = paths.insert(path),
                None => unless(fs::unlinkat(&dir, &link[..], AtFlags::empty()), Sys::NOENT)?,
            }
        }
    }
    Ok(paths.into_iter().collect())
}

/// `None` unless the object is a stand-in that programs can reach.
fn path_of(store: &mut PosixStore, links: &File, gfid: &Gfid) -> Result<Option<String>, Errno> {
    let Some((meta, _)) = object::record_here(store, gfid)?.filter(|(meta, _)| meta.is_stand_in()) else {
        return Ok(None);
    };
    let path = if meta.kind == Kind::Directory {
        look::path_of_dir(store, gfid).map(|path| format!("{}/", path.trim_end_matches('/')))
    } else if store.link_count(gfid)? == 0 && !is_part(store, gfid) {
        return Ok(None);
    } else {
        let place = fs::readlinkat(links, gfid.hex()).ok().and_then(|text| read_dir_handle(&text));
        let place = place.filter(|(parent, name)| peek_name(store, parent, name) == Ok(Some(*gfid)));
        place.map(|(parent, name)| look::path_in_volume(store, &parent, &name))
    };
    Ok(path.or_else(|| Some(format!("<{gfid}>"))))
}
