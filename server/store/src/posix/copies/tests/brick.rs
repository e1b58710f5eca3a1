//! A real brick for a test: made, opened again, looked at from outside.

use crate::BrickStore as _;
use crate::WritableStore as _;
use crate::format::{BrickIdentity, DOT_DIR, initialise};
use crate::log::EffectLog;
use crate::posix::PosixStore;
use crate::walker::{Area, Found, Walker};
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, ClusterId, Gfid, SetId, VolumeId};
use brickfs_records::effect::Effect;
use brickfs_records::effect::Step;
use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// The set of the bricks here.
pub const SET: SetId = SetId(0);

pub struct Brick {
    /// Goes with this, unless somebody else's.
    _dir: Option<tempfile::TempDir>,
    pub path: PathBuf,
    pub store: PosixStore,
    /// Reading 8 MiB of log at each start is what all this would take longest for.
    spare_log: Option<EffectLog>,
}

fn open_log(path: &Path) -> EffectLog {
    EffectLog::open(&path.join(DOT_DIR).join("log")).unwrap().0
}

/// What a person sees of one path, the path of the first name of the same file among it.
pub type Seen = (u32, u32, u32, String, Vec<u8>, Vec<(Vec<u8>, Vec<u8>)>);

impl Brick {
    pub fn new() -> Brick {
        let dir = std::env::var_os("BRICKFS_COPIES_DIR").unwrap_or_else(|| "/dev/shm".into());
        let dir = tempfile::tempdir_in(dir).unwrap();
        let identity = BrickIdentity {
            cluster: ClusterId([1; 16]),
            volume: VolumeId([2; 16]),
            volume_name: "test".into(),
            brick: BrickId([3; 16]),
            incarnation: 1,
            set: SET,
            is_root_home: true,
        };
        let path = dir.path().to_owned();
        initialise(&path, &identity, Timestamp { sec: 1, nsec: 0 }).unwrap();
        Brick { _dir: Some(dir), ..Brick::open(&path) }
    }

    /// One that is there.
    pub fn open(path: &Path) -> Brick {
        let store = PosixStore::open(path, SET, open_log(path), Default::default()).unwrap();
        Brick { _dir: None, path: path.to_owned(), store, spare_log: Some(open_log(path)) }
    }

    /// As after the death of its process.
    pub fn reopen(&mut self) {
        let log = self.spare_log.take().unwrap();
        let opened = PosixStore::open(&self.path, SET, log, Default::default()).unwrap();
        let PosixStore { log, mut damage, .. } = std::mem::replace(&mut self.store, opened);
        self.spare_log = Some(log);
        damage.append(&mut self.store.damage);
        self.store.damage = damage;
    }

    /// Applies an effect as the engine does; data are made from the effect's number.
    pub fn apply(&mut self, effect: &Effect) -> Result<(), Errno> {
        for step in &effect.steps {
            self.store.apply(step, &effect.stamp())?;
            if let Step::Write { gfid, offset, length, .. } = step {
                let file = std::fs::File::from(self.store.file(&Gfid(*gfid))?.as_linux().unwrap().try_clone().unwrap());
                file.write_all_at(&data_of(effect.position.seq, *length as usize), *offset).unwrap();
            }
        }
        Ok(())
    }

    /// What is seen at the paths of the brick.
    pub fn tree(&mut self) -> BTreeMap<Vec<u8>, Seen> {
        let (mut tree, mut first_names, mut dirs) = (BTreeMap::new(), BTreeMap::new(), vec![Vec::new()]);
        while let Some(dir) = dirs.pop() {
            let at = |name: &[u8]| -> Vec<u8> {
                if dir.is_empty() { name.to_vec() } else { [&dir[..], b"/", name].concat() }
            };
            let path = |relative: &[u8]| {
                use std::os::unix::ffi::OsStrExt as _;
                self.path.join(std::ffi::OsStr::from_bytes(relative))
            };
            let mut names: Vec<Vec<u8>> = std::fs::read_dir(path(&dir))
                .unwrap()
                .map(|entry| std::os::unix::ffi::OsStringExt::into_vec(entry.unwrap().file_name()))
                .filter(|name| !dir.is_empty() || name != DOT_DIR.as_bytes())
                .collect();
            names.sort_unstable();
            for name in names {
                let relative = at(&name);
                let (path, meta) = (path(&relative), path(&relative).symlink_metadata().unwrap());
                let content = if meta.is_file() {
                    std::fs::read(&path).unwrap()
                } else if meta.is_symlink() {
                    std::os::unix::ffi::OsStringExt::into_vec(std::fs::read_link(&path).unwrap().into_os_string())
                } else {
                    dirs.push(relative.clone());
                    Vec::new()
                };
                let group = match meta.is_dir() {
                    true => String::new(),
                    false => first_names.entry(meta.ino()).or_insert_with(|| format!("{relative:?}")).clone(),
                };
                let mut xattrs: Vec<_> =
                    super::super::object::read_xattrs(std::os::unix::ffi::OsStrExt::as_bytes(path.as_os_str()))
                        .unwrap()
                        .into_iter()
                        .collect();
                xattrs.sort_unstable();
                tree.insert(relative, (meta.mode(), meta.uid(), meta.gid(), group, content, xattrs));
            }
        }
        tree
    }

    /// What a start finds wrong.
    pub fn problems(&mut self) -> Vec<String> {
        self.reopen();
        let mut problems = Vec::new();
        let mut walker = Walker::new(&self.store.path, Area::HANDLES, Walker::START);
        while walker.position().is_some() {
            for Found { gfid, area } in walker.step(64).unwrap().into_iter().filter(|it| it.gfid != Gfid::ROOT) {
                let meta = self.store.meta(&gfid);
                let is_parked = self.store.parked_dirs.contains(&gfid) || self.store.parked_links.contains_key(&gfid);
                match area == Area::Dirs {
                    true if !is_parked && meta.is_err() => problems.push(format!("no directory {gfid}: {meta:?}")),
                    false if meta.is_err() => problems.push(format!("no file {gfid}: {meta:?}")),
                    false if self.store.link_count(&gfid) == Ok(0) && !is_parked => {
                        problems.push(format!("file {gfid} has no name"));
                    }
                    _ => {}
                }
            }
        }
        self.store.pending_parts().unwrap();
        self.store.commits().unwrap();
        problems.append(&mut self.store.damage);
        let tmp = std::fs::read_dir(self.path.join(DOT_DIR).join("tmp")).unwrap().count();
        problems.extend((tmp > 0).then(|| format!("{tmp} left in tmp")));
        problems
    }
}

/// The data that an effect of this number writes: some of them zeros.
fn data_of(seq: u64, length: usize) -> Vec<u8> {
    (0..length).map(|i| if (i / 5000) % 3 == 2 { 0 } else { (seq as usize * 7 + i) as u8 }).collect()
}
