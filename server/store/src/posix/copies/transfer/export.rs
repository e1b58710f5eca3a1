//! Reads an image for a transfer. A query says where to go on, so the state kept here only saves listing again.

use super::super::data::Extent;
use super::super::{PIECE_MAX_BYTES, PosixStore, damage, lacks_object, object_in, read_key};
use super::sharing::{self, Sharing};
use super::{Batch, CELL_BYTES, Cursor, Item, Position, Query, digest_of};
use crate::checksums::{DAMAGED, PIECE_BYTES, objects};
use crate::files::DataFile as _;
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::heal::HealStore as _;
use crate::images::reservations;
use crate::limit::Limit;
use crate::walker::{Area, Found, Names, SortedNames, Walker};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_replication::key::{Key, TO_END};
use bytes::Bytes;
use rustix::fs::OFlags;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// A batch ends after this many steps or items, at this weight, or after this time.
const STEPS_MAX: Limit<usize> = Limit { real: 512, small: 8 };
const WEIGHT_MAX: usize = 1 << 20;
const TIME_MAX: Duration = Duration::from_millis(500);
/// A byte that is sent weighs as much as this many that are hashed, and as the square of it that are unchanged.
const WEIGHT_RATIO: usize = 16;
/// The longest `Item::Unchanged`.
const UNCHANGED_BYTES_MAX: u64 = 16 << 20;

/// An open image.
pub struct Exporter {
    store: PosixStore,
    position: Position,
    ahead: Ahead,
}

/// What has been listed beyond the position.
#[derive(Default)]
struct Ahead {
    walker: Option<Walker>,
    found: VecDeque<Found>,
    listing: Option<SortedNames>,
    names: VecDeque<Vec<u8>>,
}

/// The batch that is being filled.
#[derive(Default)]
struct Draft {
    items: Vec<Item>,
    weight: usize,
    accepts_damage: bool,
    /// The `.brickfs` of the base.
    base: Option<File>,
    /// Of the file at the position.
    sharing: Sharing,
}

impl Draft {
    fn add(&mut self, item: Item) {
        self.weight += match &item {
            Item::State(_, bytes) | Item::Closing(_, bytes) | Item::Data(_, _, bytes) | Item::Reservations(bytes) => {
                bytes.len()
            }
            Item::Digests(_, range, _) => (range.end - range.start) as usize / WEIGHT_RATIO,
            Item::Unchanged(_, range, _) => (range.end - range.start) as usize / WEIGHT_RATIO.pow(2),
            Item::Damaged(_, pieces) => pieces.len() * PIECE_BYTES as usize,
            Item::DamagedName(..) | Item::Reserved(..) => 0,
        };
        self.items.push(item);
    }
}

fn is_damage(error: Errno) -> bool {
    error == DAMAGED || error.is_of_disk()
}

impl Exporter {
    /// `store` is a sealed image.
    pub fn new(store: PosixStore) -> Exporter {
        Exporter { store, position: Position::Start, ahead: Ahead::default() }
    }

    /// Whether the last answer has reached the end of the image.
    pub fn is_at_end(&self) -> bool {
        self.position == Position::End
    }

    /// Answers a query. It waits for the disk.
    pub fn answer(&mut self, query: Query) -> Result<Batch, Errno> {
        let Query { cursor: Cursor { mut wanted, position }, base, accepts_damage } = query;
        if position != self.position {
            (self.position, self.ahead) = (position, Ahead::default());
        }
        let base = base.and_then(|it| File::open(self.store.path.with_file_name(it.to_string()).join(DOT_DIR)).ok());
        let mut draft = Draft { accepts_damage, base, ..Draft::default() };
        let (sends_data, start, begun) = (!wanted.is_empty(), self.position.clone(), Instant::now());
        let mut has_advanced = false;
        for _ in 0..STEPS_MAX.get() {
            let done = if sends_data { self.send(&mut wanted, &mut draft) } else { self.describe(&mut draft) };
            match done {
                Ok(()) => has_advanced = sends_data || self.position != start,
                Err(_) if has_advanced => break,
                Err(error) => return Err(if is_damage(error) { Errno::EIO } else { error }),
            }
            draft.accepts_damage &= !has_advanced;
            let is_complete = if sends_data { wanted.is_empty() } else { self.position == Position::End };
            if is_complete
                || draft.items.len() >= STEPS_MAX.get()
                || draft.weight >= WEIGHT_MAX
                || begun.elapsed() > TIME_MAX
            {
                break;
            }
        }
        Ok(Batch { items: draft.items, next: Cursor { wanted, position: self.position.clone() } })
    }

    /// Adds the start of the first wanted range.
    fn send(&mut self, wanted: &mut VecDeque<(Gfid, Range<u64>)>, draft: &mut Draft) -> Result<(), Errno> {
        let Some((gfid, range)) = wanted.front_mut() else { return Ok(()) };
        let (extents, end) = self.read(gfid, range.clone(), draft)?;
        extents.into_iter().for_each(|it| draft.add(Item::Data(*gfid, it.offset, it.bytes.into())));
        range.start = end;
        if end >= range.end {
            wanted.pop_front();
        }
        Ok(())
    }

    /// Takes one step from the position, which stays where it is after an error.
    fn describe(&mut self, draft: &mut Draft) -> Result<(), Errno> {
        match self.position.clone() {
            Position::Start => {
                let path = self.store.path.join(reservations::FILE);
                if fs::exists(&path)? {
                    draft.add(Item::Reservations(fs::read(path)?.into()));
                }
                self.position = Position::Objects(None);
            }
            Position::Objects(after) => match self.ahead.found.front().copied() {
                Some(found) => self.describe_object(found, draft)?,
                None => self.list_objects(Area::ALL, after, Position::Directories(None))?,
            },
            Position::Data(gfid, TO_END) => {
                match self.state_of(gfid)? {
                    state if object_in(&state).is_some() => draft.add(Item::Closing(gfid, state)),
                    _ => return Err(Errno::ESTALE),
                }
                (self.position, draft.sharing) = (Position::Objects(Some(gfid)), Sharing::default());
            }
            Position::Data(gfid, at) => self.position = Position::Data(gfid, self.describe_data(gfid, at, draft)?),
            Position::Directories(after) => match self.ahead.found.pop_front() {
                Some(found) => self.position = Position::Names(found.gfid, Vec::new()),
                None => self.list_objects(&[Area::Dirs, Area::Claims], after, Position::End)?,
            },
            Position::Names(parent, after) => match self.ahead.names.front().cloned() {
                Some(name) => self.describe_name(parent, name, draft)?,
                None => self.list_names(parent, after, draft)?,
            },
            Position::End => {}
        }
        Ok(())
    }

    fn state_of(&mut self, gfid: Gfid) -> Result<Bytes, Errno> {
        Ok(read_key(&mut self.store, &Key::Object { gfid }, 0)?.1)
    }

    /// Lists further objects, or goes on to `next` if there are none.
    fn list_objects(&mut self, areas: &'static [Area], after: Option<Gfid>, next: Position) -> Result<(), Errno> {
        let start = || Walker::new(&self.store.path, areas, after.unwrap_or(Walker::START));
        let walker = self.ahead.walker.get_or_insert_with(start);
        match walker.position() {
            Some(_) => {
                self.ahead.found.extend(walker.step(STEPS_MAX.get())?.into_iter().filter(|it| Some(it.gfid) > after))
            }
            None => (self.position, self.ahead) = (next, Ahead::default()),
        }
        Ok(())
    }

    fn describe_object(&mut self, Found { gfid, area }: Found, draft: &mut Draft) -> Result<(), Errno> {
        self.position = match self.state_of(gfid) {
            // Its names will give EIO. Nothing would show the lack of a directory's copy or of a stripe part.
            Err(error) if is_damage(error) && draft.accepts_damage && area == Area::Files => {
                Position::Objects(Some(gfid))
            }
            Err(error) => return Err(error),
            Ok(state) => {
                let is_file = matches!(object_in(&state), Some((_, Kind::File)));
                draft.add(Item::State(Key::Object { gfid }, state));
                if is_file { Position::Data(gfid, 0) } else { Position::Objects(Some(gfid)) }
            }
        };
        self.ahead.found.pop_front();
        Ok(())
    }

    fn list_names(&mut self, parent: Gfid, after: Vec<u8>, draft: &mut Draft) -> Result<(), Errno> {
        let mut listing = match self.ahead.listing.take() {
            Some(listing) => listing,
            None => Names::new(parent, self.store.dir_to_list(&parent)?).with_claims(&self.store.path).sorted(after),
        };
        match listing.step(STEPS_MAX.get())? {
            Some(names) => (self.ahead.names, self.ahead.listing) = (names.into(), Some(listing)),
            None => {
                draft.add(Item::Closing(parent, self.state_of(parent)?));
                self.position = Position::Directories(Some(parent));
            }
        }
        Ok(())
    }

    fn describe_name(&mut self, parent: Gfid, name: Vec<u8>, draft: &mut Draft) -> Result<(), Errno> {
        let read = read_key(&mut self.store, &Key::Entry { parent, name: name.clone() }, 0);
        let object = read.as_ref().ok().and_then(|(_, state)| object_in(state));
        let has_lost_handle = object.is_some_and(|(gfid, _)| lacks_object(&mut self.store, &gfid));
        match if has_lost_handle { Err(DAMAGED) } else { read } {
            Ok((key, state)) => draft.add(Item::State(key, state)),
            Err(error) if is_damage(error) && draft.accepts_damage => {
                draft.add(Item::DamagedName(parent, name.clone()))
            }
            Err(error) => return Err(error),
        }
        self.ahead.names.pop_front();
        self.position = Position::Names(parent, name);
        Ok(())
    }

    /// Returns the offset at which to go on.
    fn describe_data(&mut self, gfid: Gfid, at: u64, draft: &mut Draft) -> Result<u64, Errno> {
        if at >= draft.sharing.end {
            let found = draft.base.as_ref().and_then(|base| self.find_shared(base, &gfid, at));
            draft.sharing = found.unwrap_or(Sharing { end: TO_END, ..Sharing::default() });
        }
        draft.sharing.ranges.retain(|range| range.end > at);
        let shared = draft.sharing.ranges.front().cloned().unwrap_or(draft.sharing.end..draft.sharing.end);
        if shared.start <= at {
            let end = shared.end.min(at + UNCHANGED_BYTES_MAX);
            draft.add(Item::Unchanged(gfid, at..end, self.store.checksums.digest_of_range(&gfid, at..end)));
            return Ok(end);
        }
        let (extents, end) = self.read(&gfid, at..shared.start, draft)?;
        for Extent { offset, bytes } in extents {
            let digests = bytes.chunks(CELL_BYTES.get()).map(digest_of).collect();
            draft.add(Item::Digests(gfid, offset..offset + bytes.len() as u64, digests));
        }
        Ok(end)
    }

    fn find_shared(&mut self, base: &File, gfid: &Gfid, at: u64) -> Option<Sharing> {
        let (own, other) = (self.store.file(gfid).ok()?, objects::open(base, gfid, OFlags::RDONLY).ok()??);
        let (size, other_size) = (self.store.checksums.size_of(gfid, own.size().ok()?), other.size().ok()?);
        let end = if size == other_size { size } else { size.min(other_size) / PIECE_BYTES * PIECE_BYTES };
        let mut sharing = sharing::examine([&own, &other], at..end)?;
        // Checksums cover whole pieces, which can be larger than blocks.
        let is_border = |offset: u64| offset == end || offset.is_multiple_of(PIECE_BYTES);
        sharing.ranges.retain(|range| is_border(range.start) && is_border(range.end));
        Some(sharing)
    }

    /// Reads the start of a range up to the first damage. Returns the verified data, and the offset at which to go on.
    fn read(&mut self, gfid: &Gfid, range: Range<u64>, draft: &mut Draft) -> Result<(Vec<Extent>, u64), Errno> {
        let Range { start, mut end } = range;
        let first = start - start % PIECE_BYTES;
        let damaged: Vec<u64> = loop {
            match damage::read_piece(&mut self.store, gfid, (start, end), PIECE_MAX_BYTES) {
                Ok((_, None, _)) => return Err(Errno::ESTALE),
                Ok((reserved, Some(state), damage)) if damage.is_empty() => {
                    reserved.ranges.into_iter().for_each(|range| draft.add(Item::Reserved(*gfid, range)));
                    return Ok((state.extents, reserved.end));
                }
                Ok((.., damage)) if damage[0].offset > start => end = damage[0].offset,
                Ok((.., damage)) => {
                    let offsets = damage.iter().zip((first..).step_by(PIECE_BYTES as usize));
                    break offsets.map_while(|(piece, offset)| (piece.offset == offset).then_some(offset)).collect();
                }
                Err(error) if !is_damage(error) => return Err(error),
                // Without a ledger, only shorter reads can find the bad block.
                Err(_) if end > first + PIECE_BYTES => {
                    let data =
                        objects::next_data(&*self.store.file(gfid)?, first / PIECE_BYTES).unwrap_or(0) * PIECE_BYTES;
                    let half = ((end - first).min(PIECE_MAX_BYTES as u64) / 2).next_multiple_of(PIECE_BYTES);
                    end = if first < data && data < end { data } else { first + half };
                }
                Err(_) => break vec![first],
            }
        };
        let (file, checksums) = (self.store.file(gfid)?, &self.store.checksums);
        let is_accepted = draft.accepts_damage && first < checksums.size_of(gfid, file.size()?);
        let last = damaged.last().copied().filter(|_| is_accepted).ok_or(DAMAGED)?;
        let piece = |at| (at, checksums.known_sum(gfid, at), file.read(at, PIECE_BYTES as usize).unwrap_or_default());
        draft.add(Item::Damaged(*gfid, damaged.into_iter().map(piece).collect()));
        Ok((Vec::new(), last + PIECE_BYTES))
    }
}
