//! The parked requests of one set, in the order of their arrival. A request must not overtake an earlier one of its client
//! on the same object, because that one could then undo it (PROTOCOL 32). Does no I/O.
//!
//! ```text
//! park ─▶ waiting ── no obstacle, and nothing to stay behind ─▶ has the turn ─▶ removed
//!          │   ▲                                                    │
//!          │   └────────── parked again, in the same place ─────────┘
//!          └─ time limit ─▶ back to its client, with the requests behind it
//! ```
//!
//! One request has the turn at a time, so the order does not depend on how tasks are scheduled.

use super::rules::Call;
use brickfs_common::fop::{CallHeader, Fop};
use brickfs_common::ids::{ClientId, Gfid};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Further requests go back to their clients.
const PARKED_MAX: usize = 16_384;
/// Less than a mount's default timeout of 30 s.
const SET_WAIT_MAX: Duration = Duration::from_secs(20);
/// Shorter, because parked writes fill their mount's send window, which its writes to other files need too.
const OBJECT_WAIT_MAX: Duration = Duration::from_secs(6);

/// Which later requests stay behind a parked one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Reach {
    /// Those of its client that name one of its objects.
    Objects,
    /// All.
    Set,
}

/// A place in the queue. Dropping it gives the place up.
pub struct Ticket {
    /// Shared with the entry.
    id: Arc<()>,
    woken: oneshot::Receiver<()>,
}

impl Ticket {
    /// Waits for the request's turn. `None` if its time is over or the brick was closed.
    pub async fn turn(mut self) -> Option<Ticket> {
        (&mut self.woken).await.ok().map(|()| self)
    }
}

struct Entry<T> {
    id: Arc<()>,
    /// `None` while it has the turn.
    waker: Option<oneshot::Sender<()>>,
    client: ClientId,
    header: CallHeader,
    fop: Fop,
    has_result: bool,
    since: Instant,
    reach: Reach,
    cause: T,
}

impl<T> Entry<T> {
    fn call(&self) -> Call<'_> {
        let Entry { client, ref header, ref fop, has_result, .. } = *self;
        Call { client, header, fop, has_result, needs_lease: true }
    }

    fn is_abandoned(&self) -> bool {
        Arc::strong_count(&self.id) == 1
    }
}

fn objects(fop: &Fop) -> impl Iterator<Item = Gfid> + use<> {
    fop.objects().into_iter().flatten().map(|object| object.gfid)
}

/// The objects of the requests that a pass over the queue has left behind, with whether reads have to wait for them too.
/// Reads pass an operation on a name, or one held file would block every path through its directory.
#[derive(Default)]
struct Earlier(HashMap<(ClientId, Gfid), bool>);

impl Earlier {
    fn add(&mut self, call: &Call<'_>) {
        for (index, gfid) in objects(call.fop).enumerate() {
            *self.0.entry((call.client, gfid)).or_default() |= index == 0 && call.fop.goes_to_home();
        }
    }

    fn hold_back(&self, call: &Call<'_>) -> bool {
        let mut shared = objects(call.fop).filter_map(|gfid| self.0.get(&(call.client, gfid)));
        shared.any(|holds_reads| *holds_reads || !call.fop.only_reads())
    }
}

/// The queue. `T` says what a request waits for.
#[derive(Default)]
pub struct Queue<T> {
    entries: VecDeque<Entry<T>>,
    /// The ID of the entry that has the turn.
    turn: std::sync::Weak<()>,
}

impl<T> Queue<T> {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn is_turn_taken(&self) -> bool {
        self.turn.strong_count() > 1
    }

    fn index_of(&self, ticket: &Ticket) -> Option<usize> {
        self.entries.iter().position(|entry| Arc::ptr_eq(&entry.id, &ticket.id))
    }

    /// How a request has to wait because of those that are parked.
    pub fn wait_behind_others(&self, call: &Call<'_>, turn: Option<&Ticket>) -> Option<Reach> {
        if self.is_empty() || turn.is_some_and(|ticket| self.index_of(ticket).is_some()) {
            return None;
        }
        if self.entries.iter().rev().any(|entry| entry.reach == Reach::Set) {
            return Some(Reach::Set);
        }
        let shares_object = |entry: &&Entry<T>| objects(&entry.fop).any(|it| objects(call.fop).any(|own| own == it));
        let mut earlier = Earlier::default();
        // While requests are being woken, those of other clients go first too.
        let follows = self.entries.iter().filter(shares_object).any(|entry| {
            earlier.add(&entry.call());
            self.is_turn_taken() || earlier.hold_back(call)
        });
        follows.then_some(Reach::Objects)
    }

    /// Parks a request. One that has the `turn` keeps its place and its time limit. `None` if the queue is full.
    pub fn park(
        &mut self,
        call: &Call<'_>,
        turn: Option<Ticket>,
        (reach, cause): (Reach, T),
        since: Instant,
    ) -> Option<Ticket> {
        let (id, (waker, woken)) = (Arc::new(()), oneshot::channel());
        let (client, header, fop, has_result) = (call.client, call.header.clone(), call.fop.clone(), call.has_result);
        let entry = Entry { id: id.clone(), waker: Some(waker), client, header, fop, has_result, since, reach, cause };
        match turn.and_then(|ticket| self.index_of(&ticket)) {
            Some(index) => self.entries[index] = Entry { since: self.entries[index].since, ..entry },
            None if self.entries.len() >= PARKED_MAX => return None,
            None => self.entries.push_back(entry),
        }
        Some(Ticket { id, woken })
    }

    pub fn remove(&mut self, ticket: &Ticket) {
        self.index_of(ticket).and_then(|index| self.entries.remove(index));
    }

    /// Gives the turn, if it is free, to the first request that neither follows another nor `must_wait` itself.
    pub fn wake(&mut self, mut must_wait: impl FnMut(&Call<'_>, &T) -> Option<Reach>) {
        let (mut earlier, mut index) = (Earlier::default(), 0);
        while !self.is_turn_taken()
            && let Some(entry) = self.entries.get_mut(index)
        {
            if entry.is_abandoned() {
                self.entries.remove(index);
                continue;
            }
            let call = entry.call();
            match if earlier.hold_back(&call) { Some(Reach::Objects) } else { must_wait(&call, &entry.cause) } {
                Some(Reach::Set) => return entry.reach = Reach::Set,
                Some(Reach::Objects) => {
                    earlier.add(&call);
                    entry.reach = Reach::Objects;
                }
                None => {
                    self.turn = Arc::downgrade(&entry.id);
                    entry.waker.take().and_then(|waker| waker.send(()).ok());
                }
            }
            index += 1;
        }
    }

    /// Drops the requests whose time is over, and those that would then overtake them.
    pub fn expire(&mut self, now: Instant) {
        let mut expired = Earlier::default();
        self.entries.retain(|entry| {
            let limit = if entry.reach == Reach::Set { SET_WAIT_MAX } else { OBJECT_WAIT_MAX };
            let is_over = entry.waker.is_some() && (now >= entry.since + limit || expired.hold_back(&entry.call()));
            if is_over {
                expired.add(&entry.call());
            }
            !is_over && !entry.is_abandoned()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::fop::ObjectRef;
    use brickfs_common::ids::SetId;
    use tokio::sync::oneshot::error::TryRecvError;

    /// Parks a request that waits for `cause`.
    fn park(queue: &mut Queue<u8>, (client, file): (u8, u8), cause: u8, turn: Option<Ticket>) -> Option<Ticket> {
        let (client, header) = (ClientId([client; 16]), &CallHeader::default());
        let fop = &Fop::GetAttr { object: ObjectRef { gfid: Gfid([file; 16]), home: SetId(0) } };
        let call = Call { client, header, fop, has_result: false, needs_lease: true };
        queue.park(&call, turn, (Reach::Objects, cause), Instant::now())
    }

    fn is_woken(ticket: &mut Ticket) -> bool {
        ticket.woken.try_recv().is_ok()
    }

    #[test] // PROTOCOL 17, 32
    fn a_request_keeps_its_place_and_holds_back_only_its_client_on_its_object() {
        let queue = &mut Queue::default();
        let [mut first, mut behind, other_file, other_client] = [((1, 1), 1), ((1, 1), 0), ((1, 2), 0), ((2, 1), 0)]
            .map(|(request, cause)| park(queue, request, cause, None).unwrap());
        queue.wake(|_, cause| (*cause == 1).then_some(Reach::Set));
        assert!(!queue.is_turn_taken());
        for mut ticket in [other_file, other_client] {
            queue.wake(|_, cause| (*cause == 1).then_some(Reach::Objects));
            queue.wake(|_, _| None);
            assert!(is_woken(&mut ticket) && !is_woken(&mut first), "one has the turn at a time");
            queue.remove(&ticket);
        }
        queue.wake(|_, _| None);
        assert!(is_woken(&mut first));
        let mut first = park(queue, (1, 1), 1, Some(first)).unwrap();
        queue.wake(|_, _| None);
        assert!(is_woken(&mut first) && !is_woken(&mut behind));
        drop(first);
        queue.wake(|_, _| None);
        assert!(is_woken(&mut behind), "an abandoned turn passes on");
    }

    #[test]
    fn the_queue_is_limited_in_length_and_in_time() {
        let queue = &mut Queue::default();
        let mut tickets = [1, 1, 2].map(|file| park(queue, (1, file), 0, None).unwrap());
        queue.entries.iter_mut().skip(1).for_each(|entry| entry.since += OBJECT_WAIT_MAX);
        queue.expire(queue.entries[0].since + OBJECT_WAIT_MAX);
        let expired = tickets.each_mut().map(|ticket| ticket.woken.try_recv() == Err(TryRecvError::Closed));
        assert_eq!(expired, [true, true, false]);
        assert_eq!((0..PARKED_MAX).filter_map(|_| park(queue, (1, 1), 0, None)).count(), PARKED_MAX - 1);
    }
}
