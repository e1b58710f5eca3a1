//! Lists a brick page by page for a full heal (`brickfs_replication::full_heal`), without the shard's lock.

use super::super::heal::{self, Heal};
use super::super::shard::Shard;
use super::super::{driver, unreadable};
use super::{LIMITS, Origin};
use crate::SetEngine;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_replication::full_heal::{Cursor, Page, PageRequest, Side};
use brickfs_replication::message::Stream;
use brickfs_store::unreadable::Gap;
use brickfs_store::walker::{Area, Found, Names, SortedNames, Walker, check_dir_handles, find_detours};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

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
    has_detours: bool,
}

/// A lister's access to its brick under the shard's lock.
struct Site<'a, S> {
    shard: &'a S,
    origin: Origin,
    heal: Heal,
    side: Side,
}

impl<S: Shard> Site<'_, S> {
    fn with<R>(&self, work: impl FnOnce(&mut SetEngine) -> Result<R, Errno>) -> Result<R, Errno> {
        work(self.origin.engine(&mut *self.shard.lock()).ok_or(Errno::ESTALE)?)
    }

    /// Whether the primary can look for the claims in a directory. If not, that is a gap, and the directory stays usable.
    fn reaches_claims(&self, dir: &Gfid) -> Result<bool, Errno> {
        self.with(|engine| {
            let Err(error) = engine.store.has_claims(dir) else { return Ok(true) };
            unreadable::may_skip(engine, self.heal, error)?;
            engine.store.note_gap(Gap::Claims).map(|()| false)
        })
    }

    /// Succeeds if the listing may leave out the names that gave this error. On the replica they stay unreadable.
    fn skip_names(&self, dir: Gfid, error: Errno) -> Result<(), Errno> {
        self.with(|engine| match self.side {
            Side::Primary => unreadable::skip_names(engine, self.heal, dir, error),
            Side::Replica => unreadable::is_local_damage(engine, error).then_some(()).ok_or(error),
        })
    }
}

impl Lister {
    fn new(brick: &Path, expected: PageRequest) -> Lister {
        let walker = match expected.from {
            Cursor::Object(from) => Walker::new(brick, Area::ALL, from),
            Cursor::Name(from, _) => Walker::new(brick, &[Area::Dirs, Area::Claims], from),
            Cursor::End => Walker::new(brick, &[], Walker::START),
        };
        Lister { brick: brick.to_owned(), expected, walker, directory: None, has_detours: false }
    }

    /// The next objects. If the primary meets a damaged handle, it searches its brick for the names of all such objects.
    fn objects(&mut self, max: usize, site: &Site<'_, impl Shard>) -> Result<Vec<Found>, Errno> {
        let found = self.walker.step(max);
        if self.has_detours || site.side == Side::Replica {
            return found;
        }
        let mut dirs = found.iter().flatten().filter(|it| it.area == Area::Dirs);
        let error = dirs.find_map(|dir| check_dir_handles(&self.brick, dir.gfid).err());
        let Some(error) = error.or(found.as_ref().err().copied()) else { return found };
        site.with(|engine| unreadable::may_skip(engine, site.heal, error))?;
        let goes_on = || site.with(|engine| heal::stream_of(engine, site.heal).map(drop).ok_or(unreadable::LATER));
        let detours = Arc::new(find_detours(&self.brick, goes_on)?);
        self.walker.skip_damage(detours.clone());
        site.with(|engine| {
            engine.store.set_detours(detours);
            Ok(())
        })?;
        self.has_detours = true;
        found.or_else(|_| self.walker.step(max))
    }

    fn page(&mut self, site: &Site<'_, impl Shard>) -> Result<Page, Errno> {
        let (request, mut found) = (self.expected.clone(), Vec::new());
        let end = if request.from < Cursor::NAMES { Cursor::NAMES } else { Cursor::End };
        for _ in 0..4 * LIMITS.get().page {
            match LIMITS.get().page - found.len() {
                room if room == 0 || self.expected.from == end => break,
                room if end == Cursor::End => found.extend(self.names(room, site)?),
                room => {
                    found.extend(self.objects(room, site)?.iter().map(|it| Cursor::Object(it.gfid)));
                    self.expected.from = self.walker.position().map_or(Cursor::NAMES, Cursor::Object);
                }
            }
        }
        for gap in self.walker.take_gaps() {
            site.with(|engine| engine.store.note_gap(gap))?;
        }
        Ok(Page { request, found, next: self.expected.from.clone() })
    }

    /// Lists some names of the current directory, or looks for the next directory.
    fn names(&mut self, max: usize, site: &Site<'_, impl Shard>) -> Result<Vec<Cursor>, Errno> {
        let next = if self.directory.is_none() { self.objects(1, site)? } else { Vec::new() };
        let from = &mut self.expected.from;
        if let Some((gfid, names)) = &mut self.directory {
            let step = names.step(max).or_else(|error| {
                site.skip_names(*gfid, error)?;
                names.skip_damage();
                names.step(max)
            });
            if let Some(some) = step? {
                // No name contains a NUL, so this is the first place behind the last one.
                *from = Cursor::Name(*gfid, [names.position(), &[0]].concat());
                return Ok(some.into_iter().map(|name| Cursor::Name(*gfid, name)).collect());
            }
            self.directory = None;
        } else if let [found] = next[..] {
            self.walker.warm(&[found]);
            let after = match from {
                Cursor::Name(gfid, name) if *gfid == found.gfid => name.strip_suffix(&[0]).unwrap_or_default().to_vec(),
                _ => Vec::new(),
            };
            let open = || site.with(|engine| engine.store.dir_to_list(&found.gfid));
            let dir = open().or_else(|error| site.skip_names(found.gfid, error).map(|()| open().ok().flatten()))?;
            let mut names = Names::new(found.gfid, dir);
            if !self.has_detours || site.reaches_claims(&found.gfid)? {
                names = names.with_claims(&self.brick);
            }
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
        let heal = Heal { peer, stream, position: Default::default() };
        let page = lister.page(&Site { shard, origin, heal, side });
        let mut state = shard.lock();
        let Some(engine) = origin.engine(&mut *state) else { return };
        let page = if engine.store.is_wiped() { Err(Errno::EIO) } else { page };
        // A walk that skips damage would take a disk that has died for empty.
        let page = if lister.has_detours { engine.store.check_disk().and(page) } else { page };
        if side == Side::Primary && lister.expected.from == Cursor::End {
            unreadable::pass_on_gaps(engine, heal);
        }
        let Some(replica) = engine.replica_mut() else { return };
        replica.catch_up.listers.0.remove(&stream);
        match page {
            Ok(page) => {
                let has_ended =
                    page.next == Cursor::End || (page.next == Cursor::NAMES && page.request.from < page.next);
                replica.catch_up.listers.0.extend((!has_ended).then_some((stream, Some(lister))));
                replica.member.page_listed(replica.now_ms(), (stream, peer), side, page);
            }
            Err(unreadable::LATER) => {}
            Err(error) => fail(engine, heal, side, error),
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
