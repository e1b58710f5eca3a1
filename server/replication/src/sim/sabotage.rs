//! Mistakes that are made on purpose, around the machines and never in them: their messages, their disks, their driver
//! and their manager lie. Each breaks one rule, and the oracle has to find it.

use super::disk::Files;
use crate::base::Admission;
use crate::member::Member;
use crate::message::{Did, MemberOutcome, Message, Ordered, Report, Reported, ToMember, ToPrimary};
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::BrickId;
use brickfs_common::membership::lease::{Grant, LEASE_MS};
use brickfs_common::membership::transition::{SetChange, apply_change};
use std::sync::Arc;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sabotage {
    None,
    /// R1: the primary takes what it sends to a member in sync for applied there.
    AcksWhatItSends,
    /// R2: a member takes effects of epochs that are over.
    TakesLowerEpochs,
    /// R3: who asks for a removal acts as if it was committed.
    RemovesBeforeTheCommit,
    /// R4: the manager promotes whoever is there.
    PromotesAnybody,
    /// R5: a primary serves whatever was granted.
    ServesWithoutGrants,
    /// PROTOCOL 1: what was in flight does not survive SIGKILL.
    ForgetsWhatWasInFlight,
    /// PROTOCOL 2: a returning member states its highest position.
    StatesItsHighest,
    /// PROTOCOL 3: a new primary knows only what it saw itself.
    AsksNobody,
    /// PROTOCOL 3: results of what did not happen are kept.
    KeepsOtherResults,
    /// PROTOCOL 4: replies go at once.
    RepliesAtOnce,
    /// PROTOCOL 15: a member does not remember what it granted.
    PromisesNothing,
    /// PROTOCOL 15: a process that starts leads without waiting for a lease.
    LeadsAtOnce,
    /// PROTOCOL 17: keys are healed while they change.
    HealsWithoutLock,
    /// PROTOCOL 17: a member applies what touches a key that is not healed, and counts it as healed.
    SkipsWhatIsDirty,
    /// PROTOCOL 2: what a member took over is not in its log.
    HealsWithoutRecord,
    /// PROTOCOL 18: the primary does not wait for who is about to join.
    ForgetsTheJoiner,
    /// PROTOCOL 21: effects are applied as they come.
    AppliesAsTheyCome,
    /// R7: an older copy of a brick counts as what it says.
    BelievesOlderCopies,
    /// PROTOCOL 35: only the primary syncs, the others say that they have.
    SyncsAlone,
    /// R1: a reply does not wait for the last backup of a chain.
    ForgetsTheLastReplica,
}

/// Each mistake, with a seed near which it is found: the search begins there.
pub const ALL: [(Sabotage, u64); 20] = [
    (Sabotage::AcksWhatItSends, 0),
    (Sabotage::TakesLowerEpochs, 66),
    (Sabotage::RemovesBeforeTheCommit, 0),
    (Sabotage::PromotesAnybody, 0),
    (Sabotage::ServesWithoutGrants, 95),
    (Sabotage::ForgetsWhatWasInFlight, 0),
    (Sabotage::StatesItsHighest, 0),
    (Sabotage::AsksNobody, 0),
    (Sabotage::KeepsOtherResults, 0),
    (Sabotage::RepliesAtOnce, 0),
    (Sabotage::PromisesNothing, 80),
    (Sabotage::LeadsAtOnce, 341),
    (Sabotage::HealsWithoutLock, 0),
    (Sabotage::SkipsWhatIsDirty, 0),
    (Sabotage::HealsWithoutRecord, 1_900),
    (Sabotage::ForgetsTheJoiner, 0),
    (Sabotage::AppliesAsTheyCome, 0),
    (Sabotage::BelievesOlderCopies, 0),
    (Sabotage::SyncsAlone, 857),
    (Sabotage::ForgetsTheLastReplica, 0),
];

impl Sabotage {
    pub fn at_death(self, files: &mut Files) {
        if self == Sabotage::HealsWithoutRecord {
            files.log.retain(|_, (_, did)| *did != Did::Healed);
        }
        if self == Sabotage::ForgetsWhatWasInFlight {
            let mark = files.mark;
            files.log.retain(|at, _| *at <= mark);
        }
    }

    pub fn lease_start(self, now_ms: u64) -> u64 {
        if self == Sabotage::LeadsAtOnce { now_ms.saturating_sub(60_000) } else { now_ms }
    }

    /// A message as the machine gets it, or what is answered instead without its knowledge.
    pub fn incoming(
        self,
        member: &Member,
        from: BrickId,
        message: Message,
    ) -> Result<(BrickId, Message), Box<Message>> {
        match (self, message) {
            (Sabotage::PromisesNothing, Message::Request(request)) => {
                let mut forgetful = member.lease().clone();
                let grant = forgetful.on_request(0, &request);
                let message = Message::Request(request);
                grant.map_or(Ok((from, message)), |grant| Err(Message::Grant(grant).into()))
            }
            (Sabotage::TakesLowerEpochs, Message::ToMember(stream, ToMember::Apply { effect, acked, .. }))
                if stream.epoch < member.stream().epoch && member.map().primary != from =>
            {
                let apply = ToMember::Apply { effect, is_dropped: false, acked };
                Ok((member.map().primary, Message::ToMember(member.stream(), apply)))
            }
            (Sabotage::AppliesAsTheyCome, Message::ToMember(stream, ToMember::Apply { effect, is_dropped, acked })) => {
                let effect = Arc::new(Ordered { after: Vec::new(), ..Ordered::clone(&effect) });
                Ok((from, Message::ToMember(stream, ToMember::Apply { effect, is_dropped, acked })))
            }
            (Sabotage::SkipsWhatIsDirty, Message::ToMember(stream, ToMember::Heal { position, key, .. }))
                if position.seq % 3 == 0 =>
            {
                let keys = vec![key];
                Err(Message::ToPrimary(stream, ToPrimary::Healed { position, keys }).into())
            }
            (Sabotage::StatesItsHighest, Message::ToPrimary(stream, ToPrimary::Report(report))) => {
                let highest = report.records.iter().map(|record| record.position).max().unwrap_or(report.mark);
                let report = Report { mark: highest, records: Vec::new(), ..*report };
                Ok((from, Message::ToPrimary(stream, ToPrimary::Report(Box::new(report)))))
            }
            (Sabotage::AsksNobody, Message::ToPrimary(stream, ToPrimary::Report(report)))
                if member.map().in_sync.contains(&from) && !report.lost_power =>
            {
                let own = member.journal().above(report.mark);
                let as_own =
                    |(position, keys, _): (_, &[_], _)| Reported { position, keys: keys.to_vec(), did: Did::Applied };
                let report = Report { records: own.map(as_own).collect(), ..*report };
                Ok((from, Message::ToPrimary(stream, ToPrimary::Report(Box::new(report)))))
            }
            (_, message) => Ok((from, message)),
        }
    }

    /// What the machine is told in the name of a member that it sends to.
    pub fn outgoing(self, member: &Member, to: BrickId, message: &Message) -> Option<(BrickId, Message)> {
        let is_in_sync = member.map().in_sync.contains(&to);
        let ((from, stream), effect) = match (self, message) {
            (Sabotage::AcksWhatItSends, Message::ToMember(stream, ToMember::Apply { effect, .. })) if is_in_sync => {
                ((to, *stream), effect)
            }
            (Sabotage::ForgetsTheJoiner, Message::ToMember(stream, ToMember::Apply { effect, .. })) if !is_in_sync => {
                ((to, *stream), effect)
            }
            (Sabotage::ForgetsTheLastReplica, Message::Forwarded(forwarded)) => {
                (*forwarded.onward.last()?, &forwarded.effect)
            }
            _ => return None,
        };
        let answered = ToPrimary::Answered { position: effect.position, outcome: MemberOutcome::Done, free: None };
        Some((from, Message::ToPrimary(stream, answered)))
    }

    pub fn forge_grants(self, member: &mut Member, now_ms: u64) {
        if self != Sabotage::ServesWithoutGrants {
            return;
        }
        let Some(request) = member.lease().request(now_ms) else { return };
        for brick in member.lease().needed().collect::<Vec<_>>() {
            let grant = Grant {
                epoch: request.epoch,
                from: brick,
                run: request.run,
                sent_ms: now_ms,
                lasts_ms: LEASE_MS,
                is_only_one: false,
            };
            member.on_message(now_ms, brick, Message::Grant(grant));
        }
    }

    pub fn commits_alone(self, member: &Member, change: &SetChange) -> Option<SetMap> {
        let SetChange::RemoveMember { brick, .. } = change else { return None };
        let map = member.map();
        let is_other = self == Sabotage::RemovesBeforeTheCommit && map.primary != *brick;
        is_other.then(|| apply_change(map, map.epoch, change).ok()).flatten()
    }

    pub fn admit(self, admission: Admission, member: &Member, now_ms: u64) -> Admission {
        match self {
            Sabotage::HealsWithoutLock if admission == Admission::Wait => member.admit(now_ms, &[], true),
            _ => admission,
        }
    }

    pub fn replies_at_once(self) -> bool {
        self == Sabotage::RepliesAtOnce
    }

    pub fn keeps_other_results(self) -> bool {
        self == Sabotage::KeepsOtherResults
    }
}
