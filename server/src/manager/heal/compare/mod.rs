//! One set compared: portions of all its objects, then what is inside those that differ, then single keys in the order of
//! effects. Only the last finds a difference; what comes before only says where to look. So nothing that is in flight is ever
//! taken for one.

mod data;
mod paths;
mod requests;

use super::jobs::Job;
use super::lost_names::Search;
use super::mend::{Mends, holders};
use super::position::Coverage;
use super::precheck::Change;
use super::session::Session;
use super::{Asker, SetNow};
use brickfs_cluster::heal_report::{DIFFERENCES_SHOWN, Difference, HealAction, MemberValue, SetCompare};
use brickfs_common::ids::{BrickId, Gfid, SetId, VolumeId};
use brickfs_common::membership::set::Standing;
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_common::volume_spec::has_checksums;
use brickfs_replication::heal::agreement::is_lost;
use brickfs_replication::heal::portion::{Suspect, compare_portions, share_done};
use brickfs_replication::heal::verdict::{Aspect, KeyState, find_differences};
use brickfs_replication::key::{Key, TO_END};
use brickfs_set::replication::comparison::{Ask, Purpose, Reply};
use brickfs_set::replication::inspect::{Answer, Question};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

/// What all members in sync have of a key.
pub(super) type States = Vec<(BrickId, KeyState)>;

/// How many differences a key has, and where the report shows them.
type Listed = (u64, Range<usize>);

/// Whether a name in a brick's root is not BrickFS's, like the `lost+found` or `aquota.user` of its file system.
pub(super) fn belongs_to_file_system(key: &Key, states: &States) -> bool {
    matches!(key, Key::Entry { parent: Gfid::ROOT, .. })
        && holders(states).is_empty()
        && states.iter().any(|(_, state)| state.is_damaged)
}

/// See the file's head.
pub struct Comparing {
    pub(super) asker: Asker,
    volume: VolumeId,
    set: SetId,
    /// The brick whose version wins where there is no majority: that of `--from`, or the primary at the start.
    pub(super) source: BrickId,
    /// Its place among the sets of the job, and their number.
    place: (u64, u64),
    /// If set, only differences through which this change could lose something count, and the first ones end the comparison.
    pub(super) change: Option<Change>,
    /// Before a change of a set that takes no writes: the bricks that answer. No failover removes the others.
    idle: Option<Vec<BrickId>>,
    action: HealAction,
    job: Arc<Job>,
    purpose: Purpose,
    pub(super) session: Session,
    pub(super) coverage: Coverage,
    /// Data is read only where the stored checksums differ or are missing.
    trusts_checksums: bool,
    /// The last file whose data has differed.
    differing_file: Option<Gfid>,
    pub(super) report: SetCompare,
    /// The keys of the differences in the report.
    pub(super) keys: Vec<Key>,
    pub(super) mends: Mends,
    /// Set if it looks for lost files.
    pub(super) search: Option<Search>,
}

impl Comparing {
    /// A compare of one set, which `source` leads.
    pub fn new(
        asker: Asker,
        volume: VolumeId,
        (set, source): (SetId, BrickId),
        action: HealAction,
        job: Arc<Job>,
    ) -> Comparing {
        let report = SetCompare {
            set,
            compared: Vec::new(),
            notes: Vec::new(),
            objects_count: 0,
            differences: Vec::new(),
            differences_count: 0,
            healed_count: 0,
        };
        Comparing {
            session: Session::new(asker.clone(), (volume, set), None),
            asker,
            volume,
            set,
            source,
            place: (0, 1),
            change: None,
            idle: None,
            action,
            job,
            purpose: Purpose::Check,
            coverage: Coverage::default(),
            trusts_checksums: false,
            differing_file: None,
            report,
            keys: Vec::new(),
            mends: Mends::new(source),
            search: None,
        }
    }

    /// As one of so many sets.
    pub fn over(self, index: usize, count: usize) -> Comparing {
        Comparing { place: (index as u64, count.max(1) as u64), ..self }
    }

    /// Says whether the operator has named the source.
    pub fn named(mut self, is_named: bool) -> Comparing {
        self.mends.is_named = is_named;
        self
    }

    /// Heals only what is certain, because no operator has chosen a source.
    pub fn unattended(mut self) -> Comparing {
        self.mends.is_unattended = true;
        self
    }

    /// As the check before a change.
    pub fn before(self, change: Change) -> Comparing {
        Comparing { change: Some(change), purpose: Purpose::Precheck, ..self }
    }

    /// Saves its position, and continues an interrupted comparison of the same `run`.
    pub fn resumable(mut self, purpose: Purpose, run: u64) -> Comparing {
        (self.purpose, self.coverage.run) = (purpose, Some(run));
        self
    }

    /// The bricks to compare.
    pub(super) fn bricks(&self, now: &SetNow) -> Vec<BrickId> {
        self.idle.clone().unwrap_or_else(|| now.set.in_sync.clone())
    }

    /// Notes whether the set has stopped or resumed taking writes.
    pub(super) fn follow_set(&mut self) -> anyhow::Result<SetNow> {
        let now = self.now()?;
        if self.change.is_none() || now.is_started && now.set.held.is_empty() {
            self.idle = None;
        } else if self.idle.is_none() {
            let can_compare = self.asker.state()?.cluster_version >= CLUSTER_VERSION_0_3;
            self.idle = Some(match &self.change {
                Some(change) if can_compare => change.comparable_bricks(&self.asker, &now)?,
                _ => Vec::new(),
            });
        }
        Ok(now)
    }

    /// The differences that count.
    fn differences(&self, states: &States) -> Vec<Aspect> {
        // The primary answers an ordered query first. It may have changed since the start.
        let primary = states.first().filter(|_| self.idle.is_none()).map_or(self.source, |(brick, _)| *brick);
        match &self.change {
            Some(change) if change.loses_nothing(states, primary) => Vec::new(),
            _ if is_lost(states) => Vec::new(),
            _ => find_differences(states),
        }
    }

    /// Compares it; what differs is healed if that was asked for.
    pub fn run(mut self) -> anyhow::Result<SetCompare> {
        if self.now()?.set.members.len() == 1 {
            return Ok(self.report);
        }
        self.begin()?;
        let mut next = Some(self.coverage.start.0);
        while let Some(from) = next {
            if self.present()?.1.len() < 2 || self.is_refused() {
                // A brick that returns before the end makes the check start again.
                self.coverage.bricks.take_if(|_| self.change.is_some());
                break;
            }
            self.reach((from, 0));
            next = self.compare_portion(from)?;
            self.note_progress(next.as_ref().map_or(1_000, share_done), None)?;
            if self.mends.are_many() {
                self.mend_all()?;
            }
        }
        let now = self.now()?;
        if self.change.is_some() && self.trusts_checksums && !self.may_trust_checksums(&now)? {
            self.report.notes.push("the stored checksums no longer suffice".to_owned());
        }
        self.mend_all()?;
        self.note_unhealed()?;
        if !self.mends.is_unattended {
            self.find_paths();
        }
        self.note_others()?;
        super::publish::differences(
            &self.asker,
            &self.now()?,
            &self.report,
            self.change.is_none() && !self.skips_data(),
        );
        let has_read_all = self.change.is_none() && !self.mends.is_unattended;
        let is_equal = self.report.notes.is_empty() && self.report.differences_count == self.report.healed_count;
        if let Some(age) = self.coverage.age().filter(|_| has_read_all && is_equal) {
            super::publish::intact(&self.asker, &self.now()?, age);
        }
        if has_read_all && is_equal {
            // A lookup may find the names that a listing of the brick cannot read, so the replicas seem equal.
            let now = self.now()?;
            let note = |brick| format!("{} has damaged directories: repair its file system", now.name(brick));
            self.report.notes.extend(self.session.end().into_iter().map(note));
        }
        Ok(self.report)
    }

    fn begin(&mut self) -> anyhow::Result<()> {
        let now = self.follow_set()?;
        self.session = Session::new(self.asker.clone(), (self.volume, self.set), Some(self.purpose));
        self.trusts_checksums = self.may_trust_checksums(&now)?;
        if let Some(change) = &self.change {
            self.coverage.run = Some(change.run(self.trusts_checksums));
            if self.bricks(&now).len() < 2 {
                return Ok(());
            }
        }
        self.resume()
    }

    /// Checking the data against its checksums is the scrub's work. An operator's comparison reads it anyway.
    fn may_trust_checksums(&self, now: &SetNow) -> anyhow::Result<bool> {
        let suffice = |change: &Change| now.is_started && change.spares_data(&self.bricks(now));
        Ok(self.has_checksums()? && self.change.as_ref().map_or(self.mends.is_unattended, suffice))
    }

    /// Whether a difference forbids the change.
    fn is_refused(&self) -> bool {
        self.change.is_some() && self.report.differences_count > 0
    }

    /// Returns where the next portion begins.
    fn compare_portion(&mut self, from: Gfid) -> anyhow::Result<Option<Gfid>> {
        let read = |reply| if let Reply::Portion(portion) = reply { Some(portion) } else { None };
        let skips_data = self.skips_data();
        let (_, portions) = self.ask_in_sync(Ask::Portion(from, self.trusts_checksums || skips_data), read)?;
        let ((suspects, until), earlier) = (compare_portions(&portions), self.report.objects_count);
        let items = portions.first().map_or(&[][..], |portion| &portion.items[..]);
        let count_to =
            |end: Option<Gfid>| earlier + items.partition_point(|it| end.is_none_or(|end| it.gfid < end)) as u64;
        for suspect in suspects.into_iter().filter(|it| !skips_data || it.is_object || it.names.is_some()) {
            self.report.objects_count = count_to(Some(suspect.gfid));
            self.reach((suspect.gfid, 0));
            self.note_progress(share_done(&suspect.gfid), None)?;
            self.look_into(&suspect)?;
        }
        self.report.objects_count = count_to(until);
        Ok(until)
    }

    /// Like `run`, for the attributes and the data of some files. Reads wait for it, so it has no job and publishes nothing.
    pub fn run_on(mut self, files: &BTreeSet<Gfid>) -> anyhow::Result<SetCompare> {
        for gfid in files {
            self.look_into(&Suspect { gfid: *gfid, is_object: true, has_data: true, names: None })?;
        }
        self.mend_all().map(|()| self.report)
    }

    pub(super) fn now(&self) -> anyhow::Result<SetNow> {
        let now = self.asker.set_now(self.volume, self.set)?;
        anyhow::ensure!(now.is_started || self.change.is_some(), "the volume was stopped meanwhile");
        Ok(now)
    }

    fn has_checksums(&self) -> anyhow::Result<bool> {
        Ok(self.asker.state()?.volume_by_id(self.volume).is_some_and(|volume| has_checksums(&volume.map.options)))
    }

    pub(super) fn note_progress(&self, share: u16, doing: Option<String>) -> anyhow::Result<()> {
        let done = (self.place.0 * 1_000 + u64::from(share)) / self.place.1;
        self.job.note(|now| {
            (now.set, now.done_permille) = (self.set, done.min(1_000) as u16);
            now.differences_count = now.differences_count.max(self.report.differences_count);
            now.doing = doing;
        })
    }

    /// Says of whom nothing, or not everything, is known.
    fn note_others(&mut self) -> anyhow::Result<()> {
        let now = self.now()?;
        let compared = self.coverage.bricks.clone().unwrap_or_default();
        for member in &now.set.members {
            let name = now.name(member.brick);
            if compared.contains(&member.brick) {
                self.report.compared.push(name);
                continue;
            }
            let bricks = self.bricks(&now);
            if self.change.is_some() && (bricks.len() < 2 || !bricks.contains(&member.brick)) {
                continue;
            }
            let why = match now.set.standing(member.brick) {
                // Of the others it is said why there was nobody to compare it with.
                Some(Standing::InSync) if now.set.in_sync.len() == 1 => continue,
                Some(Standing::InSync) => "was not in sync throughout: it was not compared in full",
                Some(Standing::CatchingUp) => "is catching up: it was not compared",
                Some(Standing::Out) | None => "is out of sync: it was not compared",
            };
            self.report.notes.push(format!("{name} {why}"));
        }
        Ok(())
    }

    fn look_into(&mut self, suspect: &Suspect) -> anyhow::Result<()> {
        let (gfid, mut object) = (suspect.gfid, None);
        if suspect.is_object {
            let key = Key::Object { gfid };
            let states = self.compare_exactly(std::slice::from_ref(&key))?.pop().unwrap_or_default();
            if is_lost(&states) {
                return self.look_into_names(suspect);
            }
            let is_other = |state: &KeyState| state.is_damaged || state.aspects.first() != states[0].1.aspects.first();
            let is_missing = states.iter().any(|(_, state)| is_other(state));
            // If the missing replica is the one to be given up, the data of the others still has to agree.
            if is_missing && !self.differences(&states).is_empty() {
                self.take(&key, &states)?;
                let holders: Vec<BrickId> = holders(&states).into_iter().map(|(brick, _)| brick).collect();
                let differ =
                    suspect.has_data && holders.len() > 1 && self.look_into_data(gfid, 0..u64::MAX, Some(&holders))?;
                if differ && self.action == HealAction::Full {
                    self.mends.note_disputed_file(&holders);
                }
                // Who gets the object gets all of its data.
                self.mend_beside(&Key::Data { gfid, start: 0, end: TO_END }, &states);
                return self.look_into_names(suspect);
            }
            self.mends.distrust_outdated(gfid, &states);
            object = self.list(&key, &states)?.map(|listed| (key, states, listed));
        }
        if suspect.has_data && object.is_some() {
            self.look_into_data(gfid, 0..u64::MAX, None)?;
        } else if suspect.has_data && !self.skips_data() {
            self.look_into_spans(gfid)?;
        }
        // The attributes come last, because the checksums may have shown which size is right.
        if let Some((key, states, listed)) = object.filter(|_| self.action == HealAction::Full) {
            self.repair_end(gfid, &states)?;
            self.mend_if_different(&key, &states, listed)?;
        }
        self.look_into_names(suspect)
    }

    /// Notes in what members differ of a key, if they do.
    pub(super) fn take(&mut self, key: &Key, states: &States) -> anyhow::Result<()> {
        if let Some((count, shown)) = self.list(key, states)?.filter(|_| self.action == HealAction::Full) {
            self.mends.add(key, states, count, shown);
        }
        Ok(())
    }

    /// Adds the differences of a key to the report, if it has any.
    fn list(&mut self, key: &Key, states: &States) -> anyhow::Result<Option<Listed>> {
        let aspects = self.differences(states);
        if aspects.is_empty() {
            return Ok(None);
        }
        self.raise_alarm(states)?;
        let now = self.now()?;
        let first = self.report.differences.len();
        self.report.differences_count += aspects.len() as u64;
        for Aspect { what, values } in &aspects {
            if self.report.differences.len() < DIFFERENCES_SHOWN {
                let value =
                    |(brick, has): &(BrickId, String)| MemberValue { brick: now.name(*brick), has: has.clone() };
                let gfid = match key {
                    Key::Entry { parent, .. } => *parent,
                    Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } => *gfid,
                };
                let (path, members) = (None, values.iter().map(value).collect());
                self.report.differences.push(Difference { path, gfid, what: what.clone(), members, is_healed: false });
                self.keys.push(key.clone());
            }
        }
        Ok(Some((aspects.len() as u64, first..self.report.differences.len())))
    }

    /// Repairs the data around an offset by its checksums, which needs no vote and takes no brick out of sync.
    /// Returns whether a replica was damaged.
    fn repair(&mut self, gfid: Gfid, offset: u64) -> anyhow::Result<bool> {
        if !self.has_checksums()? {
            return Ok(false);
        }
        let read = |answer| if let Answer::Repaired(damaged) = answer { Some(damaged) } else { None };
        let damaged = self.ask_primary(&Question::Repair(gfid, offset), read)?;
        self.mends.distrust(gfid, damaged.iter().copied());
        Ok(!damaged.is_empty())
    }

    /// The same where the shortest copy of a file ends. Zeros that were added or removed there are no difference in data.
    fn repair_end(&mut self, gfid: Gfid, states: &States) -> anyhow::Result<()> {
        let sizes = find_differences(states).into_iter().filter(|it| it.what == "size").flat_map(|it| it.values);
        sizes.filter_map(|(_, size)| size.parse().ok()).min().map_or(Ok(()), |end| self.repair(gfid, end).map(drop))
    }

    /// Has a key healed, unless a repair has made it equal on the bricks of `before`. Returns whether it still differs.
    fn mend_if_different(&mut self, key: &Key, before: &States, (count, shown): Listed) -> anyhow::Result<bool> {
        let mut states = self.compare_exactly(std::slice::from_ref(key))?.pop().unwrap_or_default();
        states.retain(|(brick, _)| before.iter().any(|(other, _)| other == brick));
        let differs = states.len() < before.len() || !find_differences(&states).is_empty();
        match differs {
            true => self.mends.add(key, &states, count, shown),
            false => self.note_healed(count, shown),
        }
        Ok(differs)
    }

    fn note_unrepaired(&mut self) {
        let note = "some data fails its checksums and could not be repaired: see 'brickctl volume scrub VOLUME status'";
        if !self.report.notes.iter().any(|other| other == note) {
            self.report.notes.push(note.to_owned());
        }
    }

    pub(super) fn note_healed(&mut self, count: u64, shown: Range<usize>) {
        self.report.healed_count += count;
        self.report.differences[shown].iter_mut().for_each(|difference| difference.is_healed = true);
    }

    /// Has a key healed that is no difference of its own.
    fn mend_beside(&mut self, key: &Key, states: &States) {
        if self.action == HealAction::Full {
            self.mends.add(key, states, 0, 0..0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_replication::heal::verdict::NOTHING;

    const BRICKS: [BrickId; 3] = [BrickId([0; 16]), BrickId([1; 16]), BrickId([2; 16])];

    #[test]
    fn a_foreign_file_in_the_root_of_a_brick_belongs_to_its_file_system_whatever_its_name() {
        // `!` is a file that BrickFS did not create.
        let belongs = |parent: Gfid, values: [&str; 2]| {
            let state = |it: &str| KeyState { aspects: vec![("name".into(), it.into())], is_damaged: it == "!" };
            let states: States = BRICKS.into_iter().zip(values.map(state)).collect();
            belongs_to_file_system(&Key::Entry { parent, name: b"aquota.user".to_vec() }, &states)
        };
        assert!(belongs(Gfid::ROOT, ["!", NOTHING]));
        assert!(!belongs(Gfid::ROOT, ["!", "file 1"]) && !belongs(Gfid([7; 16]), ["!", NOTHING]));
    }
}
