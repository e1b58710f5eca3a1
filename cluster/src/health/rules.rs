//! Turns observations into problems.

use super::groups::list_names;
use super::{Observed, ObservedVolume, Problem, Verdict};
use crate::coding::{self, Group};
use crate::set_report::SetReport;
use crate::snapshot::healing;
use crate::snapshot::{drained, schedule};
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::health::misplaced::Misplaced;
use brickfs_common::health::{Cause, Fault, Impact};
use brickfs_common::scrub::damage::has_unreadable;
use brickfs_common::size_text::size;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Finds everything that makes data unreadable, unwritable or less protected than configured.
pub fn judge(observed: &Observed) -> Verdict {
    let mut problems: Vec<Problem> = cluster_faults(observed).into_iter().map(|fault| problem(fault, None)).collect();
    let mut sets = BTreeMap::new();
    for volume in &observed.volumes {
        let (map, mut reports) = (&volume.state.map, Vec::new());
        for fault in volume_faults(volume, observed.now_ms) {
            let mut problem = problem(fault, Some(&map.name));
            if problem.cause == Cause::DrainedBrickDown && volume.state.coding.is_some() {
                problem.fix = "bring back its node and its disk, or delete the snapshots that it serves".to_owned();
            }
            problems.push(problem);
        }
        problems.extend(healing::volume_fault(&volume.state).map(|fault| problem(fault, Some(&map.name))));
        let damage = crate::scrub::images::faults(&volume.state, &volume.bricks);
        problems.extend(damage.into_iter().map(|fault| problem(fault, Some(&map.name))));
        for group in Group::all(&volume.state).filter(|_| volume.state.started) {
            let of_group = |fault| Problem { set: Some(group.sets[0].id), ..problem(fault, Some(&map.name)) };
            problems.extend(group.faults(volume).into_iter().map(of_group));
        }
        for set in map.live_sets() {
            let view = SetView { volume, set, has_majority: observed.raft.no_majority.is_none() };
            if volume.state.started {
                problems.extend(view.problems());
            }
            reports.extend((set.members.len() > 1).then(|| view.report()));
        }
        sets.insert(map.name.clone(), reports);
    }
    problems.extend(observed.spare_faults.iter().map(|(volume, fault)| problem(fault.clone(), volume.as_deref())));
    let misplaced = observed.misplaced();
    problems.iter_mut().for_each(|problem| advise_on_misplaced(problem, &misplaced));
    problems.sort_by_key(|problem| Reverse(problem.impact));
    Verdict { problems, sets }
}

/// The usual fixes would give up a brick whose disk only has to be mounted elsewhere.
fn advise_on_misplaced(problem: &mut Problem, misplaced: &[Misplaced]) {
    if let Some(found) = Misplaced::parse(&problem.message) {
        problem.fix = found.fix();
        problem.message = problem.message.replace(&found.to_string(), &found.observation());
    } else if problem.cause == Cause::DrainedBrickDown
        && let Some(found) = misplaced.iter().find(|it| problem.message.contains(&format!(" {} ", it.home)))
    {
        problem.fix = found.to_string();
    }
}

fn problem(Fault { cause, message }: Fault, volume: Option<&str>) -> Problem {
    let (impact, fix) = (cause.least_impact(), cause.fix(volume.unwrap_or_default()));
    Problem { cause, impact, volume: volume.map(str::to_owned), set: None, brick: None, message, fix }
}

fn cluster_faults(Observed { raft, nodes, .. }: &Observed) -> Vec<Fault> {
    let mut faults = Vec::new();
    if let Some(lost) = &raft.no_majority {
        let message =
            format!("there is no majority of the {} voters; missing: {}", lost.voters, lost.missing.join(", "));
        faults.push(Fault::new(Cause::NoMajority, message));
    } else if raft.leader.is_none() {
        faults.push(Fault::new(Cause::NoLeader, "there is no Raft leader"));
    } else if raft.are_voters_changing {
        faults.push(Fault::new(Cause::VotersChanging, "the voters do not match the cluster's nodes yet"));
    }
    for node in &raft.stopped_on {
        faults.push(Fault::new(Cause::RaftStopped, format!("Raft has stopped on {node}")));
    }
    for node in &raft.stuck_on {
        faults.push(Fault::new(Cause::RaftStuck, format!("{node} has stopped following the Raft log")));
    }
    for node in &raft.full_on {
        faults.push(Fault::new(Cause::StateDiskFull, format!("the disk of the state directory is full on {node}")));
    }
    for node in nodes.iter().filter(|node| !node.is_reachable || !node.unreachable_from.is_empty()) {
        let others: Vec<&str> = node.unreachable_from.iter().map(|it| it.from.as_str()).collect();
        let from = if node.is_reachable { format!(" from {}", list_names(&others)) } else { String::new() };
        faults.push(Fault::new(Cause::NodeUnreachable, format!("{} is unreachable{from}", node.name)));
    }
    if !raft.is_confirmed {
        faults.push(Fault::new(Cause::Unconfirmed, "no Raft leader has confirmed this node's state"));
    }
    faults
}

fn volume_faults(volume: &ObservedVolume, now_ms: u64) -> Vec<Fault> {
    if !volume.state.started {
        return vec![Fault::new(Cause::Stopped, "the volume is stopped")];
    }
    let paths = volume.broken_paths.iter();
    paths
        .map(|path| Fault::new(Cause::BrokenPath, format!("mount {} cannot reach {}", path.mount, path.node)))
        .chain(schedule::fault(&volume.state).or_else(|| schedule::stall(&volume.state, now_ms)))
        .chain(drained::faults(&volume.state))
        .chain(crate::mirror::report::faults(&volume.state.mirrors, now_ms))
        .collect()
}

fn name_of(member: &MemberMap) -> String {
    format!("{}:{}", member.node_name, member.path)
}

/// One set, with what is known about its bricks.
struct SetView<'a> {
    volume: &'a ObservedVolume,
    set: &'a SetMap,
    has_majority: bool,
}

impl SetView<'_> {
    fn problems(&self) -> Vec<Problem> {
        let of_set = |fault| Problem { set: Some(self.set.id), ..problem(fault, Some(&self.volume.state.map.name)) };
        let mut problems: Vec<Problem> = self.set_faults().into_iter().map(of_set).collect();
        for member in self.set.bricks() {
            let of_brick = |fault| Problem { brick: Some(name_of(member)), ..of_set(fault) };
            if let Some(mut problem) = self.absence(member).map(of_brick) {
                if problem.impact != Impact::Unknown {
                    problem.impact = problem.impact.max(self.impact());
                }
                if problem.cause == Cause::NotServed && self.set.members.len() == 1 {
                    // Only replicas can be refilled.
                    problem.fix =
                        "mount or repair its disk; if the brick does not return, stop and start the volume".to_owned();
                }
                let is_needed = Group::of(&self.volume.state, self.set.id).is_some_and(|it| it.needs(member.brick));
                if is_needed && matches!(problem.cause, Cause::NotServed | Cause::DiskFailed) {
                    problem.fix =
                        "repair its disk and mount it again, because its group needs its fragments; reset or \
                                   replace it only if the disk is lost for good"
                            .to_owned();
                }
                problems.push(problem);
            }
            for mut problem in self.brick_faults(member).into_iter().map(of_brick) {
                if problem.cause == Cause::Full && !self.set.in_sync.contains(&member.brick) {
                    // The set accepts writes without it.
                    problem.impact = Impact::Degraded;
                }
                let replaced = self.set.incoming.as_ref().filter(|it| it.member.brick == member.brick);
                if let (Cause::Full, Some(old)) = (problem.cause, replaced.and_then(|it| self.set.member(it.replaces)))
                {
                    problem.fix = format!(
                        "grow its file system, or cancel with 'brickctl volume replace-brick {} {} --stop' and use a larger \
                         disk; writes can fail until then",
                        self.volume.state.map.name,
                        name_of(old)
                    );
                }
                problems.push(problem);
            }
        }
        problems
    }

    fn set_faults(&self) -> Vec<Fault> {
        let mut faults = Vec::from_iter(self.set.describe_recall().map(|why| Fault::new(Cause::Restored, why)));
        if has_unreadable(self.set, &self.volume.bricks) {
            let message = "some data fails its checksums and has no good replica, so reading it gives EIO";
            faults.push(Fault::new(Cause::CorruptData, message));
        }
        faults.extend(crate::spares::returns::faults(self.volume, self.set));
        let statuses = self.set.bricks().filter_map(|member| self.volume.bricks.get(&member.brick));
        for fault in statuses.flat_map(|status| &status.set_faults) {
            if !faults.contains(fault) {
                faults.push(fault.clone());
            }
        }
        faults
    }

    /// Why the set cannot count on a brick. What its node says now is more exact than the reason in the map.
    fn absence(&self, member: &MemberMap) -> Option<Fault> {
        let (set, brick, outage) = (self.set, member.brick, self.volume.outage(member));
        if let Some(recall) = set.describe_recall() {
            return outage.filter(|fault| fault.message != recall);
        }
        let from_map = if set.held.contains_key(&brick) {
            Some(Fault::new(Cause::Held, "it has dropped out, and its set cannot spare it"))
        } else if !set.in_sync.contains(&brick) || self.volume.backlog(set.primary, brick).is_some() {
            Some(Fault::new(Cause::OutOfSync, "it does not have all the data of its set yet"))
        } else if brick == set.primary && self.lacks_primary() {
            Some(Fault::new(Cause::NoPrimary, "it is the primary, but does not serve yet"))
        } else {
            None
        };
        if self.is_down(member) { outage } else { from_map.or(outage) }
    }

    fn brick_faults(&self, member: &MemberMap) -> Vec<Fault> {
        let Some(status) = self.volume.bricks.get(&member.brick) else { return Vec::new() };
        let mut faults = status.faults.clone();
        faults.extend(healing::brick_fault(&self.volume.state, self.set.id, member));
        faults.extend(coding::brick_faults(self.volume, member));
        if status.is_full {
            let snapshots = &self.volume.state.snapshots;
            let hint = match (snapshots.restored > Some(snapshots.dropped_up_to), snapshots.all.is_empty()) {
                (true, _) => "; 'brickctl snapshot drop-previous' frees the contents from before the last restore",
                (false, false) => "; deleted files keep their space until their snapshots are deleted too",
                (false, true) => "",
            };
            let effect = match self.set.in_sync.contains(&member.brick) {
                true => "writes to its set fail with ENOSPC",
                false => "it may lack the space to catch up",
            };
            faults.push(Fault::new(Cause::Full, format!("full, so {effect}{hint}")));
        }
        if !status.damage.is_empty() {
            faults.push(Fault::new(Cause::Damaged, format!("objects with damaged metadata: {}", status.damage.len())));
        }
        if let Some(ledger) = &status.ledger {
            if ledger.damaged_ranges > 0 && self.set.bricks().count() > 1 {
                let message = format!("{} of its data fails its checksums", size(ledger.damaged_bytes));
                faults.push(Fault::new(Cause::CorruptReplica, message));
            }
            // A full or failed disk is reported as such.
            if let Some(error) = ledger.error.as_ref().filter(|_| status.online && !status.is_full) {
                faults.push(Fault::new(Cause::LedgerFailed, error));
            }
        }
        if let Some(error) = status.scrub.as_ref().and_then(|scrub| scrub.failure()) {
            faults.push(Fault::new(Cause::ScrubFailed, format!("its scrub is incomplete: {error}")));
        }
        faults
    }

    /// Whether the primary refuses requests although no in-sync brick is down.
    fn lacks_primary(&self) -> bool {
        let readiness = self.volume.bricks.get(&self.set.primary).and_then(|status| status.readiness);
        readiness.is_some_and(|readiness| !readiness.serves) && self.in_sync_but_down() == 0
    }

    fn in_sync_but_down(&self) -> usize {
        self.set
            .members
            .iter()
            .filter(|member| self.set.in_sync.contains(&member.brick) && self.is_down(member))
            .count()
    }

    fn is_down(&self, member: &MemberMap) -> bool {
        self.volume.outage(member).is_some_and(|fault| fault.cause != Cause::NoAnswer)
    }

    /// What the set can do without its absent bricks, once any failover has finished.
    fn impact(&self) -> Impact {
        let down = self.in_sync_but_down();
        let can_drop_them = self.has_majority && self.set.in_sync.len() - down >= self.set.min_in_sync();
        // A primary needs a lease from all in-sync bricks, even to read.
        match down > 0 && !can_drop_them {
            true if self.volume.stands_in && down < self.set.in_sync.len() => Impact::ReadOnly,
            true => Impact::Unavailable,
            false if self.set.is_read_only() => Impact::ReadOnly,
            false => Impact::Degraded,
        }
    }

    /// A brick with a bad disk stays in sync until a request fails on it, which in an idle set may be never.
    fn note_failed(&self, report: &mut SetReport) {
        for member in self.set.members.iter().filter(|member| !self.set.held.contains_key(&member.brick)) {
            let is_offline = self.volume.bricks.get(&member.brick).is_some_and(|status| !status.online);
            if is_offline && report.in_sync.contains(&name_of(member)) {
                report.failed.push(name_of(member));
                report.state = if self.impact() == Impact::Degraded { "degraded" } else { "read-only" }.to_owned();
            }
        }
    }

    fn report(&self) -> SetReport {
        let (mut report, volume) = (SetReport::from(self.set), self.volume);
        let lacks_disk = |member: &MemberMap| {
            volume.outage(member).is_some_and(|fault| matches!(fault.cause, Cause::NotServed | Cause::DiskHangs))
        };
        if self.has_majority {
            self.note_failed(&mut report);
            if self.set.members.iter().any(|member| self.set.held.contains_key(&member.brick) && lacks_disk(member)) {
                let advice = "mount or repair the disks of the held bricks, and the set resumes; if they are lost for \
                     good, see 'is held' in docs/troubleshooting.md";
                report.to_do = Some(advice.to_owned());
            } else {
                report.advise(&volume.state.map.name);
            }
        } else if volume.state.started {
            report.wait_for(|name| self.set.bricks().any(|member| name_of(member) == name && self.is_down(member)));
            if volume.stands_in {
                report.note_stand_in();
            }
        }
        report
    }
}
