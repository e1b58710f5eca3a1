//! The mount's permit to queue changes, and the space that they may take. No I/O; the clock comes in.
//!
//! ```text
//!       first use          all nodes grant it          recalled, unused, not renewed, or a change has failed
//! Idle ───────────▶ Asking ──────────────────▶ Held ──────────────────────────────────────────────────────▶ Draining
//!  ▲                   │ refused                                                                                │
//!  └───────────────────┴────────────────────────────────────────────────────────────────── the backlog is empty ┘
//! ```

use brickfs_common::attr::Timestamp;
use brickfs_common::fop::Fop;
use brickfs_common::quota::{BLOCK_BYTES, Project, Usage};
use brickfs_common::writeback::{Offer, Tag};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a grant counts, from its request. Servers keep a permit for the client's lease, which is three times as long.
const TERM: Duration = Duration::from_secs(5);
/// How often the permit is renewed, and the room of a quota is asked for.
const RENEW_EVERY: Duration = Duration::from_millis(500);
/// After a crash of this mount, others wait for its permit. So one that is not used is returned.
const UNUSED_MAX: Duration = Duration::from_secs(10);
/// The pause after a refusal.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// How long the room of a quota is relied on.
const QUOTA_LASTS: Duration = Duration::from_secs(2);
const QUOTAS_MAX: usize = 1024;
/// The part of a set's free space that is left to other mounts, whatever `min-free-disk` is.
const DISK_MARGIN: Usage = Usage { bytes: 64 << 20, inodes: 16_384 };

/// What a permit depends on besides its term: `Backend::session`, and for how long the machine has been suspended.
#[derive(Clone, Copy, Default)]
pub struct Circumstances {
    pub session: u64,
    pub slept: Duration,
}

/// A question about free space that is on its way.
#[derive(Clone, Copy)]
pub struct Question {
    tag: Tag,
    sent: Instant,
    /// `Permit::settled` at that time. The answer accounts for that much.
    settled: Usage,
}

#[derive(Clone, Copy)]
enum Stage {
    Idle,
    Asking(Tag),
    Held { tag: Tag, until: Instant, used: Instant },
    Draining(Tag),
}

/// What is known of the quotas above one project.
struct Quota {
    asked: Instant,
    /// When the last answered question was sent, and how far `Permit::charged` may grow by it.
    ceiling: Option<(Instant, Usage)>,
}

/// See the module.
pub struct Permit {
    stage: Stage,
    circumstances: Circumstances,
    /// When the nodes were last asked, and whether they have yet to answer.
    asked: Option<(Instant, bool)>,
    was_refused: bool,
    /// The servers' time at a local time.
    clock: Option<(Instant, Timestamp)>,
    /// The growth of all changes that the mount has accepted, and of those that have their replies.
    charged: Usage,
    settled: Usage,
    /// How far `charged` may grow, as far as the disks are concerned.
    ceiling: Usage,
    quotas: BTreeMap<Project, Quota>,
}

/// The most that a change adds to a disk or a quota.
pub fn growth_of(fop: &Fop) -> Usage {
    match fop {
        Fop::Make { .. } => Usage { bytes: BLOCK_BYTES, inodes: 1 },
        Fop::Write { data, .. } => Usage { bytes: data.len() as u64, inodes: 0 },
        // These can be of any size, and the sums must not overflow.
        Fop::Fallocate { length, .. } | Fop::CopyRange { length, .. } => {
            Usage { bytes: *length.min(&(1 << 32)), inodes: 0 }
        }
        _ => Usage::NONE,
    }
}

impl Default for Permit {
    fn default() -> Permit {
        let (circumstances, asked, was_refused, clock, charged, settled, ceiling, quotas) = Default::default();
        Permit { stage: Stage::Idle, circumstances, asked, was_refused, clock, charged, settled, ceiling, quotas }
    }
}

impl Permit {
    /// The tag that the nodes have to know.
    pub fn tag(&self) -> Option<Tag> {
        match self.stage {
            Stage::Idle => None,
            Stage::Asking(tag) | Stage::Held { tag, .. } | Stage::Draining(tag) => Some(tag),
        }
    }

    /// The tag under which changes may be queued, provided that `has_lapsed` is false.
    pub fn held(&self) -> Option<Tag> {
        self.tag().filter(|_| matches!(self.stage, Stage::Held { .. }))
    }

    /// Whether a permit that is held has to end. After a new session, a node may have been without it for a while.
    pub fn has_lapsed(&self, now: Instant, Circumstances { session, slept }: Circumstances) -> bool {
        let Stage::Held { until, used, .. } = self.stage else { return false };
        let has_slept = slept > self.circumstances.slept + Duration::from_millis(100);
        now >= until || now >= used + UNUSED_MAX || session != self.circumstances.session || has_slept
    }

    /// Begins to ask for a permit, if there is none. Also returns whether the answer is worth waiting for.
    pub fn ask(&mut self, random: impl FnOnce() -> u64, now: Instant, by: Circumstances) -> Option<(Question, bool)> {
        if let (Stage::Asking(tag), false) = (self.stage, self.was_refused) {
            // Another program was first. This one needs an answer too.
            return Some((Question { tag, sent: now, settled: self.settled }, true));
        }
        let is_pausing = self.was_refused && self.asked.is_some_and(|(asked, _)| now < asked + RETRY_AFTER);
        if !matches!(self.stage, Stage::Idle) || is_pausing {
            return None;
        }
        (self.stage, self.circumstances, self.clock) = (Stage::Asking(Tag::new(random())), by, None);
        self.asked = None;
        Some((self.renew(now)?, !self.was_refused))
    }

    /// The next renewal, if one is due.
    pub fn renew(&mut self, now: Instant) -> Option<Question> {
        let is_due = self.asked.is_none_or(|(asked, is_open)| !is_open && now >= asked + RENEW_EVERY);
        let tag = self.tag().filter(|_| is_due && !self.is_draining())?;
        self.asked = Some((now, true));
        Some(Question { tag, sent: now, settled: self.settled })
    }

    /// Takes the nodes' answer. Returns false if they have refused or recalled the present permit.
    pub fn answered(&mut self, question: Question, offer: Option<Offer>, now: Instant) -> bool {
        let Question { tag, sent, settled } = question;
        let used = match self.stage {
            Stage::Asking(own) if own == tag => now,
            Stage::Held { tag: own, used, .. } if own == tag => used,
            _ => return true,
        };
        let (is_first, granted) = (self.held().is_none(), offer.filter(|offer| offer.is_granted));
        self.asked = Some((if granted.is_some() { sent } else { now }, false));
        self.was_refused = is_first && granted.is_none();
        let Some(offer) = granted else { return !is_first && offer.is_none() };
        self.stage = Stage::Held { tag: offer.tag, until: sent + TERM, used };
        self.ceiling = settled + (offer.room - DISK_MARGIN);
        // The answer with the least delay gives the best estimate.
        if self.clock.is_none() || offer.now > self.read_clock(now) {
            self.clock = Some((now, offer.now));
        }
        true
    }

    /// Stops queueing.
    pub fn end(&mut self) {
        self.stage = self.tag().map_or(Stage::Idle, Stage::Draining);
        self.quotas.clear();
    }

    pub fn is_draining(&self) -> bool {
        matches!(self.stage, Stage::Draining(_))
    }

    /// The backlog is empty, and the nodes are about to be told.
    pub fn give_back(&mut self) {
        self.stage = Stage::Idle;
    }

    fn read_clock(&self, now: Instant) -> Timestamp {
        self.clock.map(|(at, time)| time.after(now.saturating_duration_since(at))).unwrap_or_default()
    }

    /// The servers' time up to which no other mount can have used a private object.
    pub fn private_until(&self, now: Instant) -> Timestamp {
        self.read_clock(if let Stage::Held { until, .. } = self.stage { now.min(until) } else { now })
    }

    /// The servers' time for a change that is being queued. It is later than all earlier ones of this permit.
    pub fn stamp(&mut self, now: Instant) -> Timestamp {
        if let Stage::Held { used, .. } = &mut self.stage {
            *used = now;
        }
        let time = self.read_clock(now).after(Duration::from_nanos(1));
        self.clock = Some((now, time));
        time
    }

    /// The mount has accepted a change, whether or not it is queued.
    pub fn charge(&mut self, growth: Usage) {
        self.charged += growth;
    }

    /// That change has ended.
    pub fn settle(&mut self, growth: Usage) {
        self.settled += growth;
    }

    /// Whether the disks, and the quotas above a project, are far from full after this growth.
    pub fn has_room(&self, growth: Usage, project: Option<Project>, now: Instant) -> bool {
        let fits = |ceiling| (self.charged + growth + Usage { bytes: 1, inodes: 1 }).is_within(ceiling);
        fits(self.ceiling) && project.is_none_or(|project| self.quota_ceiling(project, now).is_some_and(fits))
    }

    fn quota_ceiling(&self, project: Project, now: Instant) -> Option<Usage> {
        let (sent, ceiling) = self.quotas.get(&project)?.ceiling?;
        (now < sent + QUOTA_LASTS).then_some(ceiling)
    }

    /// Begins to ask for the room of a project, if that is due. Also returns whether there is no usable answer meanwhile.
    pub fn ask_for_quota(&mut self, project: Project, now: Instant) -> Option<(Question, bool)> {
        let is_due = self.quotas.get(&project).is_none_or(|quota| now >= quota.asked + RENEW_EVERY);
        let tag = self.held().filter(|_| is_due)?;
        if self.quotas.len() >= QUOTAS_MAX {
            self.quotas.clear();
        }
        self.quotas.entry(project).or_insert(Quota { asked: now, ceiling: None }).asked = now;
        Some((Question { tag, sent: now, settled: self.settled }, self.quota_ceiling(project, now).is_none()))
    }

    /// Takes the answer.
    pub fn quota_answered(&mut self, project: Project, Question { sent, settled, .. }: Question, room: Usage) {
        if let Some(quota) = self.quotas.get_mut(&project).filter(|it| it.ceiling.is_none_or(|(at, _)| at <= sent)) {
            quota.ceiling = Some((sent, settled + room));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_program_waits_for_the_first_answer_unless_the_last_one_was_a_refusal() {
        let (mut permit, now) = (Permit::default(), Instant::now());
        let ask = |permit: &mut Permit, now| permit.ask(|| 7, now, Circumstances::default());
        let [(question, first), (_, second)] = [(); 2].map(|()| ask(&mut permit, now).unwrap());
        assert!(first && second && !permit.answered(question, None, now));
        permit.give_back();
        let later = [(); 2].map(|()| ask(&mut permit, now + RETRY_AFTER).map(|(_, is_awaited)| is_awaited));
        assert_eq!(later, [Some(false), None]);
    }
}
