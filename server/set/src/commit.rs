//! The one way to change a set. A change is done, waits or is refused.
//!
//! ```text
//! Change ─▶ has its request ─▶ every rule checks it ─▶ every rule notes it ─▶ log, apply, replicate ─▶ store the result
//!           run elsewhere?      ├─ Refuse: the operation gets the error         (`effects`)
//!                               └─ Wait: the operation gets `Retry` and unwinds; then its request is parked
//! ```

use super::effects::Write;
use super::{Asker, SetEngine, Stop};
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::writeback::Queued;
use brickfs_records::effect::{Effect, Outcome, Step};
use brickfs_records::keys::keys_of;
use brickfs_records::meta::Position;
use brickfs_replication::key::Key;
use bytes::Bytes;

/// An effect that an operation proposes.
#[derive(Clone)]
pub struct Change {
    /// It has no position yet.
    pub(super) effect: Effect,
    pub(super) content: Content,
    author: Option<Asker>,
    keys: Vec<Key>,
    /// Set if it comes from the queue of a mount with `-o writeback`.
    pub(super) queued: Option<Queued>,
    /// Set if a full set refuses it, although it has no author.
    pub(super) space: Option<SpaceLimit>,
}

/// How far the set's own change may fill the bricks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SpaceLimit {
    /// Up to the reserve, like a client's.
    Reserve,
    /// Up to the middle of the reserve.
    HalfReserve,
}

/// The data for the write with which a change begins.
#[derive(Clone)]
pub enum Content {
    /// The change has no write.
    None,
    /// These bytes.
    Data(Bytes),
    /// The bytes of this file from this offset. Backups cannot apply that.
    CopyOf(Gfid, u64),
}

impl Change {
    /// A change without data. `outcome` is stored as the result of the request `asker`.
    pub fn new(asker: Option<Asker>, time: Timestamp, steps: Vec<Step>, outcome: Outcome) -> Change {
        let (client, request) = asker.map_or(([0; 16], 0), |asker| (asker.client.0, asker.request));
        let effect = Effect { position: Position::default(), time, client, request, steps, outcome };
        Change { keys: keys_of(&effect), effect, content: Content::None, author: asker, queued: None, space: None }
    }

    /// A change that a request makes before its last one. It stores no result.
    pub fn preparing(author: Asker, time: Timestamp, steps: Vec<Step>) -> Change {
        Change { author: Some(author), ..Change::new(None, time, steps, Outcome::default()) }
    }

    /// A write.
    pub fn write(asker: Option<Asker>, time: Timestamp, write: Write<'_>, outcome: Outcome) -> Change {
        Change::new(asker, time, vec![write.step()], outcome).with(Content::Data(write.data.clone()))
    }

    /// Supplies the data for the first step.
    pub fn with(self, content: Content) -> Change {
        Change { content, ..self }
    }

    /// Supplies the request's `CallHeader::queued`.
    pub fn with_queued(self, queued: Option<Queued>) -> Change {
        Change { queued, ..self }
    }

    /// Limits the space that the set's own change may take.
    pub fn within(self, space: Option<SpaceLimit>) -> Change {
        Change { space, ..self }
    }

    /// The request that causes it. `None` for the set's own work and for its parts of other sets' transactions.
    pub fn author(&self) -> Option<Asker> {
        self.author
    }

    /// What it does.
    pub fn steps(&self) -> &[Step] {
        &self.effect.steps
    }

    /// The names, objects and ranges that it changes.
    pub fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// The objects whose data or attributes it changes, with repetitions.
    pub fn objects(&self) -> impl Iterator<Item = Gfid> {
        self.keys.iter().filter_map(|key| match *key {
            Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } => Some(gfid),
            _ => None,
        })
    }

    /// A copy that does not keep the request's buffer in use.
    pub(super) fn without_content(&self) -> Change {
        self.clone().with(Content::None)
    }

    /// The request whose result it stores.
    pub(super) fn asker(&self) -> Option<Asker> {
        self.effect.client().and(self.author)
    }
}

/// The stored results of requests, which the sets of a shard share.
pub trait Results {
    /// Whether a request has a result from before `epoch`, or its client has acknowledged one.
    fn has_ended(&self, set: SetId, request: Asker, epoch: u32) -> bool;
    /// Keeps the result of an effect for retries.
    fn store(&mut self, set: SetId, effect: &Effect);
}

impl SetEngine {
    /// Commits a change for a request, and keeps its result for retries.
    pub fn commit_request(&mut self, results: &mut dyn Results, change: Change) -> Result<Effect, Stop> {
        // While the operation waited, its client may have repeated it on another primary (R6).
        let epoch = self.next_stamp(change.effect.time).position.epoch;
        if self.can_fail_over() && change.author.is_some_and(|author| results.has_ended(self.id, author, epoch)) {
            return Err(Stop::UNAVAILABLE);
        }
        let effect = self.commit_change(change)?;
        results.store(self.id, &effect);
        Ok(effect)
    }

    /// Short for `commit_change` of a `Change::new`.
    pub fn commit(
        &mut self,
        asker: Option<Asker>,
        time: Timestamp,
        steps: Vec<Step>,
        outcome: Outcome,
    ) -> Result<Effect, Stop> {
        self.commit_change(Change::new(asker, time, steps, outcome))
    }

    /// Logs, applies and replicates a change if all rules allow it.
    pub fn commit_change(&mut self, change: Change) -> Result<Effect, Stop> {
        self.check_writable()?;
        self.check_change(&change)?;
        crate::replication::unreadable::check_steps(self, change.steps())?;
        let committed = match (change.content.clone(), change.steps().first()) {
            (Content::None, _) => self.perform(change),
            (Content::Data(data), Some(&Step::Write { gfid, offset, append, .. })) => {
                self.perform_write(change, Write { gfid: Gfid(gfid), offset, data: &data, is_append: append })
            }
            (Content::CopyOf(source, offset), _) => self.perform_copy(change, (&source, offset)),
            (Content::Data(_), _) => Err(Errno::EINVAL.into()),
        };
        self.wake_parked();
        committed
    }

    /// Commits a step that recovery repeats if it is lost. It needs a log record only to reach the backups.
    pub fn commit_repeatable(&mut self, time: Timestamp, step: Step) -> Result<(), Stop> {
        let change = Change::new(None, time, vec![step], Outcome::default());
        if self.can_fail_over() {
            return self.commit_change(change).map(drop);
        }
        self.check_change(&change)?;
        self.note_change(&change);
        Ok(self.store.apply(&change.steps()[0], &self.next_stamp(time))?)
    }

    /// Logs a record of what has happened already, so no rule can refuse it.
    pub fn log(
        &mut self,
        asker: Option<Asker>,
        time: Timestamp,
        steps: Vec<Step>,
        outcome: Outcome,
    ) -> Result<Effect, Stop> {
        self.check_writable()?;
        self.log_change(Change::new(asker, time, steps, outcome))
    }

    /// Gives a change its position and writes its record.
    pub(super) fn log_change(&mut self, change: Change) -> Result<Effect, Stop> {
        self.note_change(&change);
        self.append_in_order(change.effect)
    }

    /// Copies within the brick. The effect's outcome has the number of bytes that were copied.
    fn perform_copy(&mut self, change: Change, source: (&Gfid, u64)) -> Result<Effect, Stop> {
        let Some(&Step::Write { gfid, offset, length, append }) = change.steps().first() else {
            return Err(Errno::EINVAL.into());
        };
        let (asker, time) = (change.asker(), change.effect.time);
        let mut effect = self.log_change(change)?;
        let copied = self.store.copy_range(source, (&Gfid(gfid), offset), length.into());
        let copied = copied.map_err(Stop::from).and_then(|count| {
            if count < u64::from(length) {
                // The disk is full or has failed. A retry has to get the short count.
                effect.steps[0] = Step::Write { gfid, offset, length: count as u32, append };
                effect.outcome.written = Some((count as u32, offset));
                effect = self.log(asker, time, effect.steps, effect.outcome)?;
            }
            effect.steps[1..].iter().try_for_each(|step| self.store.apply(step, &effect.stamp()))?;
            Ok(effect)
        });
        copied.inspect_err(|_| self.log_aborted(asker, time))
    }
}
