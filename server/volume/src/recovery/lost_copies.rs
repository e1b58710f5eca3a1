//! Corrects the link counts of directories whose copies a set has lost with the power (PROTOCOL 28). The homes still count
//! the subdirectories that were in those copies. The set has no trace of them, so it asks the homes what they count for it.

use crate::namespace::directories;
use crate::rebalance::Site;
use crate::rebalance::calls::{Call, Reply};
use crate::{PeerCall, PeerReply, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_records::effect::TouchedAt;
use brickfs_set::Stop;
use brickfs_store::limit::Limit;
use brickfs_store::walker::{Area, Found, Walker};

/// Most directories that are read for one page: a few seconds on a slow disk.
const PAGE_DIRS_MAX: Limit<usize> = Limit { real: 128, small: 4 };
/// A page also ends once this many objects have been listed for it.
const PAGE_HANDLES_MAX: Limit<usize> = Limit { real: 8_192, small: 16 };

/// Corrects a page of the subdirectory counts that `home`, or else the next other set, holds for this one. Returns how many
/// were wrong, and where to go on.
pub(super) async fn correct_page(
    site: Site<'_>,
    home: SetId,
    from: Gfid,
) -> Result<(usize, Option<(SetId, Gfid)>), Stop> {
    let Site { volume, set } = site;
    let Some(asked) = volume.lock().set_ids().find(|other| *other >= home && *other != set) else {
        return Ok((0, None));
    };
    let from = if asked == home { from } else { Walker::START };
    let ((counts, next), mut corrected) = (ask_page(volume, asked, Call::SubdirCounts { of: set, from }).await?, 0);
    let copies = Vec::from_iter(counts.iter().map(|(gfid, _)| Found { gfid: *gfid, area: Area::Dirs }));
    walker(site, from)?.warm(&copies);
    for (dir, count) in counts {
        corrected += usize::from(correct(volume, set, (asked, dir), count).await?);
    }
    Ok((corrected, Some(next.map_or((SetId(asked.0 + 1), Walker::START), |next| (asked, next)))))
}

/// It lists files too, so that its position advances on a brick with few directories.
fn walker(site: Site<'_>, from: Gfid) -> Result<Walker, Stop> {
    site.with(|engine, _| Ok(Walker::new(engine.disk().path(), Area::HANDLES, from)))
}

async fn ask_page(volume: &Volume, home: SetId, call: Call) -> Result<(Vec<(Gfid, u32)>, Option<Gfid>), Stop> {
    match volume.peer(home, PeerCall::Elastic(Box::new(call))).await {
        Ok(PeerReply::Elastic(reply)) => match *reply {
            Reply::SubdirCounts(counts, next) => Ok((counts, next)),
            _ => Err(Errno::EPROTO.into()),
        },
        Ok(_) => Err(Errno::EPROTO.into()),
        // A node of an earlier release cannot be asked, and must not keep the scan from finishing.
        Err(Stop::Failed(Errno::EOPNOTSUPP)) => Ok((Vec::new(), None)),
        Err(error) => Err(error),
    }
}

/// Returns whether the home's count was wrong.
async fn correct(volume: &Volume, set: SetId, (home, dir): (SetId, Gfid), count: u32) -> Result<bool, Stop> {
    match own_count(volume, set, &dir)? {
        Some(own) if own == count => return Ok(false),
        Some(_) => {}
        None => {
            volume.tell(set, home, PeerCall::Touch { dir, set, touch: TouchedAt::NEVER, subdirs: Some(0) }).await?;
        }
    }
    // A client may have made a new copy meanwhile, whose report the zero has overwritten. Without a copy nothing is sent.
    directories::report_count(volume, set, dir).await?;
    Ok(true)
}

/// `None` if the set has no copy of the directory.
fn own_count(volume: &Volume, set: SetId, dir: &Gfid) -> Result<Option<u32>, Stop> {
    let mut state = volume.lock();
    let store = state.set(set)?.store();
    Ok(if store.has_dir(dir)? { Some(store.meta(dir)?.subdirs) } else { None })
}

/// Answers `Call::SubdirCounts`.
pub fn counts_page(site: Site<'_>, of: SetId, from: Gfid) -> Result<Reply, Stop> {
    let (mut walker, mut counts, mut dirs_read, mut listed) = (walker(site, from)?, Vec::new(), 0, 0);
    while walker.position().is_some() && dirs_read < PAGE_DIRS_MAX.get() && listed < PAGE_HANDLES_MAX.get() {
        let mut dirs = walker.step(PAGE_DIRS_MAX.get() - dirs_read)?;
        listed += dirs.len();
        dirs.retain(|found| found.area == Area::Dirs && found.gfid != Gfid::ROOT);
        dirs_read += dirs.len();
        walker.warm(&dirs);
        for Found { gfid, .. } in dirs {
            // A directory that is gone or damaged here must not keep another set's scan from finishing.
            let meta = site.with(|engine, _| Ok(engine.store().meta(&gfid).ok()))?.filter(|meta| meta.home == site.set);
            counts.extend(meta.map(|meta| (gfid, meta.spread_of(of))).filter(|(_, count)| *count > 0));
        }
    }
    Ok(Reply::SubdirCounts(counts, walker.position()))
}
