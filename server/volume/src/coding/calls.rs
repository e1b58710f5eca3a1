//! What one brick of a group asks of another. It travels as postcard, so the order of variants and fields is the format.

use super::{frozen, keepers};
use crate::{PeerCall, PeerReply, State, Volume};
use brickfs_coding::FragmentKey;
use brickfs_coding::codec::Cells;
use brickfs_coding::header::Header;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid, NodeId, SetId};
use brickfs_replication::space::Growth;
use brickfs_set::coding::SharedHoldings;
use brickfs_set::replication::disks;
use brickfs_set::replication::repair::read_or_mark;
use brickfs_set::replication::shard::Shard as _;
use brickfs_set::{SetEngine, Stop};
use brickfs_store::checksums::Checksums;
use brickfs_store::files::DataFile;
use brickfs_store::fragments::{self, Listing, repair};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::Range;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_128;

/// Most files or fragments in one call.
pub const KEYS_MAX: usize = 256;
/// Most data that is read for one digest.
pub const DIGEST_BYTES_MAX: u64 = 4 << 20;

/// A question or an order to one brick.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Call {
    /// The brick and its incarnation. No other disk may answer for it.
    brick: (BrickId, u64),
    /// What it is asked.
    pub ask: Ask,
}

impl Call {
    /// The brick that has to answer.
    pub fn brick(&self) -> BrickId {
        self.brick.0
    }
}

/// Every order can be repeated, and does no harm if it comes late.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Stores cells of an unsealed fragment.
    Write(Batch),
    /// Verifies a fragment, and makes it durable and readable.
    Seal(Header),
    /// The cells of some rows.
    Read(FragmentKey, Range<u16>),
    /// A page of the fragments of a set's files.
    List(SetId, Gfid),
    /// The fragments of some files.
    ListFiles(SetId, Vec<Gfid>),
    /// Which of these fragments the brick's own files refer to.
    References(Vec<FragmentKey>),
    /// Deletes fragments.
    Delete(Vec<FragmentKey>),
    /// A digest of a range of the brick's own copy of a file.
    Digest(Gfid, Range<u64>, Basis),
    /// Which fragments the brick's images, previous contents and files that are set aside refer to.
    Keepers(keepers::Question),
    /// The header of a sealed fragment.
    Header(FragmentKey),
    /// Has the brick verify a fragment, and restore it if it is bad.
    Suspect(FragmentKey),
    /// Has a primary confirm that all fragments which it maps from now on are also stored on this brick and incarnation.
    Fence(BrickId, u64),
    /// Tells a primary that a fragment has been restored. The collector may have deleted the others just then.
    Restored,
}

/// What a digest is computed from.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Basis {
    /// The stored checksums, of up to a segment. There is no digest if some are missing, or a piece is damaged.
    Checksums,
    /// The data, of up to `DIGEST_BYTES_MAX`.
    Data,
}

/// Consecutive cells of a fragment.
#[derive(Clone, Serialize, Deserialize)]
pub struct Batch {
    pub key: FragmentKey,
    pub geometry: Geometry,
    /// The number of cells before them.
    pub first: u16,
    pub cells: Bytes,
}

impl fmt::Debug for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes from cell {} of {:?}", self.cells.len(), self.first, self.key)
    }
}

/// The answer to an `Ask`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// To an order.
    Done,
    /// To `Read`.
    Cells(Cells),
    /// To `List` and `ListFiles`.
    Listing(Listing),
    /// To `References`.
    References {
        /// Those that a map names, or whose file cannot be read.
        needed: Vec<FragmentKey>,
    },
    /// To `Digest`.
    Digest(Option<u128>),
    /// To `Keepers`.
    Keepers(keepers::Answer),
    /// To `Header`.
    Header(Header),
}

/// A brick of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Holder {
    pub set: SetId,
    /// Its place in the group, which an incoming brick shares with the one that it replaces.
    pub position: usize,
    pub is_in_sync: bool,
    pub is_primary: bool,
    /// It is not being rebuilt.
    pub is_complete: bool,
    /// It is out of sync and is being replaced, so nobody waits for its return.
    pub is_replaced: bool,
    /// The brick and its incarnation.
    pub brick: (BrickId, u64),
    node: NodeId,
}

/// The bricks that keep the fragments of a set's files, by position.
pub fn group(state: &State, geometry: Geometry, set: SetId) -> Result<Vec<Holder>, Stop> {
    let mut members = group_with_incoming(state, geometry, set)?;
    members.truncate(geometry.width().into());
    Ok(members)
}

/// The same, followed by the bricks that are about to replace some of them.
pub fn group_with_incoming(state: &State, geometry: Geometry, set: SetId) -> Result<Vec<Holder>, Stop> {
    let live = state.options.is_snapshot.then(|| frozen::live_volume(state, set)).transpose()?;
    let members = geometry.group(live.as_ref().map_or(&*state.map, |live| &live.map), set).ok_or(Stop::UNAVAILABLE)?;
    let known = live.clone().or_else(|| state.world.volume_state()).ok_or(Stop::UNAVAILABLE)?;
    let holder = |position, set: &SetMap, member: &MemberMap| Holder {
        set: set.id,
        position,
        is_in_sync: set.in_sync.contains(&member.brick),
        is_primary: set.primary == member.brick,
        // The state and the map can be of different ages.
        is_complete: !known.rebuilding.contains_key(&member.brick)
            && known
                .map
                .sets
                .get(usize::from(set.id.0))
                .and_then(|set| set.member(member.brick))
                .is_some_and(|it| it.incarnation == member.incarnation),
        is_replaced: !set.in_sync.contains(&member.brick)
            && set.incoming.as_ref().is_some_and(|it| it.replaces == member.brick),
        brick: (member.brick, member.incarnation),
        node: member.node,
    };
    let incoming = members.iter().enumerate().filter_map(|(position, (set, old))| {
        set.incoming.as_ref().filter(|it| it.replaces == old.brick).map(|it| holder(position, set, &it.member))
    });
    Ok(members.iter().enumerate().map(|(position, (set, it))| holder(position, set, it)).chain(incoming).collect())
}

fn brick(state: &mut State, set: SetId, wanted: (BrickId, u64)) -> Result<&mut SetEngine, Stop> {
    state.brick(set).filter(|engine| engine.replaceable_brick() == Some(wanted)).ok_or(Stop::UNAVAILABLE)
}

impl Holder {
    /// Whether it may give a better answer later. A brick whose disk has failed answers with errors, and leaves its set.
    pub fn may_recover_from(&self, stop: Stop) -> bool {
        !self.is_replaced && (stop.is_retry() || self.is_complete && !self.is_in_sync && stop != Errno::ENOENT)
    }

    /// Calls the brick, on this node or another.
    pub async fn ask(self, volume: &Volume, ask: Ask) -> Result<Reply, Stop> {
        if volume.lock().options.is_snapshot {
            return frozen::ask(volume, self.set, self.brick.0, ask).await;
        }
        let call = Call { brick: self.brick, ask };
        if brick(&mut volume.lock(), self.set, self.brick).is_ok() {
            return serve(volume, self.set, call).await;
        }
        match volume.world().send_to(self.node, self.set, PeerCall::Fragment(Box::new(call))).await? {
            PeerReply::Fragment(reply) => Ok(*reply),
            _ => Err(Errno::EPROTO.into()),
        }
    }

    /// Gives the brick an order.
    pub async fn order(self, volume: &Volume, ask: Ask) -> Result<(), Stop> {
        matches!(self.ask(volume, ask).await?, Reply::Done).then_some(()).ok_or(Errno::EPROTO.into())
    }

    /// Asks the brick for a listing.
    pub async fn list(self, volume: &Volume, ask: Ask) -> Result<Listing, Stop> {
        let Reply::Listing(listing) = self.ask(volume, ask).await? else { return Err(Errno::EPROTO.into()) };
        Ok(listing)
    }
}

/// Answers a call to this node's brick of a set, which need not be the primary or in sync.
pub async fn serve(volume: &Volume, set: SetId, call: Call) -> Result<Reply, Stop> {
    let work: Box<dyn FnOnce() -> Result<Reply, Errno> + Send> = {
        let state = &mut *volume.lock();
        let map = state.map.clone();
        let engine = brick(state, set, call.brick)?;
        match &call.ask {
            Ask::ListFiles(_, files) if files.len() > KEYS_MAX => return Err(Errno::EINVAL.into()),
            Ask::References(keys) | Ask::Delete(keys) if keys.len() > KEYS_MAX => return Err(Errno::EINVAL.into()),
            // The kernel reports a failed write-back only once, so a later sync of this disk proves nothing.
            Ask::Write(_) | Ask::Seal(_) | Ask::References(_) if engine.has_failed() => return Err(Stop::UNAVAILABLE),
            // Coding frees more of the file's own set than it takes, so it also has to work when that set is full.
            Ask::Write(Batch { key, cells, .. }) => check_room(engine, cells.len() as u64, key.set == set)?,
            &Ask::Suspect(key) => {
                engine.coding().holdings().with(|holdings| holdings.suspect(key));
                return Ok(Reply::Done);
            }
            Ask::Fence(..) | Ask::Restored if !engine.leads() => return Err(Stop::UNAVAILABLE),
            &Ask::Fence(brick, incarnation) => {
                let mut known = map.sets.iter().filter_map(|set| set.member(brick));
                known.find(|it| it.incarnation == incarnation).ok_or(Stop::UNAVAILABLE)?;
                // The running attempt may have begun with an older map.
                engine.interrupt_coder();
                return Ok(Reply::Done);
            }
            Ask::Restored => {
                engine.coding().expect_garbage();
                return Ok(Reply::Done);
            }
            Ask::References(keys) => return Ok(references(engine, keys)),
            _ => {}
        }
        if let Ask::Digest(gfid, range, basis) = call.ask {
            let (file, checksums) = (engine.store().open_file(&gfid)?, engine.disk().checksums().clone());
            Box::new(move || digest(&checksums, (gfid, &*file), range, basis).map(Reply::Digest))
        } else if let Ask::Keepers(question) = call.ask {
            let (path, known) = (engine.disk().path().to_owned(), keepers::without_cut(volume.world().volume_state())?);
            Box::new(move || keepers::answer(&path, &known.snapshots, question).map(Reply::Keepers))
        } else {
            let (path, holdings) = (engine.disk().path().to_owned(), engine.coding().holdings().clone());
            let geometry = engine.coding().settings().map(|settings| settings.geometry);
            Box::new(move || on_disk((&path, &holdings), geometry, call.ask))
        }
    };
    Ok(volume.blocking(work).await.map_err(|_| Stop::UNAVAILABLE)??)
}

/// Refuses a fragment that would take space from the brick's reserve, or from its second half.
pub fn check_room(engine: &SetEngine, bytes: u64, may_use_reserve: bool) -> Result<(), Errno> {
    let mut free = disks::free_space(engine, &disks::measure(engine)?);
    free.reserve_bytes /= if may_use_reserve { 2 } else { 1 };
    if free.is_short(Growth { bytes, inodes: 1 }) { Err(Errno::ENOSPC) } else { Ok(()) }
}

/// Makes a change of a fragment, and keeps the brick's count of their size. That count only serves the status.
pub fn counted<T>(
    (brick, holdings): (&Path, &SharedHoldings),
    geometry: Option<Geometry>,
    key: &FragmentKey,
    change: impl FnOnce() -> T,
) -> T {
    let size = || geometry.and_then(|geometry| repair::cell_bytes(brick, key, geometry).ok()?).unwrap_or(0);
    let (before, result, after) = (size(), change(), size());
    holdings.with(|holdings| holdings.resize(key, before, after));
    result
}

fn digest(
    checksums: &Checksums,
    (gfid, file): (Gfid, &dyn DataFile),
    range: Range<u64>,
    basis: Basis,
) -> Result<Option<u128>, Errno> {
    let length = range.end.saturating_sub(range.start);
    match basis {
        Basis::Checksums => Ok(checksums.digest_of_range(&gfid, range)),
        Basis::Data if length > DIGEST_BYTES_MAX => Err(Errno::EINVAL),
        Basis::Data => {
            read_or_mark(checksums, file, gfid, (range.start, length as usize)).map(|data| Some(xxh3_128(&data)))
        }
    }
}

/// Whether a brick's own copy of a file needs a fragment. In doubt it does.
pub fn is_needed(engine: &mut SetEngine, key: &FragmentKey) -> bool {
    key.set != engine.id()
        || match engine.store().row_map(&key.gfid) {
            Ok(map) => map.and_then(|map| map.segment(key.segment)).is_some_and(|segment| segment.id == key.id),
            Err(error) => error != Errno::ESTALE,
        }
        // A stand-in has none of the attributes of the file that could not be read.
        || engine.store().meta(&key.gfid).is_ok_and(|meta| meta.is_stand_in())
}

fn references(engine: &mut SetEngine, keys: &[FragmentKey]) -> Reply {
    let needed = keys.iter().filter(|key| is_needed(engine, key)).copied().collect();
    Reply::References { needed }
}

fn on_disk(own: (&Path, &SharedHoldings), known: Option<Geometry>, ask: Ask) -> Result<Reply, Errno> {
    let brick = own.0;
    match ask {
        Ask::Write(Batch { key, geometry, first, cells }) => {
            fragments::write(brick, &key, geometry, first.into(), &cells)?
        }
        Ask::Seal(header) => counted(own, known, &header.key, || fragments::seal(brick, &header))?,
        Ask::Delete(keys) => {
            keys.iter().try_for_each(|key| counted(own, known, key, || fragments::delete(brick, key)))?
        }
        Ask::Header(key) => return repair::header(brick, &key).map(Reply::Header),
        Ask::Read(key, rows) => return fragments::read(brick, &key, rows).map(Reply::Cells),
        Ask::List(set, from) => return fragments::list(brick, set, from).map(Reply::Listing),
        Ask::ListFiles(set, files) => {
            let keys = files.into_iter().map(|gfid| fragments::list_file(brick, set, gfid));
            return Ok(Reply::Listing(Listing { keys: keys.collect::<Result<Vec<_>, _>>()?.concat(), next: None }));
        }
        Ask::References(_) | Ask::Digest(..) | Ask::Keepers(_) => return Err(Errno::EPROTO),
        Ask::Suspect(_) | Ask::Fence(..) | Ask::Restored => return Err(Errno::EPROTO),
    }
    Ok(Reply::Done)
}
