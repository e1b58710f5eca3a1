//! Answers `heal check`, which looks for missing parts and for parts without a file, and `volume locate`. Both can be
//! asked on any node, and change nothing.

use super::pieces::{self, Found};
use crate::Volume;
use crate::namespace::lookup;
use crate::namespace::lookup::Seen;
use crate::rebalance::calls::Cursor;
use crate::rebalance::parts;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use brickfs_common::stripes::{Location, Marker, Piece, PieceLocation, Stripes, is_partial, piece_of};
use brickfs_common::versions::CLUSTER_VERSION_0_4;
use brickfs_set::Stop;
use brickfs_store::posix::handle_path;
use brickfs_store::posix::parts::part_path;
use futures::future::try_join_all;
use std::time::Duration;
use tokio::time::Instant;

/// Most faults that a check lists.
const FAULTS_MAX: usize = 1000;
/// The words by which a line of the check reports a part that only wastes space.
pub const WITHOUT_FILE: &str = "belongs to no file";
/// A file that has been resizing for longer than this is reported, in seconds.
const RESIZE_WITHIN_S: u64 = 30;
/// Files or parts that are checked at once.
const AT_ONCE: usize = 32;
/// How long a page is repeated while a set changes its primary, and the pause between the attempts.
const FAILOVER_WITHIN: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Where the check of a set goes on.
#[derive(Clone, Copy)]
enum Page {
    Files(Cursor),
    PartsAfter(Option<Gfid>),
}

/// One line for each fault in the striped files of a volume.
pub async fn check(volume: &Volume) -> Vec<String> {
    let Some(stripes) = volume.stripes() else { return Vec::new() };
    let sets: Vec<SetId> = volume.lock().map.sets_in_use().collect();
    let mut faults = Vec::new();
    for set in sets {
        if let Err(error) = check_set(volume, stripes, set, &mut faults).await {
            faults.push(format!(
                "the striped files of set {set} were not all checked, because a set did not answer: {error}"
            ));
        }
    }
    if faults.len() > FAULTS_MAX {
        faults.truncate(FAULTS_MAX);
        faults.push(format!("the check of striped files stopped after {FAULTS_MAX} faults"));
    }
    faults
}

async fn check_set(volume: &Volume, stripes: Stripes, set: SetId, faults: &mut Vec<String>) -> Result<(), Stop> {
    let (mut next, mut failing_since) = (Some(Page::Files(parts::FIRST_FILE)), None::<Instant>);
    while let Some(page) = next.filter(|_| faults.len() <= FAULTS_MAX) {
        let known = faults.len();
        match check_page(volume, stripes, (set, page), faults).await {
            Ok(following) => (next, failing_since) = (following, None),
            Err(error) => {
                if !error.is_retry() || failing_since.get_or_insert_with(Instant::now).elapsed() >= FAILOVER_WITHIN {
                    return Err(error);
                }
                faults.truncate(known);
                volume.world().rest(RETRY_PAUSE).await;
            }
        }
    }
    Ok(())
}

/// Returns the next page.
async fn check_page(
    volume: &Volume,
    stripes: Stripes,
    (set, page): (SetId, Page),
    faults: &mut Vec<String>,
) -> Result<Option<Page>, Stop> {
    match page {
        Page::Files(from) => {
            let (files, next) = parts::ask_files(volume, set, from).await?;
            for some in files.chunks(AT_ONCE) {
                let check = some.iter().map(|(gfid, path)| check_file(volume, stripes, (*gfid, set), path));
                faults.extend(try_join_all(check).await?.into_iter().flatten());
            }
            Ok(Some(next.map_or(Page::PartsAfter(None), Page::Files)))
        }
        Page::PartsAfter(after) => {
            let found = parts::ask_parts(volume, set, after).await?;
            for some in found.chunks(AT_ONCE) {
                let check =
                    some.iter().map(|(gfid, _)| check_part(volume, stripes, ObjectRef { gfid: *gfid, home: set }));
                faults.extend(try_join_all(check).await?.into_iter().flatten());
            }
            Ok(found.last().map(|(last, _)| Page::PartsAfter(Some(*last))))
        }
    }
}

async fn check_file(
    volume: &Volume,
    stripes: Stripes,
    (gfid, home): (Gfid, SetId),
    path: &str,
) -> Result<Vec<String>, Stop> {
    let file = ObjectRef { gfid, home };
    let Some(head) = pieces::find(volume, file).await? else { return Ok(Vec::new()) };
    if head.record.intent.is_some() {
        // It may not have its parts yet.
        let is_stuck = volume.world().now().sec.abs_diff(head.attr.ctime.sec) > RESIZE_WITHIN_S;
        let line =
            format!("{path}: it cannot be used until all its sets take changes again: see 'brickctl volume status'");
        return Ok(is_stuck.then_some(line).into_iter().collect());
    }
    let found = pieces::find_parts(volume, stripes, file).await?;
    let missing: Vec<Piece> = stripes.parts().zip(found).filter(|(_, it)| it.is_none()).map(|(part, _)| part).collect();
    // It may have been deleted since it was listed.
    if missing.is_empty() || pieces::find(volume, file).await?.is_none_or(|head| head.attr.nlink == 0) {
        return Ok(Vec::new());
    }
    let line = |part: Piece| {
        let is_missing = missing_from(stripes.piece(file, part).home);
        format!("{path}: part {part} {is_missing} and its blocks give EIO: restore the file from a backup")
    };
    Ok(missing.into_iter().map(line).collect())
}

/// The words by which a line of the check reports a part that this set has lost.
pub fn missing_from(set: SetId) -> String {
    format!("is missing from set {set},")
}

async fn check_part(volume: &Volume, stripes: Stripes, part: ObjectRef) -> Result<Option<String>, Stop> {
    if pieces::find(volume, stripes.file_of(part)).await?.is_some() {
        return Ok(None);
    }
    let line = |found: Found| {
        let (gfid, set, bytes) = (part.gfid, part.home, found.attr.blocks.saturating_mul(512));
        format!("part {gfid} on set {set} {WITHOUT_FILE} and takes {bytes} bytes: a rebalance frees it")
    };
    // Its file may have been deleted since it was listed.
    Ok(pieces::look(volume, part).await?.map(line))
}

/// Where the object at a path is stored. Symbolic links are not followed.
pub async fn locate(volume: &Volume, names: &[Name]) -> Result<Location, Stop> {
    let object = match names.split_last() {
        None => lookup::find_dir(volume, &[]).await?,
        Some((name, dirs)) => match lookup::see(volume, lookup::find_dir(volume, dirs).await?.gfid, name, false).await?
        {
            Seen::Found(found) => found.object,
            Seen::Absent(_) => return Err(Errno::ENOENT.into()),
        },
    };
    let attr = volume.sure_attr_of(object).await?.ok_or(Errno::ENOENT)?;
    let object = ObjectRef { home: if attr.gfid == Gfid::ROOT { object.home } else { attr.home }, ..object };
    if Marker::of(&attr) == Marker::Resizing {
        return Err(Errno::EBUSY.into());
    }
    let path: String = names.iter().map(|name| format!("/{}", String::from_utf8_lossy(name.as_bytes()))).collect();
    // A brick may still have a renamed directory under its old name, but a file's handle is always in place.
    let on_brick = match attr.kind {
        Kind::Directory => path.clone(),
        _ => format!("/.brickfs/handles/{}", handle_path(&attr.gfid)),
    };
    let map = volume.lock().map.clone();
    let stored = |piece: Piece, set: SetId, bytes: u64, on_brick: &str| {
        let bricks = map.sets.get(usize::from(set.0)).map(|set| set.brick_names()).unwrap_or_default();
        let files = bricks.into_iter().map(|brick| brick + on_brick).collect();
        PieceLocation { piece, set: Some(set), bytes, files }
    };
    let are_filed = volume.world().cluster_version() >= CLUSTER_VERSION_0_4;
    let path_of = |part: &Gfid| match are_filed {
        true => format!("/.brickfs/handles/{}", part_path(part)),
        false => format!("/.brickfs/orphans/{}", part.hex()),
    };
    let mut all = vec![stored(0, object.home, attr.size, &on_brick)];
    let stripes = volume.stripes().filter(|_| is_partial(&attr));
    if let Some(stripes) = stripes {
        for (piece, found) in stripes.parts().zip(pieces::find_parts(volume, stripes, object).await?) {
            all.push(match found.map(|found| found.attr) {
                Some(it) => stored(piece_of(it.gfid), it.home, it.size, &path_of(&it.gfid)),
                None => PieceLocation { piece, set: None, bytes: 0, files: Vec::new() },
            });
        }
    }
    let path = if path.is_empty() { "/".to_owned() } else { path };
    Ok(Location { path, gfid: attr.gfid, block_bytes: stripes.map(|stripes| stripes.block_bytes), pieces: all })
}
