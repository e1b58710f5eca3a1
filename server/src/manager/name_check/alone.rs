//! Finds what a brick has lost for good, from the traces: handles without names, and checksums without files.
//!
//! A replica looks after its comparison. The others may be equal to it because they never had those files, or because a heal
//! from it has removed the same names.

use super::{Site, has_recovered};
use anyhow::ensure;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_set::SetEngine;
use brickfs_set::transactions::power_loss;
use brickfs_store::checksums::frozen::RowListing;
use brickfs_store::name_check::{Due, Stage, Traces};
use brickfs_store::posix::handle_path;
use brickfs_store::walker::{Area, Found, Walker};
use brickfs_volume::recovery::nameless::lost_file;
use futures::executor::block_on;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

const LISTED_AT_ONCE: usize = 64;
const ROWS_AT_ONCE: usize = 8_192;
/// The status shows so many losses. The log has all.
const LINES_MAX: usize = 8;
const SAVE_EVERY: Duration = Duration::from_secs(10);

/// The losses before a position.
#[derive(Default, Serialize, Deserialize)]
struct Losses {
    count: u64,
    digest: u64,
    lines: Vec<String>,
}

impl Losses {
    fn add(&mut self, gfid: Gfid, line: String) {
        tracing::warn!(%gfid, "{line}");
        (self.count, self.digest) = (self.count + 1, self.digest ^ xxh3_64(&gfid.0));
        self.lines.extend((self.lines.len() < LINES_MAX).then_some(line));
    }
}

/// Walks the brick once its ledger is complete, and reports new losses as damage.
pub(super) fn check(site: &Site, due: &Due, is_replica: bool) -> anyhow::Result<()> {
    let id = due.id;
    let (path, checksums) = site.with(|engine| (engine.disk().path().to_owned(), engine.disk().checksums().clone()))?;
    if checksums.status().is_rebuilding {
        return Ok(());
    }
    let job = site.job(if is_replica { "names of files" } else { "names" })?;
    let rows = checksums.is_on().then(|| RowListing::new(&checksums)).transpose()?;
    let rows = |from, end, max| rows.as_ref().map_or(Ok(Vec::new()), |rows| rows.between(&checksums, from, end, max));
    let (start, mut losses) = job.load(id).unwrap_or((Walker::START, Losses::default()));
    let (mut walker, mut saved_at) =
        (Walker::new(&path, &[Area::Files, Area::Dirs, Area::Orphans], start), Instant::now());
    if is_replica {
        // The comparison has reported it.
        walker.skip_damage(Default::default());
    }
    while let Some(from) = walker.position() {
        if saved_at.elapsed() > SAVE_EVERY {
            job.save(id, &(from, &losses));
            saved_at = Instant::now();
        }
        let found = walker.step(LISTED_AT_ONCE)?;
        walker.warm(&found);
        for object in &found {
            // A heal takes names out before it puts them back. The next call continues at the saved position.
            let describe =
                |engine: &mut SetEngine| has_recovered(engine).then(|| describe_loss(engine, *object, is_replica));
            let Some(loss) = site.with(describe)? else { return Ok(()) };
            loss.into_iter().for_each(|it| losses.add(object.gfid, it));
        }
        for gfid in rows(from, walker.position(), ROWS_AT_ONCE)? {
            // A program may have created or deleted the file since it was listed.
            let is_lost = |engine: &mut SetEngine| {
                engine.store().lacks_object(&gfid) && rows(gfid, None, 1).is_ok_and(|rows| rows.contains(&gfid))
            };
            if found.iter().all(|it| it.gfid != gfid) && site.with(is_lost)? {
                losses.add(gfid, format!("file {gfid} is missing, or has lost its handle"));
            }
        }
        job.count(found.len() as u64, 0);
        job.set_progress(walker.progress());
        ensure!(block_on(job.pace(site)), "the volume was stopped");
    }
    let mut lines = site.with(|engine| describe_repair(engine, due))?;
    if losses.count > 0 && losses.digest != site.check.read()?.losses {
        lines.push(format!("its file system has lost {} objects, which the log lists", losses.count));
        lines.append(&mut losses.lines);
    }
    let host = site.host()?;
    ensure!(site.with(|engine| host.reports().add_losses(site.volume, engine, lines))?, "the volume was stopped");
    site.save_reports()?;
    site.check.change(|record| record.losses = losses.digest)?;
    job.forget_position();
    job.finish();
    Ok(site.check.advance(id, Some(Stage::Images(u64::MAX)))?)
}

/// Describes the losses whose traces the recovery from a power loss has removed. An ordinary power loss leaves such traces too,
/// so they count only after a repair of the only in-sync brick.
fn describe_repair(engine: &SetEngine, due: &Due) -> Vec<String> {
    let journal =
        "the journal of its file system was discarded: changes that were synced before the outage may be lost";
    let Traces { rescued, removed, vanished } = power_loss::traces(engine);
    let counts = [
        ("files that are missing, or were deleted just before the outage", vanished),
        ("lost directories, symbolic links and empty files", removed),
        ("objects that were moved to /lost+found", rescued),
    ];
    let counts = counts.into_iter().filter(|(_, count)| due.was_alone && *count > 0);
    let lines = counts.map(|(what, count)| format!("its file system was repaired; {what}: {count}"));
    due.lost_journal.then(|| journal.to_owned()).into_iter().chain(lines).collect()
}

fn describe_loss(engine: &mut SetEngine, Found { gfid, area }: Found, is_replica: bool) -> Option<String> {
    if engine.held().concerns(&gfid)
        || engine.disk().is_orphan(&gfid)
        || (is_replica && matches!(lost_file(engine, gfid), Ok(None)))
    {
        return None;
    }
    let store = engine.store();
    match area {
        Area::Dirs if store.lacks_object(&gfid) || store.has_dir(&gfid) == Err(Errno::ENODATA) => {
            Some(format!("directory {} is missing or damaged", store.path_of_dir(&gfid)?))
        }
        // The store reports a damaged record by itself.
        Area::Files if store.has_object(&gfid) && store.link_count(&gfid) == Ok(0) => {
            Some(format!("a file has lost its name: its data is in .brickfs/handles/{}", handle_path(&gfid)))
        }
        _ => None,
    }
}
