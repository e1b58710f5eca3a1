//! Reads the pieces of a leaving file. Erasure-coded rows are decoded, and the destination codes them again.

use super::Site;
use super::agreement::repair_unreadable;
use super::mover::Refused;
use crate::coding::{self, UNRESTORABLE};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{ObjectRef, PIECE_BYTES};
use brickfs_common::ids::Gfid;
use brickfs_records::handover::{Piece, PieceReader};
use brickfs_set::Stop;
use brickfs_store::coded::CODED;
use std::ops::Range;
use tokio::sync::oneshot;

/// If the row map changes under so many attempts, the move is left to the next pass.
const ATTEMPTS_MAX: usize = 8;

/// The first piece of a range.
pub enum Source {
    /// It has been read from the file.
    Plain(Piece),
    /// It has to be restored from fragments.
    Coded(Range<u64>),
    /// It cannot be read.
    Failed(Stop),
}

impl Source {
    /// Reads the piece if it is plain, which waits for the disk. A reader serves only until a row map changes.
    pub fn first(site: Site<'_>, gfid: Gfid, reader: &PieceReader, range: Range<u64>) -> Source {
        let mut read = reader(range.start, range.end);
        for _ in 0..ATTEMPTS_MAX {
            if !matches!(read, Err(CODED)) {
                break;
            }
            let renewed = site.with(|engine, _| {
                let coded = engine.store().row_map(&gfid)?.and_then(|map| map.ranges(range.clone()).next());
                Ok((coded, engine.store().reader(&gfid)?))
            });
            read = match renewed {
                Ok((Some(coded), _)) if coded.start <= range.start => {
                    return Source::Coded(range.start..coded.end.min(range.end).min(range.start + PIECE_BYTES as u64));
                }
                Ok((coded, reader)) => reader(range.start, coded.map_or(range.end, |coded| coded.start)),
                Err(stop) => return Source::Failed(stop),
            };
        }
        read.map_or_else(
            |error| Source::Failed(if error == CODED { Stop::UNAVAILABLE } else { error.into() }),
            Source::Plain,
        )
    }

    /// Where the next piece begins.
    pub fn end(&self) -> Option<u64> {
        match self {
            Source::Plain(Piece { end, .. }) | Source::Coded(Range { end, .. }) => Some(*end),
            Source::Failed(_) => None,
        }
    }

    /// The piece with its data.
    pub async fn load(self, site: Site<'_>, gfid: Gfid) -> Result<Piece, Refused> {
        let range = match self {
            Source::Plain(piece) => return Ok(piece),
            Source::Coded(range) => range,
            Source::Failed(Stop::Failed(error)) => return Err(repair_unreadable(site, gfid, error).await),
            Source::Failed(stop) => return Err(stop.into()),
        };
        // The threads of a rebalance have no timers.
        let (sender, read) = oneshot::channel();
        let reading = coding::read(site.volume.for_background(), ObjectRef { gfid, home: site.set }, range.clone());
        site.volume.world().spawn(Box::pin(async move { _ = sender.send(reading.await) }));
        match read.await.unwrap_or(Err(Stop::UNAVAILABLE)) {
            Ok(data) => {
                let extents = Vec::from_iter((!data.is_empty()).then_some((range.start, data)));
                Ok(Piece { start: range.start, end: range.end, extents })
            }
            Err(Stop::Failed(UNRESTORABLE)) => Err(Refused::Damaged),
            Err(Stop::Failed(error)) if error != Errno::ESTALE => Err(repair_unreadable(site, gfid, error).await),
            Err(stop) => Err(stop.into()),
        }
    }
}
