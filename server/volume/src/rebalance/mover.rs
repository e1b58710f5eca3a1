//! The source's side of handovers. Each object has a two-phase commit of its own, and a batch shares the flushes.
//!
//! ```text
//! watch ─▶ stage and copy ─▶ recall leases ─▶ seal ─▶ copy the rest ─▶ prepare ─▶ flush the participants
//!                                                                                         │
//!                         finish the participants ◀─ depart ◀─ flush this set ◀─ commit ◀─┘
//! ```
//!
//! Before the commit, any failure is an abort and the object stays. The commit is a single record, and nobody learns of it
//! before it is on the disk, so a handover is never undone: the destination may have taken fsynced writes by then.

use super::calls::{Call, Reply};
use super::copy::DataCopy;
use super::{
    Site, agreement, ask, departure, flush, is_upgraded, live_sets, owner, placement, relink, steps, stranded, xattrs,
};
use crate::namespace::transaction::Tx;
use crate::namespace::{directories, transaction};
use crate::{PeerCall, State};
use brickfs_common::attr::Kind;
use brickfs_common::cluster::elastic::Amount;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::leases::LeaseKey;
use brickfs_common::name::Name;
use brickfs_records::effect::{Claim, Item, Old, Participant, Place};
use brickfs_records::handover::{Arrival, Image, Role};
use brickfs_records::stripe_record::IS_RESIZING;
use brickfs_set::admission::transit::Withheld;
use brickfs_set::directories::inherited;
use brickfs_set::transactions::coordinator;
use brickfs_set::{SetEngine, Stop};
use brickfs_store::unreadable::gfid_for_name;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How often a followed object waits for its transactions before it is left to the next pass. That is about ten seconds.
const WAITS_MAX: usize = 40;
/// With more than this copied, the destinations are flushed before the files are sealed.
const EARLY_FLUSH_BYTES: u64 = 8 << 20;
/// The pauses between checks for the acknowledgements of a recall.
const RECALL_PAUSE_MIN: Duration = Duration::from_millis(1);
const RECALL_PAUSE_MAX: Duration = Duration::from_millis(100);

/// Throttles the copying of data.
pub trait Pace: Sync {
    /// So many bytes were copied. May sleep. False: the run is over, and the copy is to be given up.
    fn proceed(&self, bytes: u64) -> futures::future::BoxFuture<'_, bool>;
    /// Pauses for a moment, in which transactions can end.
    fn wait(&self) -> futures::future::BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// An object that is to move.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub gfid: Gfid,
    pub kind: Kind,
    /// All its names.
    pub places: Vec<Place>,
    pub amount: Amount,
    pub to: SetId,
}

/// Why an object did not move.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    #[error("it was removed meanwhile")]
    Gone,
    #[error("it was being renamed, linked or truncated, or a mount that has it open does not reach the destination")]
    Busy,
    #[error("it is written faster than it can be copied")]
    WrittenTooFast,
    #[error("its destination or the owner of its name is down, recovering or being healed")]
    Unavailable,
    #[error("the destination does not have enough free space or inodes")]
    NoSpace,
    #[error("its own set is too full to record the move; delete some files there, or grow its file system")]
    SourceFull,
    #[error("it has several names; upgrade brickd on all nodes to let a rebalance move it")]
    HardLinked,
    #[error("the destination's file system cannot store its extended attributes, link target or size")]
    Unsupported,
    #[error("its names or extended attributes take more than 400 KiB; upgrade brickd on all nodes to move it")]
    TooLarge,
    #[error(
        "its replicas differ: see 'brickctl volume heal VOLUME check', repair with 'brickctl volume heal VOLUME full \
         --from GOOD_BRICK', and start again"
    )]
    ReplicasDiffer,
    #[error("its data is damaged and no replica has a good copy: see 'brickctl volume scrub VOLUME status'")]
    Damaged,
    #[error("the run was stopped")]
    Stopped,
    #[error("it could not be read or stored: {0}")]
    Failed(Stop),
}

impl From<Errno> for Refused {
    fn from(errno: Errno) -> Refused {
        Stop::from(errno).into()
    }
}

impl From<Stop> for Refused {
    fn from(stop: Stop) -> Refused {
        match stop {
            Stop::Retry(_) | Stop::Failed(Errno::EAGAIN) => Refused::Unavailable,
            Stop::Failed(Errno::ESTALE | Errno::ENOENT) => Refused::Gone,
            Stop::Failed(Errno::ENOSPC) => Refused::NoSpace,
            other => Refused::Failed(other),
        }
    }
}

/// One object on its way.
struct Handover {
    what: Candidate,
    tx: Tx,
    copy: Option<DataCopy>,
    holders: Vec<ClientId>,
    /// The sets that may hold something for it.
    asked: BTreeSet<SetId>,
    participants: Vec<Participant>,
    /// The life in which each participant prepared.
    lives: BTreeMap<SetId, u64>,
    /// False once the commit has been attempted: from then on only the record on this set says what was decided.
    may_abort: bool,
    /// The dentry set of one of its names does not know that name.
    lacks_claim: bool,
    outcome: Result<(), Refused>,
}

/// Moves a batch of objects. Returns what became of each.
pub async fn move_all(site: Site<'_>, batch: &[Candidate], pace: &dyn Pace) -> Vec<Result<(), Refused>> {
    let mut begun: Vec<Result<Handover, Refused>> = batch.iter().map(|what| Handover::begin(site, what)).collect();
    let mut all: Vec<&mut Handover> = begun.iter_mut().flatten().collect();
    join_all(going(&mut all).map(|it| async move { it.outcome = it.stage(site, pace).await })).await;
    if going(&mut all).filter_map(|it| it.copy.as_ref()).map(DataCopy::unflushed).sum::<u64>() > EARLY_FLUSH_BYTES {
        flush_all(site, going(&mut all).map(|it| it.what.to).collect()).await;
    }
    recall_leases(site, &mut all).await;
    // A rebalance rather leaves a file than slows its writers down.
    if site.map().is_leaving(site.set) {
        for _ in 0..WAITS_MAX {
            if going(&mut all).filter(|it| it.awaits_transactions(site)).count() == 0 {
                break;
            }
            pace.wait().await;
        }
        join_all(going(&mut all).map(|it| async move { it.outcome = it.outrun_writers(site).await })).await;
    }
    join_all(going(&mut all).map(|it| async move { it.outcome = it.prepare(site).await })).await;
    // Programs do not have to wait for the flushes where the handover has failed already.
    join_all(all.iter_mut().map(|it| it.abort_if_failed(site))).await;
    let lives = flush_all(site, going(&mut all).flat_map(|it| it.lives.keys().copied()).collect()).await;
    going(&mut all).for_each(|it| it.outcome = it.commit(site, &lives));
    join_all(all.iter_mut().map(|it| it.abort_if_failed(site))).await;
    if going(&mut all).next().is_some() {
        let flushed = flush(site.volume, site.set).await.map(drop);
        going(&mut all).for_each(|it| it.depart(site, flushed));
        join_all(going(&mut all).map(|it| transaction::finish_now(site.volume, site.set, it.tx.id))).await;
        join_all(going(&mut all).map(|it| relink::run(site, it.tx.id, Some(relink::split(&it.what.places).1)))).await;
        report_counts(site, &all).await;
    }
    let unclaimed = all.iter().filter(|it| it.lacks_claim);
    // The next pass tries again if this fails.
    join_all(unclaimed.map(|it| owner::restore_claims(site, it.what.gfid, &it.what.places))).await;
    begun.into_iter().map(|it| it.and_then(|it| it.outcome)).collect()
}

fn going<'b>(all: &'b mut [&mut Handover]) -> impl Iterator<Item = &'b mut Handover> {
    all.iter_mut().map(|it| &mut **it).filter(|it| it.outcome.is_ok())
}

/// Has both sides report their subdirectories to the parents of the moved directories. A parent's link count is wrong
/// until it has both reports. They wait for the end of the batch, because the parent may have moved in it too.
async fn report_counts(site: Site<'_>, all: &[&mut Handover]) {
    let moved = all.iter().filter(|it| it.outcome.is_ok() && it.what.kind == Kind::Directory).map(|it| &it.what);
    let parents = BTreeSet::from_iter(moved.flat_map(|it| it.places.iter().map(|place| (it.to, place.parent()))));
    if parents.is_empty() {
        return;
    }
    // What fails here is reported with the next barrier.
    join_all(parents.into_iter().map(|(to, dir)| ask(site.volume, to, Call::Recount { dir }))).await;
    directories::tell_homes(site.volume, site.set, true).await;
}

/// Recalls the objects' cache leases, and waits for the acknowledgements, which report the files that are open under a
/// lease. Programs go on using the objects meanwhile. A silent mount is waited for until its client lease ends.
async fn recall_leases(site: Site<'_>, all: &mut [&mut Handover]) {
    for it in going(all) {
        it.outcome = site.with(|engine, _| engine.end_leases(it.tx.id, it.what.gfid)).map_err(Refused::from);
    }
    let mut pause = RECALL_PAUSE_MIN;
    while going(all).any(|it| it.is_leased(site)) && may_move(site) {
        site.volume.world().rest(pause).await;
        pause = (pause * 2).min(RECALL_PAUSE_MAX);
    }
    going(all).filter(|it| it.is_leased(site)).for_each(|it| it.outcome = Err(Refused::Unavailable));
}

fn may_move(site: Site<'_>) -> bool {
    let mut state = site.volume.lock();
    !state.is_stopped && source(&mut state, site.set).is_ok()
}

/// The lives of the sets that could be flushed.
async fn flush_all(site: Site<'_>, sets: BTreeSet<SetId>) -> BTreeMap<SetId, u64> {
    // Other nodes are asked first, because the flush of a brick on this node blocks the thread.
    let mut sets: Vec<SetId> = sets.into_iter().collect();
    sets.sort_by_key(|set| site.volume.is_here(*set));
    let flushed = join_all(sets.iter().map(|set| flush(site.volume, *set))).await;
    sets.into_iter().zip(flushed).filter_map(|(set, life)| Some((set, life.ok()?))).collect()
}

/// The set, if objects may leave it now. During the grace period it is not known who has them open.
fn source(state: &mut State, set: SetId) -> Result<&mut SetEngine, Refused> {
    if !state.map.moves_files() {
        return Err(Refused::Stopped);
    }
    let is_grace = state.clients.is_grace();
    let engine = state.settled(set)?;
    if is_grace || engine.is_in_doubt() { Err(Refused::Unavailable) } else { Ok(engine) }
}

/// Brings the names of a followed object up to date.
fn refresh_names(engine: &mut SetEngine, what: &mut Candidate) -> Result<(), Refused> {
    let Some(mut names) = engine.transit().followed.get(&what.gfid).cloned() else { return Ok(()) };
    names.extend(what.places.drain(..));
    for place in names {
        if engine.store().bears(&what.gfid, &place.parent(), &place.name)? {
            what.places.push(place);
        }
    }
    if what.places.is_empty() && !engine.disk().is_orphan(&what.gfid) { Err(Refused::Busy) } else { Ok(()) }
}

/// Checks that the object has exactly the candidate's names, and that no transaction can change them.
fn check_names(engine: &mut SetEngine, what: &Candidate) -> Result<(), Refused> {
    if engine.store().meta(&what.gfid)?.home != engine.id() {
        return Err(Refused::Gone);
    }
    let mut is_same =
        what.kind == Kind::Directory || engine.store().link_count(&what.gfid)? as usize == what.places.len();
    for place in &what.places {
        is_same &= engine.store().bears(&what.gfid, &place.parent(), &place.name)?;
    }
    let is_used = engine.held().concerns(&what.gfid) || inherited::pending(engine).contains(&what.gfid);
    if is_same && !is_used { Ok(()) } else { Err(Refused::Busy) }
}

impl Handover {
    /// Starts to note changes of the object.
    fn begin(site: Site<'_>, what: &Candidate) -> Result<Handover, Refused> {
        let mut what = what.clone();
        let tx = transaction::begin(site.volume, site.set, 0)?;
        let mut watch = || {
            let mut state = site.volume.lock();
            let engine = source(&mut state, site.set)?;
            refresh_names(engine, &mut what)?;
            match check_names(engine, &what) {
                // The seal checks again.
                Err(Refused::Busy)
                    if engine.transit().followed.contains_key(&what.gfid) && engine.held().concerns(&what.gfid) => {}
                checked => checked?,
            }
            if engine.transit().leaving.contains_key(&what.gfid) || engine.transit().is_sealed(&what.gfid) {
                return Err(Refused::Busy);
            }
            let reader = (what.kind == Kind::File).then(|| engine.store().reader(&what.gfid)).transpose()?;
            engine.begin_departure(tx.id, what.gfid);
            Ok(reader.map(|reader| DataCopy::new(tx.id, what.gfid, what.to, reader)))
        };
        let (copy, outcome) = watch().map_or_else(|why| (None, Err(why)), |copy| (copy, Ok(())));
        let (holders, asked, participants, lives) = Default::default();
        Ok(Handover {
            what,
            tx,
            copy,
            holders,
            asked,
            participants,
            lives,
            may_abort: true,
            lacks_claim: false,
            outcome,
        })
    }

    /// Whether an owner has no claim for a name, or only the one that a sweep has made up while the name was unreadable.
    fn is_missing_claim(&self, site: Site<'_>, old: &Old) -> bool {
        let made_up = |place: &Place| Claim { gfid: gfid_for_name(&place.parent(), &place.name).0, home: site.set };
        *old == Old::Absent || self.what.places.iter().any(|place| *old == Old::Claim(made_up(place)))
    }

    fn is_leased(&self, site: Site<'_>) -> bool {
        site.volume.leases().with(|table| table.has_holder((site.set, LeaseKey::Object(self.what.gfid))))
    }

    fn note_asked(&mut self, site: Site<'_>, set: SetId) {
        transaction::enlist(site.volume, &self.tx, set);
        self.asked.insert(set);
    }

    /// Gives the destination the directories in which the object has names.
    async fn ensure_dirs(&self, site: Site<'_>) -> Result<(), Refused> {
        let Candidate { gfid, kind, to, .. } = self.what;
        if !is_upgraded(site.volume) && !relink::split(&self.what.places).1.is_empty() {
            return Err(Refused::TooLarge);
        }
        let mut dirs: BTreeSet<Gfid> = self.what.places.iter().map(Place::parent).collect();
        dirs.extend((kind == Kind::Directory).then_some(gfid));
        for dir in dirs.into_iter().filter(|dir| *dir != Gfid::ROOT) {
            let home = site.with(|engine, _| Ok(engine.store().meta(&dir)?.home))?;
            // The directory may be on its way to another home itself.
            let ensured = directories::ensure_dir(site.volume, to, ObjectRef { gfid: dir, home }).await;
            if ensured.is_err_and(|error| error == Errno::ESTALE) {
                Box::pin(stranded::rescue_below(site, ObjectRef { gfid: dir, home })).await;
                return Err(Refused::Busy);
            }
            ensured?;
        }
        Ok(())
    }

    /// Gives the destination the directories and the data.
    async fn stage(&mut self, site: Site<'_>, pace: &dyn Pace) -> Result<(), Refused> {
        let Candidate { gfid, kind, to, amount, .. } = self.what;
        self.ensure_dirs(site).await?;
        if kind == Kind::Directory {
            return Ok(());
        }
        let target = match kind {
            Kind::Symlink => site.with(|engine, _| Ok(engine.store().image(&gfid)?))?.target,
            _ => Vec::new(),
        };
        self.note_asked(site, to);
        let stage = Call::Stage { tx: self.tx.id, from: site.set, gfid, kind, target, bytes: amount.bytes };
        if let Reply::Busy = ask(site.volume, to, stage).await? {
            return Err(Refused::Busy);
        }
        match &mut self.copy {
            Some(copy) => copy.converge(site, pace).await,
            None => Ok(()),
        }
    }

    /// Whether a followed object is part of transactions that can still be undone. If so, it joins no further ones.
    fn awaits_transactions(&self, site: Site<'_>) -> bool {
        let gfid = self.what.gfid;
        let awaits = site.with(|engine, _| {
            let awaits = engine.transit().followed.contains_key(&gfid) && engine.held().concerns(&gfid);
            if awaits {
                engine.keep_names(gfid);
            }
            Ok(awaits)
        });
        awaits == Ok(true)
    }

    async fn outrun_writers(&mut self, site: Site<'_>) -> Result<(), Refused> {
        let Some(copy) = &mut self.copy else { return Ok(()) };
        copy.outrun_writers(site).await
    }

    /// From now on nothing changes the object, opens it or locks it.
    fn seal(&mut self, site: Site<'_>) -> Result<Image, Refused> {
        let (gfid, mut state) = (self.what.gfid, site.volume.lock());
        let engine = source(&mut state, site.set)?;
        refresh_names(engine, &mut self.what)?;
        check_names(engine, &self.what)?;
        if engine.store().meta(&gfid).is_ok_and(|meta| meta.flags & IS_RESIZING != 0) {
            // The truncation's result stays on this set, which would answer its retry before all parts are truncated.
            engine.store().note_if_resizing(gfid);
            return Err(Refused::Busy);
        }
        let image = steps::image_of(engine, &gfid)?;
        engine.seal(self.tx.id, gfid).map_err(|_| Refused::Unavailable)?;
        self.holders = state.clients.holders_of(&gfid);
        // A lock that is granted here from now on would not be known at the destination.
        state.locks.with(|locks| locks.turn_away(gfid));
        Ok(image)
    }

    /// Seals the object, completes the copy, and prepares all participants.
    async fn prepare(&mut self, site: Site<'_>) -> Result<(), Refused> {
        if !self.copy.as_ref().map_or(Ok(true), |copy| copy.may_be_sealed(site))? {
            return Err(Refused::WrittenTooFast);
        }
        let mut image = self.seal(site)?;
        let more_xattrs = xattrs::split_off(&mut image);
        if !more_xattrs.is_empty() && !is_upgraded(site.volume) {
            return Err(Refused::TooLarge);
        }
        if let Some(copy) = &mut self.copy {
            copy.catch_up(site, None).await?;
            copy.finish_check(site).await?;
        }
        agreement::check_object(site, self.what.gfid, &self.what.places).await?;
        let parts = self.parts(site, &image)?;
        if site.with(|engine, _| Ok(engine.transit().followed.contains_key(&self.what.gfid)))? {
            self.ensure_dirs(site).await?;
            // The last rename before the seal may still hold a name.
            for (set, items) in &parts {
                let items = items.iter().filter(|item| matches!(item, Item::Name { .. })).cloned().collect();
                site.volume.peer(*set, PeerCall::Await { tx: self.tx.id, items }).await?;
            }
        }
        parts.keys().for_each(|set| self.note_asked(site, *set));
        let hold = |(set, items): (&SetId, &Vec<Item>)| {
            let image = (*set == self.what.to).then(|| image.clone());
            ask(site.volume, *set, Call::Hold { tx: self.tx.id, from: site.set, items: items.clone(), image })
        };
        let answers = join_all(parts.iter().map(hold)).await;
        let own = Old::Claim(Claim { gfid: self.what.gfid.0, home: site.set });
        for ((set, items), answer) in parts.into_iter().zip(answers) {
            match answer? {
                Reply::Held { is_held: false, .. } => {}
                Reply::Held { olds, life, .. } if olds.iter().all(|old| *old == own) => {
                    self.lives.insert(set, life);
                    self.participants.push((set, items));
                }
                Reply::Held { olds, .. } if olds.iter().any(|old| self.is_missing_claim(site, old)) => {
                    self.lacks_claim = true;
                    return Err(Refused::Busy);
                }
                _ => return Err(Refused::Busy),
            }
        }
        // The destination is finished first, so that a claim never leads to a set that has not got the object.
        self.participants.sort_by_key(|(set, _)| *set != self.what.to);
        Ok(xattrs::send(site, self.what.to, xattrs::Owner::Prepared(self.tx.id, self.what.gfid), &more_xattrs).await?)
    }

    /// What each set has to do.
    fn parts(&self, site: Site<'_>, image: &Image) -> Result<BTreeMap<SetId, Vec<Item>>, Refused> {
        let Candidate { gfid, kind, to, .. } = self.what;
        let (listed, _) = relink::split(&self.what.places);
        let (places, holders) = (listed.to_vec(), self.holders.clone());
        let role = Role::Arrive(Arrival { kind, places, holders, mtime: image.mtime });
        let mut parts = BTreeMap::from([(to, vec![Item::Handover { gfid: gfid.0, role }])]);
        if kind == Kind::Directory {
            for set in live_sets(site.volume).into_iter().filter(|set| ![site.set, to].contains(set)) {
                parts.insert(set, vec![Item::Handover { gfid: gfid.0, role: Role::Redirect(to) }]);
            }
        }
        let map = site.map();
        for place in listed {
            let owner = map.layout.dentry_set(&place.parent(), &Name::new(place.name.clone())?);
            if owner == site.set {
                // The seal protects such a name, and the commit gives it a claim.
                continue;
            }
            let new = (owner != to).then_some(Claim { gfid: gfid.0, home: to });
            let old = Old::Claim(Claim { gfid: gfid.0, home: site.set });
            parts.entry(owner).or_default().push(Item::Name { place: place.clone(), new, old });
        }
        Ok(parts)
    }

    /// `flushed` has the life in which each set was flushed. One that has restarted since it prepared may have lost data.
    fn commit(&mut self, site: Site<'_>, flushed: &BTreeMap<SetId, u64>) -> Result<(), Refused> {
        if self.lives.iter().any(|(set, life)| flushed.get(set) != Some(life)) {
            return Err(Refused::Unavailable);
        }
        let (tx, mut state) = (self.tx.id, site.volume.lock());
        if !state.clients.holders_of(&self.what.gfid).iter().all(|client| self.holders.contains(client)) {
            return Err(Refused::Busy);
        }
        placement::check_source(state.set(site.set)?, &self.what)?;
        let blame = |error: Stop| if error == Errno::ENOSPC { Refused::SourceFull } else { error.into() };
        let now = state.now();
        let engine = source(&mut state, site.set)?;
        engine.coordinator().check_undecided(&tx)?;
        check_names(engine, &self.what)?;
        for place in relink::split(&self.what.places).0 {
            if engine.transit().check_owner(site.set, place).is_ok() {
                relink::redirect(engine, now, place, Claim { gfid: self.what.gfid.0, home: self.what.to })
                    .map_err(blame)?;
            }
        }
        self.may_abort = false;
        coordinator::decide_handover(engine, now, tx, self.participants.clone()).map_err(blame)
    }

    /// If this fails, the handover is committed all the same, and `departure::resume` goes on with it.
    fn depart(&self, site: Site<'_>, flushed: Result<(), Stop>) {
        let tx = self.tx.id;
        let departed = site.with(|engine, now| {
            let departed = flushed.and_then(|()| match engine.transit().withheld.get(&tx) {
                Some(Withheld::Flushing) => departure::depart(engine, now, &tx),
                // This member has lost and regained the lead since the commit.
                Some(Withheld::Recovered | Withheld::Relinking { .. }) | None => Ok(()),
            });
            engine.switch_withheld(tx, Withheld::Flushing, Withheld::Recovered);
            departed
        });
        if let Err(error) = departed {
            tracing::info!(set = %site.set, gfid = %self.what.gfid, "a committed move will be completed later: {error}");
        }
    }

    async fn abort_if_failed(&mut self, site: Site<'_>) {
        let (tx, gfid) = (self.tx.id, self.what.gfid);
        if self.outcome.is_ok() {
            return;
        }
        // A set that is not led here any more has forgotten both.
        site.with(|engine, _| {
            if coordinator::abandon(engine, &tx) {
                engine.end_departure(tx, gfid);
            }
            Ok(())
        })
        .ok();
        // A participant that is not told asks within a second.
        let asked = std::mem::take(&mut self.asked).into_iter().filter(|_| self.may_abort);
        let abort = |set| site.volume.peer(set, PeerCall::Finish { tx, is_committed: false, items: Vec::new() });
        join_all(asked.map(abort)).await;
    }
}
