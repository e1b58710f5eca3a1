//! The steps of a handover in the model, call by call as in `posix::copies::handover`.

use super::ModelStore;
use super::disk::Inode;
use crate::brick::effect::{Place, Stamp};
use crate::brick::handover::{HandoverStep, Image, Piece, PieceReader};
use crate::brick::meta::{Meta, Position};
use crate::brick::store::BrickStore as _;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use bytes::Bytes;

const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
/// Small, so that files of a few bytes take several pieces.
const PIECE_BYTES: u64 = 4;

impl ModelStore {
    pub(super) fn apply_handover(&mut self, step: &HandoverStep, at: &Stamp) -> Result<(), Errno> {
        match step {
            HandoverStep::Stage { gfid, kind, from, .. } => self.stage(*gfid, *kind, *from, at),
            HandoverStep::Settle { gfid, image } => self.settle(gfid, image, at),
            HandoverStep::Arrive { gfid, places } => self.arrive(*gfid, places, at),
            HandoverStep::Depart { gfid, places } => self.depart(*gfid, places),
            HandoverStep::Redirect { gfid, home } if self.has_dir(gfid)? => self.rewrite(gfid, |inode| {
                (inode.meta.home, inode.meta.position, inode.meta.spread) = (*home, Position::default(), Vec::new());
            }),
            HandoverStep::Restore { gfid, mtime, subdirs } if self.has_dir(gfid)? => self.rewrite(gfid, |inode| {
                inode.meta.subdirs = subdirs.unwrap_or(inode.meta.subdirs);
                inode.mtime = mtime.unwrap_or(inode.mtime);
            }),
            HandoverStep::Redirect { .. } | HandoverStep::Restore { .. } => Ok(()),
        }
    }

    fn stage(&mut self, gfid: Gfid, kind: Kind, home: SetId, at: &Stamp) -> Result<(), Errno> {
        let (btime, ctime, position, spread) = (at.time, at.time, at.position, Vec::new());
        let meta = Meta { gfid, kind, flags: 0, project: 0, btime, ctime, position, home, rdev: 0, subdirs: 0, spread };
        self.call(|fs| {
            fs.handles.remove(&gfid);
            fs.orphans.insert(gfid);
            fs.data.remove(&gfid);
            fs.inodes.insert(gfid, Inode { meta, perm: 0, uid: 0, gid: 0, mtime: ctime, size: 0, default_acl: None });
            Ok(())
        })
    }

    fn settle(&mut self, gfid: &Gfid, image: &Image, at: &Stamp) -> Result<(), Errno> {
        let own = self.meta(gfid)?;
        let mut meta = Meta::decode(&image.record).map_err(|_| Errno::EPROTO)?;
        let position = if own.kind == Kind::Directory { own.position } else { at.position };
        (meta.home, meta.subdirs, meta.position) = (own.home, own.subdirs, position);
        meta.set_spread(self.set, 0);
        let default_acl = image.xattrs.iter().find(|(name, _)| name == DEFAULT_ACL).map(|(_, acl)| acl.clone());
        let Image { perm, uid, gid, size, mtime, .. } = *image;
        self.rewrite(gfid, |inode| *inode = Inode { meta, perm, uid, gid, mtime, size, default_acl })
    }

    fn arrive(&mut self, gfid: Gfid, places: &[Place], at: &Stamp) -> Result<(), Errno> {
        let meta = match self.meta(&gfid) {
            Ok(meta) if meta.home != self.set => meta,
            Ok(_) | Err(Errno::ESTALE) => return Ok(()),
            Err(error) => return Err(error),
        };
        if meta.kind != Kind::Directory && !places.is_empty() {
            self.call(|fs| {
                fs.orphans.remove(&gfid);
                fs.handles.insert(gfid);
                Ok(())
            })?;
            places.iter().try_for_each(|place| self.link_handle(place, gfid))?;
        }
        let home = self.set;
        self.rewrite(&gfid, |inode| (inode.meta.home, inode.meta.position) = (home, at.position))
    }

    fn depart(&mut self, gfid: Gfid, places: &[Place]) -> Result<(), Errno> {
        for place in places {
            if self.bears(&gfid, &place.parent(), &place.name)? {
                self.unlink_call((place.parent(), place.name.clone()))?;
            }
        }
        self.call(|fs| {
            fs.handles.remove(&gfid);
            fs.orphans.remove(&gfid);
            fs.data.remove(&gfid);
            fs.drop_if_unlinked(&gfid);
            Ok(())
        })
    }

    pub(super) fn read_image(&mut self, gfid: &Gfid) -> Result<Image, Errno> {
        self.meta(gfid)?;
        let Inode { meta, perm, uid, gid, mtime, size, default_acl } = self.inode(gfid)?;
        let xattrs = default_acl.into_iter().map(|acl| (DEFAULT_ACL.to_vec(), acl)).collect();
        Ok(Image { record: meta.encode(), perm, uid, gid, size, atime: mtime, mtime, target: Vec::new(), xattrs })
    }

    pub(super) fn piece_reader(&self, gfid: Gfid) -> PieceReader {
        let (disks, set) = (self.disks.clone(), self.set);
        Box::new(move |start, end| {
            let end = end.min(start + PIECE_BYTES);
            let disks = disks.lock();
            let data = disks.fs(set).data.get(&gfid).map_or(&[][..], Vec::as_slice);
            let part = data.get(start as usize..data.len().min(end as usize)).filter(|part| !part.is_empty());
            Ok(Piece {
                start,
                end,
                extents: part.map(|part| (start, Bytes::copy_from_slice(part))).into_iter().collect(),
            })
        })
    }
}
