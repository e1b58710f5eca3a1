//! Turns a directory with files into a brick, without reading or writing their contents.
//!
//! ```text
//! check ─▶ mark ─▶ new .brickfs ─▶ convert each object ─▶ remove .glusterfs ─▶ verify names ─▶ format ─▶ unmark
//! ```
//!
//! The check changes nothing. The mark is an attribute of the root, and says that `.brickfs` is an unfinished one of
//! ours. After a crash, the next run discards that directory and converts every object again. It thus needs no saved
//! position, and also copes with files that were changed in between.

mod check;
mod convert;
mod findings;
mod gluster_options;
mod glusterfs;
mod links;
mod names;
mod progress;
mod shards;
mod site;
mod space;
#[cfg(test)]
mod tests;
mod tree;
mod users;

use crate::format::{BrickIdentity, DOT_DIR, make_dot_dir, write_format};
use crate::fs::anchors::Anchor;
use crate::fs::{self, File};
use anyhow::{Context as _, ensure};
use brickfs_common::cluster::adoption::AdoptionPhase;
use brickfs_common::ids::Gfid;
use findings::{Findings, Problem};
pub use progress::Progress;
use rustix::fs::{FlockOperation, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
pub use site::is_glusterfs_brick;
use std::path::{Path, PathBuf};
use tree::Object;
use users::OpenFiles;

/// The stack that a thread needs for the deepest tree.
pub const STACK_BYTES: usize = 32 << 20;
const MARK_XATTR: &str = "trusted.brickfs.adopting";

/// What a resumed adoption can no longer learn from the tree.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Mark {
    /// The tree is a brick of GlusterFS.
    glusterfs: bool,
    /// GlusterFS has kept the times in an attribute.
    has_mdata: bool,
    /// The ID of its GlusterFS volume.
    volume: Option<[u8; 16]>,
}

/// A directory that is being adopted. It holds a lock that keeps other adoptions out.
pub struct Adoption {
    path: PathBuf,
    _anchor: Anchor,
    root: File,
    mark: Mark,
    is_resumed: bool,
    /// What glusterd says about the brick's volume.
    volume: Option<glusterfs::Volume>,
}

/// Whether a brick has been opened for serving since it was created.
pub fn was_served(brick: &Path) -> bool {
    !matches!(fs::exists(brick.join(DOT_DIR).join("mounted")), Ok(false))
}

impl Adoption {
    /// Looks for obstacles, and returns `None` if the report lists any. `path` must have no symbolic links. With
    /// `is_abandoned`, its `.brickfs` is that of a volume which was never created.
    pub fn check(
        path: &Path,
        is_abandoned: bool,
        force: bool,
        progress: &Progress,
    ) -> anyhow::Result<Option<Adoption>> {
        let mut findings = Findings::default();
        let open_files = users::check(path, &mut findings);
        let _anchor = Anchor::new(path, |_| true).context("cannot open the directory")?;
        let root = File::open_with(path, OFlags::DIRECTORY | OFlags::NOFOLLOW).context("cannot open the directory")?;
        rustix::fs::flock(root.as_linux()?, FlockOperation::NonBlockingLockExclusive)
            .context("another program or adoption has locked the directory")?;
        let mut adoption =
            Adoption { path: path.to_owned(), _anchor, root, mark: Mark::default(), is_resumed: false, volume: None };
        if site::check(path, &adoption.root, &mut findings)? {
            adoption.check_contents(is_abandoned, open_files, &mut findings, progress)?;
        }
        let (obstacles, notes) = findings.into_report(force);
        let is_clear = obstacles.is_empty();
        progress.with(|report| (report.obstacles, report.notes) = (obstacles, notes));
        Ok(is_clear.then_some(adoption))
    }

    fn check_contents(
        &mut self,
        is_abandoned: bool,
        open_files: OpenFiles,
        findings: &mut Findings,
        progress: &Progress,
    ) -> anyhow::Result<()> {
        let root = Object::root(&self.root)?;
        let stored = root.xattr(MARK_XATTR)?.map(|json| serde_json::from_slice::<Mark>(&json));
        let stored = stored.transpose().with_context(|| format!("its attribute {MARK_XATTR} is damaged"))?;
        self.is_resumed = is_abandoned || stored.is_some() && !was_served(&self.path);
        if !self.is_resumed && tree::has_entry(&self.root, &format!("{DOT_DIR}/format")).context("cannot read it")? {
            findings.add(Problem::IsBrick);
            return Ok(());
        }
        let volume = glusterfs::check_volume(&self.path, &root, stored.and_then(|mark| mark.volume), findings)?;
        let found = volume.map(|volume| Mark { glusterfs: true, has_mdata: volume.has_mdata, volume: volume.id });
        self.mark = stored.filter(|mark| mark.glusterfs).or(found).unwrap_or_default();
        self.volume = volume;
        progress.with(|report| (report.glusterfs, report.resumed) = (self.mark.glusterfs, self.is_resumed));
        let census = check::walk(self, &root, open_files, findings, progress)?;
        if !findings.has(Problem::Sharded) {
            shards::note_leftovers(&root, findings).context("cannot read .shard")?;
        }
        if volume.is_some_and(|volume| volume.may_have_arbiters) && census.has_only_empty_files() {
            findings.add(Problem::Arbiter);
        }
        Ok(space::check(&self.root, &census, findings)?)
    }

    /// Makes the directory a brick, durably.
    pub fn convert(self, identity: &BrickIdentity, progress: &Progress) -> anyhow::Result<()> {
        progress.with(|report| report.phase = AdoptionPhase::Converting);
        let (root, dot) = (Object::root(&self.root)?, self.path.join(DOT_DIR));
        let flush = || fs::flush_file_system(&self.root).context("cannot flush the file system");
        root.set_xattr(MARK_XATTR, &serde_json::to_vec(&self.mark)?).context("cannot mark the directory")?;
        if let Err(error) = self.renew_dot_dir(&root, &dot) {
            if !self.is_resumed {
                remove_if_present(&dot)?;
                convert::restore_mtime(&root)?;
                root.remove_xattr(MARK_XATTR)?;
            }
            return Err(error);
        }
        if self.mark.glusterfs {
            glusterfs::lock_out(&root)?;
        }
        flush()?;
        let mut converter = convert::Converter::new(&self.path, self.mark, progress)?;
        let subdirs = converter.convert_entries(&root, Gfid::ROOT)?;
        progress.with(|report| report.phase = AdoptionPhase::Finishing);
        if self.mark.glusterfs {
            remove_if_present(&self.path.join(glusterfs::OWN_DIR))?;
        }
        converter.finish_root(&root, subdirs)?;
        ensure!(
            names::sum_of_tree(&root, self.mark, 0).context("cannot verify the names")? == converter.names_sum(),
            "a program has created, renamed or deleted files during the conversion: stop it"
        );
        flush()?;
        write_format(&dot, identity)?;
        File::open(&dot)?.sync_all()?;
        root.remove_xattr(MARK_XATTR)?;
        flush()
    }

    fn renew_dot_dir(&self, root: &Object<'_>, dot: &Path) -> anyhow::Result<()> {
        convert::save_mtime(root)?;
        self.root.sync_all()?;
        if self.is_resumed {
            remove_if_present(dot)?;
        }
        make_dot_dir(dot)
    }

    /// Whether an entry of the root is no part of the volume.
    fn is_internal(&self, name: &[u8]) -> bool {
        self.mark.is_internal(name) && (self.is_resumed || name != DOT_DIR.as_bytes())
    }
}

impl Mark {
    fn is_internal(self, name: &[u8]) -> bool {
        name == DOT_DIR.as_bytes() || self.glusterfs && name == glusterfs::OWN_DIR.as_bytes()
    }
}

fn remove_if_present(path: &Path) -> anyhow::Result<()> {
    match fs::remove_tree(path) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error).with_context(|| format!("cannot remove {}", path.display())),
    }
}
