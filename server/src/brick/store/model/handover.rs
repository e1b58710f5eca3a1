//! The steps of a handover in the model, call by call as in `posix::copies::handover`.

use super::ModelStore;
use super::disk::Inode;
use super::files;
use super::heal::extents;
use crate::brick::records::effect::{Place, Rest, Stamp};
use crate::brick::records::handover::{HandoverStep, Image, Piece, PieceReader};
use crate::brick::records::meta::{Meta, Position};
use crate::brick::records::stripe_record::STRIPE_XATTR;
use crate::brick::store::BrickStore as _;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::RESERVED_XATTR_PREFIX;

/// Written bytes in one piece. It is small, so that the simulator's files take several pieces.
const PIECE_BYTES: usize = 32;

impl ModelStore {
    pub(super) fn apply_handover(&mut self, step: &HandoverStep, at: &Stamp) -> Result<(), Errno> {
        match step {
            HandoverStep::Stage { gfid, kind, from, .. } => self.stage(*gfid, *kind, *from, at),
            HandoverStep::Settle { gfid, image } => self.settle(gfid, image, at),
            HandoverStep::Arrive { gfid, places } => self.arrive(*gfid, places, at),
            HandoverStep::Depart { gfid, places } => self.depart(*gfid, places, at),
            HandoverStep::AddNames { gfid, places } => self.add_names(*gfid, places).map(drop),
            HandoverStep::DropNames { gfid, places } => self.drop_names(*gfid, places),
            HandoverStep::AddXattrs { gfid, xattrs } => self.rewrite(gfid, |inode| inode.xattrs.extend(xattrs.clone())),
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
            fs.create(Inode::new(meta, 0));
            Ok(())
        })
    }

    fn settle(&mut self, gfid: &Gfid, image: &Image, at: &Stamp) -> Result<(), Errno> {
        let own = self.meta(gfid)?;
        let mut meta = Meta::decode(&image.record).map_err(|_| Errno::EPROTO)?;
        let position = if own.kind == Kind::Directory { own.position } else { at.position };
        (meta.home, meta.subdirs, meta.position) = (own.home, own.subdirs, position);
        meta.set_spread(self.set, 0);
        let mut image = image.clone();
        image.xattrs.extend(self.inode(gfid)?.xattrs.into_iter().filter(|(name, _)| stays_on_brick(name)));
        self.settle_attributes(meta, &image)
    }

    fn add_names(&mut self, gfid: Gfid, places: &[Place]) -> Result<bool, Errno> {
        let meta = match self.meta(&gfid) {
            Ok(meta) if meta.home != self.set => meta,
            Ok(_) | Err(Errno::ESTALE) => return Ok(false),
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
        Ok(true)
    }

    fn arrive(&mut self, gfid: Gfid, places: &[Place], at: &Stamp) -> Result<(), Errno> {
        if !self.add_names(gfid, places)? {
            return Ok(());
        }
        let home = self.set;
        self.rewrite(&gfid, |inode| (inode.meta.home, inode.meta.position) = (home, at.position))
    }

    fn drop_names(&mut self, gfid: Gfid, places: &[Place]) -> Result<(), Errno> {
        for place in places {
            if self.bears(&gfid, &place.parent(), &place.name)? {
                self.unlink_call((place.parent(), place.name.clone()))?;
            }
        }
        Ok(())
    }

    fn depart(&mut self, gfid: Gfid, places: &[Place], at: &Stamp) -> Result<(), Errno> {
        self.drop_names(gfid, places)?;
        self.settle_rest(&gfid, Rest::Gone, at)?;
        self.delete_orphan(&gfid)
    }

    pub(super) fn read_image(&mut self, gfid: &Gfid) -> Result<Image, Errno> {
        let mut image = self.read_object(gfid)?.ok_or(Errno::ESTALE)?.image;
        image.xattrs.retain(|(name, _)| !stays_on_brick(name));
        Ok(image)
    }

    pub(super) fn piece_reader(&mut self, gfid: &Gfid) -> Result<PieceReader, Errno> {
        let file = files::open(self, gfid)?;
        Ok(Box::new(move |start, end| {
            let mut bytes: Vec<(u64, u8)> =
                file.content(|it| it.bytes.range(start..end).take(PIECE_BYTES + 1).map(|(a, b)| (*a, *b)).collect());
            let next = (bytes.len() > PIECE_BYTES).then(|| bytes.pop()).flatten();
            let extents = extents(&bytes).map(|(offset, data)| (offset, data.into())).collect();
            Ok(Piece { start, end: next.map_or(end, |(at, _)| at), extents })
        }))
    }
}

/// Whether an extended attribute stays behind when its object moves.
fn stays_on_brick(name: &[u8]) -> bool {
    name.starts_with(RESERVED_XATTR_PREFIX) && name != STRIPE_XATTR
}
