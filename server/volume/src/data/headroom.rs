//! Measures the `Headroom` that goes with the reply to an open, a create or a write. It uses the cached figures of the
//! admission rules, and never waits for another set.

use crate::Volume;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use brickfs_common::headroom::Headroom;
use brickfs_common::versions::CLUSTER_VERSION_0_5;
use brickfs_set::admission::space;
use brickfs_set::quotas::limits;

/// A running request whose reply reports headroom.
pub struct Gauge {
    volume: Volume,
    /// The file, unless the request finds it by its name.
    file: Option<ObjectRef>,
    /// Readers cause no survey of a quota.
    is_writer: bool,
}

impl Gauge {
    /// `None` if the request neither opens a file nor adds to one.
    pub fn of(volume: &Volume, fop: &Fop) -> Option<Gauge> {
        let adds = matches!(fop, Fop::Write { .. } | Fop::Fallocate { .. } | Fop::CopyRange { .. });
        (adds || fop.opens()).then(|| Gauge {
            volume: volume.clone(),
            file: fop.objects()[0].filter(|_| fop.goes_to_home()),
            is_writer: !fop.only_reads(),
        })
    }

    /// The headroom after the request.
    pub fn read(self, reply: &FopReply) -> Option<Headroom> {
        let is_full = matches!(reply.result, Err(Errno::ENOSPC | Errno::EDQUOT));
        let found = reply.attr.as_ref().map(|attr| ObjectRef { gfid: attr.gfid, home: attr.home });
        let file = self.file.or(found).filter(|_| reply.go_to.is_none() && (is_full || reply.result.is_ok()))?;
        let state = &mut *self.volume.lock();
        // A mount that has had one report expects them from all nodes.
        if state.world.cluster_version() < CLUSTER_VERSION_0_5 || state.options.is_snapshot {
            return None;
        }
        let has_quotas = !state.quotas.all.is_empty();
        let engine = state.brick(file.home).filter(|engine| engine.is_primary() && !engine.has_failed())?;
        let project = if has_quotas { engine.store().meta(&file.gfid).ok()?.project } else { 0 };
        if has_quotas && self.is_writer {
            limits::refresh(engine, project);
        }
        let capacity = space::capacity(engine).ok()?;
        let on_disks = if capacity.total_bytes == 0 { u64::MAX } else { capacity.spare_bytes };
        let in_quotas = if is_full || on_disks == 0 { Some(0) } else { limits::free_bytes(engine, project) };
        // Zero stands for an unknown usage, so a full set reports one byte.
        let bytes = in_quotas.map_or(0, |free| free.min(on_disks).max(1));
        Some(Headroom { set: file.home, project, bytes })
    }
}
