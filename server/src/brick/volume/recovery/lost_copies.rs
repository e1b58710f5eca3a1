//! Corrects the link counts of directories whose copies a set has lost with the power (PROTOCOL 28). The homes still count
//! the subdirectories that were in those copies. The set has no trace of them, so it asks the homes what they count for it.

use crate::brick::records::effect::TouchedAt;
use crate::brick::set::Stop;
use crate::brick::volume::namespace::directories;
use crate::brick::volume::rebalance::Site;
use crate::brick::volume::rebalance::calls::{Call, Reply};
use crate::brick::volume::{PeerCall, PeerReply, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};

/// Most directories that are read for one page.
const PAGE_DIRS_MAX: usize = if cfg!(test) { 4 } else { 2_048 };
/// A page also ends once this many objects have been listed for it.
const PAGE_HANDLES_MAX: usize = 65_536;

/// Corrects the subdirectory counts that the other sets hold for `set`. Returns how many were wrong.
pub(super) async fn correct_counts(volume: &Volume, set: SetId) -> Result<usize, Stop> {
    let homes: Vec<SetId> = volume.lock().set_ids().filter(|home| *home != set).collect();
    let mut corrected = 0;
    for home in homes {
        let mut next = Some(Gfid([0; 16]));
        while let Some(from) = next {
            let counts;
            (counts, next) = ask_page(volume, home, Call::SubdirCounts { of: set, from }).await?;
            for (dir, count) in counts {
                corrected += usize::from(correct(volume, set, (home, dir), count).await?);
            }
        }
    }
    Ok(corrected)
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
pub fn counts_page(Site { volume, set }: Site<'_>, of: SetId, from: Gfid) -> Result<Reply, Stop> {
    let (mut counts, mut dirs_read, mut listed) = (Vec::new(), 0, 0);
    for bucket in from.0[0]..=u8::MAX {
        if listed >= PAGE_HANDLES_MAX {
            let mut next = Gfid([0; 16]);
            next.0[0] = bucket;
            return Ok(Reply::SubdirCounts(counts, Some(next)));
        }
        let handles = volume.lock().set(set)?.store().handles(bucket)?;
        listed += handles.len();
        let mut dirs = Vec::from_iter(handles.into_iter().filter_map(|(gfid, is_dir)| is_dir.then_some(gfid)));
        dirs.sort_unstable();
        for dir in dirs.into_iter().filter(|dir| *dir >= from) {
            if dirs_read == PAGE_DIRS_MAX {
                return Ok(Reply::SubdirCounts(counts, Some(dir)));
            }
            dirs_read += 1;
            // A directory that is gone or damaged here must not keep another set's scan from finishing.
            let meta = volume.lock().set(set)?.store().meta(&dir).ok().filter(|meta| meta.home == set);
            counts.extend(meta.map(|meta| (dir, meta.spread_of(of))).filter(|(_, count)| *count > 0));
        }
    }
    Ok(Reply::SubdirCounts(counts, None))
}
