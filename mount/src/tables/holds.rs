//! Which objects this mount has open on the brick, and keeps open for a moment after the last close: a file
//! that is opened again within a second is opened without asking, and an object that the brick counts as
//! open cannot vanish under a descriptor. No I/O; the clock comes in.
//!
//! A hold ends before this mount removes or replaces the object's name, so that its space is free at once.

use super::cached::Heard;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use brickfs_common::open_files::UNPAGED_MAX;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// Most objects held that nobody has open.
const IDLE_MAX: usize = 4096;
/// Most opens that the brick goes on counting of an object that is never idle: each needs its own release.
const COUNTED_MAX: u32 = 4;

struct Held {
    object: ObjectRef,
    /// Opens that the brick counts. None if all descriptors were opened under a lease.
    brick_opens: u32,
    /// What the brick said of it when it opened it last.
    heard: Heard,
    /// Descriptors here.
    handles: u32,
    /// When the last descriptor was closed.
    idle_since: Option<Instant>,
    /// Stands in the queue of idle objects.
    is_queued: bool,
}

/// See the file's head.
pub struct Holds {
    held: HashMap<Gfid, Held>,
    /// Each idle object once, by the time at which it became idle when it was queued; it may have been opened
    /// and closed again since.
    idle: VecDeque<(Gfid, Instant)>,
    hold: Duration,
    /// Most objects in `held`.
    limit: usize,
}

/// Releases to send: an object, and how often the brick counts it as open.
pub type Releases = Vec<(ObjectRef, u32)>;

impl Holds {
    /// Nothing is open. Objects are held for `hold` after the last close, or not at all if that is zero.
    pub fn new(hold: Duration) -> Holds {
        Holds { held: HashMap::new(), idle: VecDeque::new(), hold, limit: UNPAGED_MAX }
    }

    /// Sets how many objects may be open. A lower limit closes none.
    pub fn set_limit(&mut self, limit: usize) {
        self.limit = limit;
    }

    /// Whether one more object may be opened.
    pub fn has_room(&self) -> bool {
        self.held.len() < self.limit
    }

    /// Opens a descriptor of an object that the brick counts as open; false if it does not.
    pub fn open_again(&mut self, gfid: &Gfid) -> bool {
        if self.hold.is_zero() {
            return false;
        }
        let Some(held) = self.held.get_mut(gfid).filter(|held| held.brick_opens > 0) else { return false };
        held.handles += 1;
        held.idle_since = None;
        true
    }

    /// The brick has opened an object for a descriptor.
    pub fn opened(&mut self, object: ObjectRef) {
        self.add_descriptor(object).brick_opens += 1;
    }

    /// Counts a descriptor that is opened under a lease. Returns false if there is no room.
    pub fn open_locally(&mut self, object: ObjectRef, heard: Heard) -> bool {
        if !self.has_room() {
            return false;
        }
        let held = self.add_descriptor(object);
        // The cache has no change counter. The brick's last one is still right under the same lease.
        let others = if held.heard.lease() == heard.lease() { held.heard.others } else { 0 };
        held.heard = Heard { others, ..heard };
        true
    }

    /// Whether a file has a descriptor, or is about to get one.
    pub fn has_descriptor(&self, gfid: &Gfid) -> bool {
        self.held.get(gfid).is_some_and(|held| held.handles > 0)
    }

    /// Whether the brick counts an object as open.
    pub fn is_open_on_brick(&self, gfid: &Gfid) -> bool {
        self.held.get(gfid).is_some_and(|held| held.brick_opens > 0)
    }

    fn add_descriptor(&mut self, object: ObjectRef) -> &mut Held {
        let heard = Heard::default();
        let new = Held { object, heard, brick_opens: 0, handles: 0, idle_since: None, is_queued: false };
        let held = self.held.entry(object.gfid).or_insert(new);
        held.handles += 1;
        held.idle_since = None;
        held
    }

    /// The brick has said this of an object that it has opened.
    pub fn hear(&mut self, gfid: Gfid, heard: Heard) {
        self.held.entry(gfid).and_modify(|held| held.heard = heard);
    }

    /// What it said last. That may be old, and then looks like a change by others.
    pub fn heard(&self, gfid: &Gfid) -> Heard {
        self.held.get(gfid).map(|held| held.heard).unwrap_or_default()
    }

    /// A descriptor was closed. Answers what is to be released now.
    pub fn closed(&mut self, gfid: &Gfid, now: Instant) -> Releases {
        let Some(held) = self.held.get_mut(gfid) else { return Releases::new() };
        held.handles = held.handles.saturating_sub(1);
        let mut due = Releases::new();
        if held.brick_opens > COUNTED_MAX {
            due.push((held.object, std::mem::replace(&mut held.brick_opens, 1) - 1));
        }
        if held.handles > 0 {
            return due;
        }
        held.idle_since = Some(now);
        if held.brick_opens == 0 {
            return self.take_idle_object(gfid);
        }
        if !std::mem::replace(&mut held.is_queued, true) {
            self.idle.push_back((*gfid, now));
        }
        if self.hold.is_zero() {
            due.extend(self.take_idle());
        }
        while self.idle.len() > IDLE_MAX {
            self.take_oldest(&mut due);
        }
        due
    }

    /// What has been idle for long enough.
    pub fn take_due(&mut self, now: Instant) -> Releases {
        let mut due = Releases::new();
        while self.idle.front().is_some_and(|(_, since)| now.saturating_duration_since(*since) >= self.hold) {
            self.take_oldest(&mut due);
        }
        if self.held.is_empty() && self.held.capacity() > IDLE_MAX {
            self.held.shrink_to(IDLE_MAX);
        }
        due
    }

    /// All that is idle.
    pub fn take_idle(&mut self) -> Releases {
        let mut due = Releases::new();
        for (gfid, _) in std::mem::take(&mut self.idle) {
            if let Some(held) = self.held.get_mut(&gfid) {
                held.is_queued = false;
                due.extend(self.take_idle_object(&gfid));
            }
        }
        due
    }

    /// One object, if it is idle.
    pub fn take_idle_object(&mut self, gfid: &Gfid) -> Releases {
        match self.held.get(gfid) {
            Some(held) if held.idle_since.is_some() => {
                let released = (held.object, held.brick_opens);
                self.held.remove(gfid);
                vec![released]
            }
            _ => Releases::new(),
        }
    }

    fn take_oldest(&mut self, due: &mut Releases) {
        let Some((gfid, queued_at)) = self.idle.pop_front() else { return };
        let Some(held) = self.held.get_mut(&gfid) else { return };
        match held.idle_since {
            None => held.is_queued = false,
            Some(since) if since > queued_at => self.idle.push_back((gfid, since)),
            Some(_) => due.extend(self.take_idle_object(&gfid)),
        }
    }

    /// Objects that the brick counts as open.
    pub fn len(&self) -> usize {
        self.held.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::SetId;

    const HOLD: Duration = Duration::from_secs(1);

    fn object(n: u16) -> ObjectRef {
        let mut gfid = Gfid([0; 16]);
        gfid.0[..2].copy_from_slice(&n.to_be_bytes());
        ObjectRef { gfid, home: SetId(0) }
    }

    #[test]
    fn opens_of_what_is_never_idle_do_not_pile_up() {
        let (mut holds, now, a) = (Holds::new(HOLD), Instant::now(), object(1));
        let open_and_close = |_| {
            holds.opened(a);
            holds.closed(&a.gfid, now)
        };
        let released: u32 = (0..1_000).flat_map(open_and_close).map(|(_, count)| count).sum();
        assert!((1..=COUNTED_MAX).contains(&(1_000 - released)), "{released}");
        assert_eq!(holds.take_idle(), [(a, 1_000 - released)]);
    }

    #[test]
    fn what_is_held_is_opened_again_without_asking() {
        let (mut holds, now, a) = (Holds::new(HOLD), Instant::now(), object(1));
        assert!(!holds.open_again(&a.gfid));
        holds.opened(a);
        assert!(holds.open_again(&a.gfid));
        assert!(holds.closed(&a.gfid, now).is_empty() && holds.take_idle().is_empty(), "one is open");
        assert!(holds.closed(&a.gfid, now).is_empty());
        assert!(holds.open_again(&a.gfid));
        assert!(holds.closed(&a.gfid, now + HOLD / 2).is_empty());
        assert!(holds.take_due(now + HOLD).is_empty(), "idle since its second close only");
        assert_eq!(holds.take_due(now + 2 * HOLD), [(a, 1)]);
        assert!(!holds.open_again(&a.gfid));
        assert_eq!((holds.len(), holds.idle.len()), (0, 0));
    }

    #[test]
    fn a_release_is_owed_for_each_open_of_the_brick() {
        let (mut holds, now, a) = (Holds::new(HOLD), Instant::now(), object(1));
        holds.opened(a);
        holds.opened(a);
        holds.closed(&a.gfid, now);
        holds.closed(&a.gfid, now);
        assert_eq!(holds.take_idle_object(&a.gfid), [(a, 2)]);
        assert!(holds.take_idle().is_empty());
        let mut strict = Holds::new(Duration::ZERO);
        strict.opened(a);
        assert!(!strict.open_again(&a.gfid));
        assert_eq!(strict.closed(&a.gfid, now), [(a, 1)]);
    }

    #[test]
    fn what_is_held_is_bounded() {
        let (mut holds, now) = (Holds::new(HOLD), Instant::now());
        let mut released = 0;
        for n in 0..IDLE_MAX as u16 + 10 {
            holds.opened(object(n));
            released += holds.closed(&object(n).gfid, now).len();
        }
        assert_eq!((released, holds.len()), (10, IDLE_MAX));
        assert!(holds.has_room());
        for n in 0..3 * IDLE_MAX as u64 {
            assert!(holds.open_again(&object(4000).gfid));
            assert!(holds.closed(&object(4000).gfid, now + Duration::from_nanos(n)).is_empty(), "others stay");
        }
        assert!(holds.idle.len() <= IDLE_MAX);
    }
}
