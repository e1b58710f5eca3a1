//! Lists a brick page by page for a full heal (`brickfs_replication::full_heal`), without the shard's lock.

use super::super::driver;
use super::super::heal::{self, Heal};
use super::super::shard::Shard;
use super::{LIMITS, Origin};
use crate::SetEngine;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_replication::full_heal::{Cursor, Page, PageRequest, Side};
use brickfs_replication::message::Stream;
use brickfs_store::heal::OpenDir;
use brickfs_store::walker::{Area, Names, SortedNames, Walker};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The listing of each stream, which is `None` while a thread has it.
#[derive(Default)]
pub struct Listers(BTreeMap<Stream, Option<Lister>>);

impl Listers {
    /// Drops the listings of the streams that have ended.
    pub fn retain(&mut self, is_current: impl Fn(&Stream) -> bool) {
        self.0.retain(|stream, _| is_current(stream));
    }
}

/// Lists either the objects or the names.
struct Lister {
    brick: PathBuf,
    /// The request that it can answer without starting again.
    expected: PageRequest,
    walker: Walker,
    directory: Option<(Gfid, SortedNames)>,
}

type OpenDirectory<'a> = &'a dyn Fn(&Gfid) -> Result<OpenDir, Errno>;

impl Lister {
    fn new(brick: &Path, expected: PageRequest) -> Lister {
        let walker = match expected.from {
            Cursor::Object(from) => Walker::new(brick, Area::ALL, from),
            Cursor::Name(from, _) => Walker::new(brick, &[Area::Dirs, Area::Claims], from),
            Cursor::End => Walker::new(brick, &[], Walker::START),
        };
        Lister { brick: brick.to_owned(), expected, walker, directory: None }
    }

    fn page(&mut self, open: OpenDirectory<'_>) -> Result<Page, Errno> {
        let (request, mut found) = (self.expected.clone(), Vec::new());
        let end = if request.from < Cursor::NAMES { Cursor::NAMES } else { Cursor::End };
        for _ in 0..4 * LIMITS.get().page {
            match LIMITS.get().page - found.len() {
                room if room == 0 || self.expected.from == end => break,
                room if end == Cursor::End => found.extend(self.names(room, open)?),
                room => {
                    found.extend(self.walker.step(room)?.iter().map(|it| Cursor::Object(it.gfid)));
                    self.expected.from = self.walker.position().map_or(Cursor::NAMES, Cursor::Object);
                }
            }
        }
        Ok(Page { request, found, next: self.expected.from.clone() })
    }

    /// Lists some names of the current directory, or looks for the next directory.
    fn names(&mut self, max: usize, open: OpenDirectory<'_>) -> Result<Vec<Cursor>, Errno> {
        let from = &mut self.expected.from;
        if let Some((gfid, names)) = &mut self.directory {
            if let Some(some) = names.step(max)? {
                // No name contains a NUL, so this is the first place behind the last one.
                *from = Cursor::Name(*gfid, [names.position(), &[0]].concat());
                return Ok(some.into_iter().map(|name| Cursor::Name(*gfid, name)).collect());
            }
            self.directory = None;
        } else if let [found] = self.walker.step(1)?[..] {
            self.walker.warm(&[found]);
            let after = match from {
                Cursor::Name(gfid, name) if *gfid == found.gfid => name.strip_suffix(&[0]).unwrap_or_default().to_vec(),
                _ => Vec::new(),
            };
            let names = Names::new(found.gfid, open(&found.gfid)?).with_claims(&self.brick);
            self.directory = Some((found.gfid, names.sorted(after)));
            return Ok(Vec::new());
        }
        *from = self.walker.position().map_or(Cursor::End, |gfid| Cursor::Name(gfid, Vec::new())).max(from.clone());
        Ok(Vec::new())
    }
}

/// Starts to list a page, unless one is being listed for this stream.
pub fn start(
    shard: &impl Shard,
    engine: &mut SetEngine,
    (stream, peer): (Stream, BrickId),
    side: Side,
    request: PageRequest,
) {
    let Some(replica) = &mut engine.replication.replica else { return };
    let mut lister = match replica.catch_up.listers.0.insert(stream, None) {
        Some(None) => return,
        Some(Some(lister)) if lister.expected == request => lister,
        _ => Lister::new(engine.store.path(), request),
    };
    let origin = Origin::of(replica);
    shard.run_blocking(move |shard| {
        let page = lister.page(&|gfid| origin.engine(&mut *shard.lock()).ok_or(Errno::ESTALE)?.store.dir_to_list(gfid));
        let mut state = shard.lock();
        let Some(engine) = origin.engine(&mut *state) else { return };
        let page = if engine.store.is_wiped() { Err(Errno::EIO) } else { page };
        let Some(replica) = engine.replica_mut() else { return };
        replica.catch_up.listers.0.remove(&stream);
        match page {
            Ok(page) => {
                let has_ended =
                    page.next == Cursor::End || (page.next == Cursor::NAMES && page.request.from < page.next);
                replica.catch_up.listers.0.extend((!has_ended).then_some((stream, Some(lister))));
                replica.member.page_listed(replica.now_ms(), (stream, peer), side, page);
            }
            Err(error) => fail(engine, Heal { peer, stream, position: Default::default() }, side, error),
        }
        driver::drive(shard, &mut state, origin.set);
    });
}

fn fail(engine: &mut SetEngine, heal: Heal, side: Side, error: Errno) {
    let what = format!("cannot list the brick for a heal: {error}");
    if side == Side::Replica {
        return heal::refuse(engine, heal, error, what);
    }
    // The page is asked for again.
    if let Some(replica) = engine.replica_mut() {
        replica.catch_up.jobs.fail(heal.peer, &what, replica.around.now_ms());
        replica.note_heal_failure(what);
    }
    engine.disk_failed("a listing", error);
}
