//! Converts a brick whose replica set has gone from one member to several, or back.
//!
//! The files are the same in both roles, but the effect log is not. A lone brick applies effects in position order and recovers
//! by redoing the last one. A member also logs acknowledgement marks, heals and dropped effects, in any order. Each role would
//! misread the other's log. So the first open in a new role recovers the brick by the rules of the old one, flushes it, and
//! replaces the log with one in which nothing is in doubt:
//!
//! ```text
//! recover ─▶ syncfs ─▶ write and sync log.new ─▶ exchange log.new and log
//! ```
//!
//! The role is recorded inside the log directory, so both change atomically, and a crash before the exchange repeats the
//! conversion. The new log keeps the results that clients may still ask for and the directory changes that other sets may not
//! have heard of. It ends above every old position, which invalidates a change index from an earlier time as a member.
//!
//! `run` and the node's note stay, so process numbers keep growing and an old copy of the brick is still detected later.

use crate::open::{find_ending, now, void_lost};
use anyhow::{Context as _, anyhow, ensure};
use brickfs_cluster::state::VolumeState;
use brickfs_common::attr::Kind;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_records::effect::{Effect, Note, Outcome, Step};
use brickfs_records::meta::Position;
use brickfs_set::SetEngine;
use brickfs_set::replication::journal::{LogReading, last_run};
use brickfs_set::replication::older::OlderCopy;
use brickfs_set::replication::past;
use brickfs_set::replication::torn::Torn;
use brickfs_set::transactions::scan_record;
use brickfs_store::barrier_stamp;
use brickfs_store::condition::BrickCondition as _;
use brickfs_store::format::DOT_DIR;
use brickfs_store::fs::{self, File};
use brickfs_store::log::{EffectLog, SEGMENT_BYTES};
use brickfs_store::notes::BrickNote;
use brickfs_store::posix::PosixStore;
use brickfs_store::posix::disk_error::DiskError;
use brickfs_store::renew::find_brick;
use brickfs_store::{BrickStore as _, WritableStore};
use brickfs_volume::recovery::replay::{make_whole, untold};
use rustix::fs::RenameFlags;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;

/// The free space that a brick in use should have before its conversion: twice the size of the new log.
pub const ROOM_BYTES: u64 = 16 << 20;

const LOG: &str = "log";
const NEW_LOG: &str = "log.new";
/// In the log directory of a former member that is alone now.
const ALONE: &str = "alone";
/// Most bytes of results, and also of directory changes, in a new log. Half of the segment stays free.
const KEPT_BYTES_MAX: usize = SEGMENT_BYTES as usize / 4;

/// Brings a brick's log into the form for the set's present size. Takes and returns the log's records.
pub fn convert(store: &mut PosixStore, set: &SetMap, me: BrickId, log: Vec<Effect>) -> anyhow::Result<Vec<Effect>> {
    let (dot_dir, is_member) = (store.path.join(DOT_DIR), set.members.len() > 1);
    // After a restore, this note tells the brick's former peers that it went on without them.
    if !is_member && last_run(&dot_dir)? > 0 {
        ensure!(
            past::note(&dot_dir, set, me)?,
            "{} has had replicas since the cluster state that this node has, so its files may be out of date: restore a newer \
             backup of the cluster",
            store.path.display()
        );
    }
    let was_member = is_member_log(&dot_dir, &log)?;
    if was_member == is_member || (is_member && log.is_empty()) {
        return Ok(log);
    }
    tracing::info!(brick = %store.path.display(), replicas = set.members.len(), "converting the effect log");
    let last = last_position(&log);
    let counted = if was_member { recover_member(store, log) } else { recover_alone(store, set, log)? };
    let mut records = records_to_keep(store, &counted);
    records.extend(closing_records(last, is_member));
    barrier_stamp::remove(&dot_dir)?;
    store.flusher()().context("cannot flush the brick")?;
    replace_log(&dot_dir, &records, is_member)
        .with_context(|| format!("cannot convert the effect log in {} (it needs 8 MiB free)", dot_dir.display()))?;
    let (log, records) = EffectLog::open(&dot_dir.join(LOG))?;
    store.replace_log(log);
    for unused in [NEW_LOG, "index"] {
        if let Err(error) = remove_dir(&dot_dir.join(unused)) {
            tracing::warn!(path = %dot_dir.join(unused).display(), "cannot remove an unused directory: {error}");
        }
    }
    Ok(records)
}

fn is_member_log(dot_dir: &Path, log: &[Effect]) -> anyhow::Result<bool> {
    // A conversion may have written a member's log, and the process died before it wrote `run`.
    let is_barrier = |record: &Effect| matches!(record.steps[..], [Step::Note(Note::Flushed(_))]);
    Ok(!fs::exists(dot_dir.join(LOG).join(ALONE))? && (last_run(dot_dir)? > 0 || log.iter().any(is_barrier)))
}

/// A position above the whole log. The gap separates the effects of two processes, see `replay::find_cut`.
fn last_position(log: &[Effect]) -> Position {
    let positions = || {
        log.iter().map(|record| match record.steps[..] {
            [Step::Note(Note::Flushed(mark) | Note::Mark(mark) | Note::Turned(mark))] => mark.max(record.position),
            _ => record.position,
        })
    };
    let epoch = positions().map(|position| position.epoch).max().unwrap_or(0);
    Position { epoch, seq: positions().map(|position| position.seq).max().unwrap_or(0) + 4 }
}

/// Finishes the last effect of a lone brick. Returns the records that count.
fn recover_alone(store: &mut PosixStore, set: &SetMap, mut log: Vec<Effect>) -> anyhow::Result<Vec<Effect>> {
    let lost_power = store.lost_power();
    make_whole(store, set.id, &mut log, lost_power).map_err(|error| cannot_open(&store.path, error))?;
    void_lost(store, &mut log);
    Ok(log)
}

/// Finishes the last effect of a member. Returns the records that count.
fn recover_member(store: &mut PosixStore, log: Vec<Effect>) -> Vec<Effect> {
    let mut reading = LogReading::of(log);
    find_ending(store, &mut reading, true);
    reading.results().iter().chain(reading.effects().map(|(effect, _)| effect)).cloned().collect()
}

fn records_to_keep(store: &mut PosixStore, counted: &[Effect]) -> Vec<Effect> {
    let mut results = BTreeMap::new();
    // The last change of each directory's attributes, which its copies on other sets inherit.
    let mut inherited = BTreeMap::new();
    for effect in counted {
        if effect.outcome.aborted {
            results.remove(&(effect.client, effect.request));
            continue;
        }
        if effect.client().is_some() {
            results.insert((effect.client, effect.request), Effect { steps: Vec::new(), ..effect.clone() });
        }
        for step in &effect.steps {
            match step {
                Step::SetAttr { gfid, perm, gid, .. } if perm.is_some() || gid.is_some() => {
                    inherited.insert(*gfid, effect)
                }
                Step::Xattr { gfid, name, .. } if name == b"system.posix_acl_default" => {
                    inherited.insert(*gfid, effect)
                }
                _ => None,
            };
        }
    }
    inherited.retain(|gfid, _| store.meta(&Gfid(*gfid)).is_ok_and(|meta| meta.kind == Kind::Directory));
    let changes = untold(counted).chain(inherited.into_values()).map(|effect| {
        let steps = effect.steps.iter().filter(|step| !matches!(step, Step::Note(_))).cloned().collect();
        (effect.position, Effect { time: effect.time, ..record_at(effect.position, steps) })
    });
    let changes: BTreeMap<Position, Effect> = changes.collect();
    [newest(changes.into_values().collect()), newest(results.into_values().collect())].concat()
}

/// The newest records that fit into `KEPT_BYTES_MAX`, oldest first.
fn newest(mut records: Vec<Effect>) -> Vec<Effect> {
    records.sort_by_key(|record| record.position);
    let mut bytes = 0;
    let too_old = records.iter().rposition(|record| {
        bytes += postcard::to_vec(record).map_or(0, |body| body.len() + 8);
        bytes > KEPT_BYTES_MAX
    });
    records.split_off(too_old.map_or(0, |index| index + 1))
}

fn record_at(position: Position, steps: Vec<Step>) -> Effect {
    Effect { position, time: now(), client: [0; 16], request: 0, steps, outcome: Outcome::default() }
}

/// Records that tell the new role that everything up to `last` is applied and on the disk.
fn closing_records(last: Position, is_member: bool) -> Vec<Effect> {
    match is_member {
        true => [Note::Turned(last), Note::Flushed(last)].map(|note| record_at(last, vec![Step::Note(note)])).into(),
        // A lone brick redoes only its last effect, and this one does nothing.
        false => {
            vec![Effect { outcome: Outcome { aborted: true, ..Outcome::default() }, ..record_at(last, Vec::new()) }]
        }
    }
}

fn replace_log(dot_dir: &Path, records: &[Effect], is_member: bool) -> anyhow::Result<()> {
    let new = dot_dir.join(NEW_LOG);
    remove_dir(&new)?;
    EffectLog::create(&new)?;
    let (mut log, _) = EffectLog::open(&new)?;
    records.iter().try_for_each(|record| log.append(record))?;
    log.file()?.sync_all()?;
    if !is_member {
        File::create(new.join(ALONE))?.sync_all()?;
    }
    File::open(&new)?.sync_all()?;
    fs::rename_with(&new, dot_dir.join(LOG), RenameFlags::EXCHANGE)?;
    Ok(File::open(dot_dir)?.sync_all()?)
}

fn remove_dir(path: &Path) -> io::Result<()> {
    match fs::remove_tree(path).map_err(io::Error::from) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn cannot_open(path: &Path, error: Errno) -> anyhow::Error {
    anyhow!("cannot open {}: {error}", path.display())
}

/// Fails unless a closed brick that the map lists as in sync really has everything, and flushes it. The map cannot know what
/// has happened to the brick while its volume was stopped. `notes` is the node's directory of brick notes.
pub fn check_complete(volume: &VolumeState, set: &SetMap, member: &MemberMap, notes: &Path) -> anyhow::Result<()> {
    // `open_complete` explains a missing directory.
    let _locked = lock_brick(Path::new(&member.path)).ok();
    open_complete(volume, set, member, notes).map(drop)
}

/// Locks a brick's directory, so that the brick is not opened while it is being examined.
pub fn lock_brick(path: &Path) -> io::Result<File> {
    let dir = File::open(path.join(DOT_DIR))?;
    dir.lock()?;
    Ok(dir)
}

/// Like `check_complete`, and returns the store for reading. The caller holds `lock_brick`.
pub fn open_complete(
    volume: &VolumeState,
    set: &SetMap,
    member: &MemberMap,
    notes: &Path,
) -> anyhow::Result<Box<dyn WritableStore>> {
    let path = Path::new(&member.path);
    let dot_dir = path.join(DOT_DIR);
    let map = &volume.map;
    find_brick(map, set, member, volume.missed_restore, now())?;
    let anchor = brickfs_store::format::anchor(path, member.brick)?;
    brickfs_store::displacement::check_and_clear(member, notes)?;
    let disk_error = DiskError::recover(member, notes)?;
    let (log, records) = EffectLog::open(&dot_dir.join(LOG))?;
    let was_member = is_member_log(&dot_dir, &records)?;
    let mut store = PosixStore::open(path, set.id, log, disk_error).map_err(|error| cannot_open(path, error))?;
    store.keep_anchor(Some(anchor));
    store.flusher()().context("cannot flush the brick")?;
    store.note_clean();
    let has_only_new_peers = set.members.iter().all(|it| it.brick == member.brick || set.added.contains(&it.brick));
    if !was_member && has_only_new_peers {
        // It has not served since its replicas were added, so they are empty.
        return Ok(Box::new(store));
    }
    let reading = LogReading::of(records);
    let noted = BrickNote::open(notes, member.brick, member.incarnation)?.noted();
    let is_older =
        crate::open::went_back(&dot_dir, noted, reading.flushed())? || OlderCopy::look(&dot_dir, None)?.is_some();
    let is_emptied = store.has_shown_names() == Ok(false) && store.has_nameless_file() == Ok(true);
    ensure!(!is_older && !is_emptied, "it is an older copy of the brick, or was emptied");
    let lost_power = store.lost_power() || reading.lost_at.is_some() || Torn::open(&dot_dir)?.is_torn();
    let engine =
        SetEngine::new(set.id, Box::new(store), Position::default()).map_err(|error| cannot_open(path, error))?;
    ensure!(!lost_power && !scan_record::is_pending(&engine), "it has not recovered from a power loss");
    Ok(engine.into_store())
}
