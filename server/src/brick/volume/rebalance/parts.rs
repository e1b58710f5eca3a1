//! The parts of striped files in a run. A part follows its file, so parts move in a second step, once every set has moved
//! its files. This module also lists the striped files and the parts of a set, page by page.

use super::calls::{Call, Cursor, Reply};
use super::mover::Refused;
use super::walk::{Walk, amount_of, path_of};
use super::{Site, agreement, ask, locate};
use crate::brick::set::Stop;
use crate::brick::volume::Volume;
use brickfs_common::cluster::elastic::{Amount, Survey};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::layout::generation::Layout;
use brickfs_common::stripes::{is_partial, piece_of};
use std::collections::BTreeSet;

/// Where a listing of striped files starts.
pub const FIRST_FILE: Cursor = Cursor::START;
/// Turns of a walk in one page of files, which keeps a page of long paths within a message.
const PAGE_TURNS: usize = 32;
/// Parts in one page.
const PAGE_PARTS: usize = 4_096;

/// The set on which a part belongs. `None` if its file exists nowhere, and the part has been deleted.
pub(super) async fn destination(site: Site<'_>, map: &VolumeMap, gfid: Gfid) -> Result<Option<SetId>, Refused> {
    let stripes = map.stripes.ok_or(Errno::EPROTO)?;
    let file = stripes.file_of(ObjectRef { gfid, home: site.set });
    let Some(home) = home_of(site.volume, map, file).await.map_err(|_| Refused::Unavailable)? else {
        agreement::check_gone(site, file.gfid).await?;
        tracing::info!(set = %site.set, %gfid, "deleting a part whose file does not exist");
        site.with(|engine, now| engine.delete_orphan(now, &gfid)).map_err(|_| Refused::Unavailable)?;
        return Ok(None);
    };
    Ok(Some(map.place_of_part(stripes, ObjectRef { home, ..file }, piece_of(gfid)).home))
}

async fn home_of(volume: &Volume, map: &VolumeMap, file: ObjectRef) -> Result<Option<SetId>, Stop> {
    let is_in_place = !map.is_retired(file.home)
        && volume.attr_on(file.home, file.gfid).await?.is_some_and(|attr| attr.home == file.home);
    if is_in_place { Ok(Some(file.home)) } else { locate::find(volume, file.gfid, None).await }
}

/// Adds the parts on a set to its survey. A part is counted as moving if its set is leaving, or in the proportion in
/// which the set's files move, and as spread evenly: finding the future home of every file would take another walk.
pub(super) async fn survey(
    volume: &Volume,
    (set, is_leaving): (SetId, bool),
    layout: &Layout,
    sum: &mut Survey,
) -> Result<(), Stop> {
    let Some(stripes) = volume.stripes() else { return Ok(()) };
    let (mut held, mut after) = (Amount::default(), None);
    loop {
        let page = ask_parts(volume, set, after).await?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        page.into_iter().for_each(|(_, bytes)| held += Amount { files: 1, bytes });
    }
    let owners: BTreeSet<SetId> = layout.runs.iter().map(|(_, owner)| *owner).collect();
    let others: Vec<SetId> = owners.into_iter().filter(|to| stripes.group_of(*to) != stripes.group_of(set)).collect();
    let shares: Vec<(SetId, u64, u64)> = match is_leaving {
        true => others.iter().map(|to| (*to, 1, others.len() as u64)).collect(),
        false => sum.moves.iter().map(|(to, moving)| (*to, moving.files, sum.stored.files.max(1))).collect(),
    };
    for (to, share, of) in shares.into_iter().filter(|_| held.files > 0) {
        let part = |amount: u64| (u128::from(amount) * u128::from(share)).div_ceil(of.into()) as u64;
        *sum.moves.entry(to).or_default() += Amount { files: part(held.files), bytes: part(held.bytes) };
    }
    sum.stored += held;
    Ok(())
}

/// The parts on a set that are not where they belong. One whose file cannot be found now counts too.
pub(super) async fn count_misplaced(site: Site<'_>, map: &VolumeMap) -> Result<Amount, Stop> {
    let (mut misplaced, mut after) = (Amount::default(), None);
    loop {
        let page = ask_parts(site.volume, site.set, after).await?;
        let Some((last, _)) = page.last() else { return Ok(misplaced) };
        after = Some(*last);
        for (gfid, bytes) in page {
            if !destination(site, map, gfid).await.is_ok_and(|to| to.is_none_or(|to| to == site.set)) {
                misplaced += Amount { files: 1, bytes };
            }
        }
    }
}

/// A page of the striped files that are homed on a set, with their paths, and where the next page starts.
pub async fn ask_files(
    volume: &Volume,
    set: SetId,
    from: Cursor,
) -> Result<(Vec<(Gfid, String)>, Option<Cursor>), Stop> {
    match ask(volume, set, Call::StripedFiles { from }).await? {
        Reply::StripedFiles(files, next) => Ok((files, next)),
        _ => Err(Errno::EPROTO.into()),
    }
}

pub(super) fn files_page(site: Site<'_>, from: Cursor) -> Result<Reply, Stop> {
    let (mut files, mut walk) = (Vec::new(), Walk::from(from));
    for _ in 0..PAGE_TURNS {
        let Some(found) = walk.next(site)? else { return Ok(Reply::StripedFiles(files, None)) };
        for found in found {
            let Some(attr) = found.attr.ok().filter(is_partial) else { continue };
            files.push((attr.gfid, site.with(|engine, _| Ok(path_of(engine.disk(), &found.place)))?));
        }
    }
    Ok(Reply::StripedFiles(files, Some(walk.cursor())))
}

/// The next parts on a set with their allocated bytes, in ascending order; none at the end.
pub async fn ask_parts(volume: &Volume, set: SetId, after: Option<Gfid>) -> Result<Vec<(Gfid, u64)>, Stop> {
    match ask(volume, set, Call::Parts { after }).await? {
        Reply::Parts(parts) => Ok(parts),
        _ => Err(Errno::EPROTO.into()),
    }
}

pub(super) fn parts_page(site: Site<'_>, after: Option<Gfid>) -> Result<Reply, Stop> {
    let (map, mut parts) = (site.map(), site.with(|engine, _| Ok(engine.store().orphans()?))?);
    parts.retain(|gfid| map.is_part(*gfid) && Some(*gfid) > after);
    parts.sort_unstable();
    parts.truncate(PAGE_PARTS);
    let with_bytes =
        |gfid| site.with(|engine, _| Ok((gfid, engine.store().attr(&gfid).map_or(0, |it| amount_of(&it).bytes))));
    parts.into_iter().map(with_bytes).collect::<Result<_, _>>().map(Reply::Parts)
}
