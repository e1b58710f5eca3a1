//! Verifies one of a brick's own fragments, and restores it from the other bricks if it is missing or damaged.

use super::Site;
use crate::coding::calls::{self, Ask, Holder, KEYS_MAX, Reply};
use crate::coding::gather::{gather_noting, report};
use crate::coding::keepers;
use brickfs_coding::FragmentKey;
use brickfs_coding::codec::encode;
use brickfs_coding::header::Header;
use brickfs_coding::map::bytes_of;
use brickfs_common::errno::Errno;
use brickfs_set::Stop;
use brickfs_set::coding::Flaw;
use brickfs_set::replication::shard::Shard as _;
use brickfs_set::scrub::is_transient;
use brickfs_store::fragments::repair::{self, OTHER_CODE};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use std::collections::BTreeSet;
use std::ops::Range;

/// The file data that is fetched in one step, and the number of steps in flight.
const STEP_BYTES: u64 = 4 << 20;
const STEPS_AT_ONCE: usize = 3;

/// The state of a fragment after `check`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Checked {
    /// It has so many bytes of good cells.
    Good(u64),
    /// The same after it has been restored.
    Restored { bytes: u64, was_missing: bool },
    /// It is bad, but nothing needs it.
    Unneeded,
    /// It is bad, and the other bricks cannot supply it.
    Bad(Flaw),
    /// It is bad, and the brick cannot store a good one.
    Refused(Errno),
}

fn flaw_of(stop: Stop) -> Checked {
    Checked::Bad(if stop.is_retry() { Flaw::Deferred } else { Flaw::Lost })
}

/// Verifies a fragment, and restores it if necessary.
pub async fn check(site: &Site, key: FragmentKey) -> Result<Checked, Stop> {
    let mut checked = Checked::Unneeded;
    // A fragment that is still being coded, or is being collected, cannot be restored either. So it is bad only if something has
    // referred to it both before and after an attempt.
    for _ in 0..2 {
        let (own, others) = site.roster()?;
        let (geometry, index) = (site.geometry, key.id.index_at(site.geometry, own.position));
        let error = match site.on_disk(move |brick| repair::verify(brick, &key, geometry, index)).await {
            Ok(bytes) => return Ok(Checked::Good(bytes)),
            Err(Stop::Failed(OTHER_CODE)) => return Ok(Checked::Refused(OTHER_CODE)),
            Err(Stop::Failed(error)) if !is_transient(error) => error,
            Err(stop) => return Err(stop),
        };
        checked = match restore(site, (own, &others), key, index).await {
            Ok((bytes, false)) => return Ok(Checked::Good(bytes)),
            Ok((bytes, true)) => return Ok(Checked::Restored { bytes, was_missing: error == Errno::ENOENT }),
            Err(failure) => failure,
        };
        if !users(site, &[key]).await?.need(&key, checked == Checked::Bad(Flaw::Lost)) {
            return Ok(Checked::Unneeded);
        }
    }
    Ok(checked)
}

/// What refers to some fragments.
#[derive(Default)]
pub struct Users {
    /// The fragments of files, of images and of previous contents.
    served: BTreeSet<FragmentKey>,
    /// Those of files that a heal or a reset has set aside.
    aside: BTreeSet<FragmentKey>,
}

impl Users {
    /// Whether a bad fragment is a flaw of the volume. A stale brick sets files aside that were deleted and collected long ago,
    /// so the loss of their fragments is none.
    pub fn need(&self, key: &FragmentKey, is_lost: bool) -> bool {
        self.served.contains(key) || !is_lost && self.aside.contains(key)
    }
}

/// Finds what refers to some sorted fragments.
pub async fn users(site: &Site, keys: &[FragmentKey]) -> Result<Users, Stop> {
    let mut users = Users::default();
    for keys in keys.chunk_by(|one, next| one.set == next.set).flat_map(|keys| keys.chunks(KEYS_MAX)) {
        // A key of another group has nothing to do with this brick.
        let Some(primary) = site.primary_of(keys[0].set)? else { continue };
        let Reply::References { needed } = primary.ask(&site.volume, Ask::References(keys.to_vec())).await? else {
            return Err(Errno::EPROTO.into());
        };
        let mut others = Vec::from_iter(keys.iter().copied().filter(|key| !needed.contains(key)));
        users.served.extend(needed);
        let group = calls::group(&site.volume.lock(), site.geometry, site.set)?;
        for replica in group.into_iter().filter(|holder| holder.set == keys[0].set && holder.is_in_sync) {
            users.served.extend(keepers::take_kept(&site.volume, replica, &mut others, &mut users.aside).await?);
        }
    }
    Ok(users)
}

/// Returns the size of the cells, and whether they were still needed.
async fn restore(
    site: &Site,
    (own, others): (Holder, &[Holder]),
    key: FragmentKey,
    index: u8,
) -> Result<(u64, bool), Checked> {
    let header = Header { index, ..fetch_header(site, others, key).await.map_err(flaw_of)? };
    let (geometry, bytes) = (header.geometry, (header.rows.len() * header.geometry.cell_bytes()) as u64);
    if geometry != site.geometry {
        return Err(Checked::Refused(OTHER_CODE));
    }
    let has_room = site.volume.lock().brick(site.set).map(|engine| calls::check_room(engine, bytes, true));
    has_room.ok_or(Checked::Bad(Flaw::Deferred))?.map_err(Checked::Refused)?;
    let twin = others.iter().find(|other| other.position == own.position && other.is_in_sync);
    let runs = header.rows.runs((STEP_BYTES / geometry.row_bytes()).clamp(1, 16) as u16);
    let fetches = Vec::from_iter(runs.into_iter().map(|rows| fetch_cells(site, twin, &header, rows)));
    let parts: Vec<Bytes> = stream::iter(fetches).buffered(STEPS_AT_ONCE).try_collect().await.map_err(flaw_of)?;
    let holdings = site.holdings.clone();
    let stored = site.on_disk(move |brick| {
        calls::counted((brick, &holdings), Some(geometry), &key, || repair::restore(brick, &header, &parts.concat()))
    });
    let is_new = stored
        .await
        .map_err(|stop| if let Stop::Failed(error) = stop { Checked::Refused(error) } else { flaw_of(stop) })?;
    if let Ok(Some(primary)) = site.primary_of(key.set) {
        // The daily sweep finds what this does not announce.
        primary.order(&site.volume, Ask::Restored).await.ok();
    }
    Ok((bytes, is_new))
}

/// The header of any other brick's fragment.
async fn fetch_header(site: &Site, others: &[Holder], key: FragmentKey) -> Result<Header, Stop> {
    let (mut others, mut failure) = (others.to_vec(), Stop::from(Errno::ENOENT));
    others.sort_by_key(|holder| (!holder.is_in_sync, !holder.is_complete));
    for holder in others {
        match holder.ask(&site.volume, Ask::Header(key)).await {
            Ok(Reply::Header(header)) if header.key == key && header.encode().is_ok() => return Ok(header),
            Err(stop) if holder.may_recover_from(stop) => failure = Stop::UNAVAILABLE,
            Ok(_) | Err(_) => {}
        }
    }
    Err(failure)
}

/// The brick's cells of some rows. The `twin`, which it is about to replace, has the same ones, and that saves the decoding.
async fn fetch_cells(site: &Site, twin: Option<&Holder>, header: &Header, rows: Range<u16>) -> Result<Bytes, Stop> {
    let (geometry, key, index) = (header.geometry, header.key, usize::from(header.index));
    if let Some(twin) = twin
        && let Ok(Reply::Cells(cells)) = twin.ask(&site.volume, Ask::Read(key, rows.clone())).await
        && cells.data.len() == rows.len() * geometry.cell_bytes()
        && cells
            .data
            .chunks(geometry.cell_bytes())
            .zip(header.rows.rank(rows.start)..)
            .all(|(cell, rank)| header.matches(rank, cell))
    {
        return Ok(cells.data);
    }
    let mut bad = Vec::new();
    let data = gather_noting(&site.volume, geometry, key, bytes_of(geometry, key.segment, rows), &mut bad).await?;
    // After a failure the others would fail too, and the bricks would keep asking each other.
    bad.retain(|holder| holder.brick != site.brick);
    report(&site.volume, key, bad);
    let encoded = site.volume.blocking(move || encode(geometry, &data).cells.swap_remove(index));
    encoded.await.map_err(|_| Stop::UNAVAILABLE)
}
