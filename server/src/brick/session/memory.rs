//! Memory of a node for calls and replies of clients from elsewhere that are under way: a part for each client that
//! nobody else takes, and beyond it a part that all share, of which one client has so much at most.
//!
//! ```text
//! call ─▶ own part, 4 MiB ── full? ─▶ up to 60 MiB of what all share ── full? ─▶ waits for whichever has room first
//! ```
//! A client that reads no replies keeps what it has, so the shared part can be used up by many of them; every other
//! client goes on with its own part then, which holds the largest call and comes back with the client's own replies. So
//! nobody ever has to wait for another client.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// It is counted in these.
const UNIT_BYTES: u32 = 1 << 10;
/// What a client has for itself.
pub const OWN_BYTES: u32 = 4 << 20;
/// What it may have of the shared part at most.
pub const SHARED_MAX_BYTES: u32 = 60 << 20;
/// The least that is shared, on a machine with little memory.
const SHARED_MIN_BYTES: u64 = 256 << 20;
/// The shared part is this part of the machine's memory.
const SHARED_ONE_IN: u64 = 8;

/// What all clients of a node share.
pub struct Shared(Arc<Semaphore>);

/// What one client has.
#[derive(Clone)]
pub struct Memory {
    own: Arc<Semaphore>,
    more: Arc<Semaphore>,
    shared: Arc<Semaphore>,
}

/// Memory that was taken; dropping it gives it back.
pub struct Taken {
    _of_client: OwnedSemaphorePermit,
    _of_shared: Option<OwnedSemaphorePermit>,
}

impl Shared {
    /// So much.
    pub fn new(bytes: u64) -> Shared {
        Shared(Arc::new(Semaphore::new((bytes / u64::from(UNIT_BYTES)) as usize)))
    }

    /// The part of this machine's memory that is for clients.
    pub fn of_machine() -> Shared {
        let machine = rustix::system::sysinfo();
        // Types that differ between machines.
        let bytes = (machine.totalram as u64).saturating_mul(u64::from(machine.mem_unit));
        Shared::new((bytes / SHARED_ONE_IN).max(SHARED_MIN_BYTES))
    }

    /// For one client more.
    pub fn for_client(&self) -> Memory {
        let of = |bytes: u32| Arc::new(Semaphore::new((bytes / UNIT_BYTES) as usize));
        Memory { own: of(OWN_BYTES), more: of(SHARED_MAX_BYTES), shared: self.0.clone() }
    }
}

impl Memory {
    /// Whether something of it is taken, or somebody else has a clone.
    pub fn is_used(&self) -> bool {
        Arc::strong_count(&self.own) > 1 || Arc::strong_count(&self.more) > 1
    }

    /// Room for a call, `OWN_BYTES` at most; waits for it. `None` never comes: nothing of it is closed.
    pub async fn take(&self, bytes: u32) -> Option<Taken> {
        let units = bytes.min(OWN_BYTES).div_ceil(UNIT_BYTES);
        let more = async {
            let of_client = self.more.clone().acquire_many_owned(units).await.ok()?;
            let of_shared = self.shared.clone().acquire_many_owned(units).await.ok()?;
            Some(Taken { _of_client: of_client, _of_shared: Some(of_shared) })
        };
        tokio::select! {
            biased;
            own = self.own.clone().acquire_many_owned(units) => {
                own.ok().map(|own| Taken { _of_client: own, _of_shared: None })
            }
            more = more => more,
        }
    }

    /// Room for a call that waits for others and takes less memory than it counts for: nothing of the own part, so that
    /// the call that ends its waiting has room, nor of what is shared. Waits for it.
    pub async fn take_to_wait(&self, bytes: u32) -> Option<Taken> {
        let of_client = self.more.clone().acquire_many_owned(bytes.div_ceil(UNIT_BYTES)).await.ok()?;
        Some(Taken { _of_client: of_client, _of_shared: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    const MIB: u32 = 1 << 20;

    fn take(memory: &Memory) -> Option<Taken> {
        memory.take(MIB).now_or_never().flatten()
    }

    fn take_all(memory: &Memory) -> Vec<Taken> {
        std::iter::from_fn(|| take(memory)).collect()
    }

    #[test]
    fn one_client_has_its_part_and_so_much_of_what_is_shared() {
        let shared = Shared::new(1 << 30);
        let (one, other) = (shared.for_client(), shared.for_client());
        let taken = take_all(&one);
        assert_eq!(taken.len() as u32, (OWN_BYTES + SHARED_MAX_BYTES) / MIB);
        assert!(one.is_used() && !other.is_used() && take(&other).is_some());
        drop(taken);
        assert!(!one.is_used());
        assert_eq!(shared.0.available_permits(), 1 << 20, "all of it is back");
    }

    #[test]
    fn clients_that_give_nothing_back_leave_each_other_one_its_own_part() {
        let shared = Shared::new(16 << 20);
        let clients: Vec<Memory> = (0..50).map(|_| shared.for_client()).collect();
        let greedy = take_all(&clients[0]);
        assert_eq!(greedy.len(), 20);
        for client in &clients[1..] {
            assert!(client.take(u32::MAX).now_or_never().flatten().is_some(), "the largest call");
            let mut taken = take_all(client);
            assert_eq!(taken.len(), 4);
            taken.pop();
            assert!(take(client).is_some(), "its own calls that end are what it waits for");
        }
    }

    #[test]
    fn who_waits_gets_what_comes_back_first_and_holds_nothing_that_others_wait_for() {
        let shared = Shared::new(2 << 20);
        let (one, other) = (shared.for_client(), shared.for_client());
        let (mut ones, mut others) = (take_all(&one), take_all(&other));
        assert_eq!((ones.len(), others.len()), (6, 4));
        let mut waits = Box::pin(other.take(2 * MIB));
        assert!(waits.as_mut().now_or_never().is_none());
        // Of its own part there is not enough, of the shared one neither.
        others.pop();
        ones.pop();
        assert!(waits.as_mut().now_or_never().is_none());
        ones.pop();
        assert!(waits.as_mut().now_or_never().is_some_and(|taken| taken.is_some()), "two of the shared part");
        let given_up = Box::pin(one.take(3 * MIB)).now_or_never();
        assert!(given_up.is_none(), "it is given up, and keeps nothing");
        drop((waits, ones, others));
        assert_eq!(shared.0.available_permits(), 2 << 10);
    }

    #[test]
    fn calls_that_wait_for_others_leave_room_for_those_that_end_it() {
        let shared = Shared::new(1 << 30);
        let client = shared.for_client();
        let waiting: Vec<Taken> =
            std::iter::from_fn(|| client.take_to_wait(64 << 10).now_or_never().flatten()).collect();
        assert_eq!(waiting.len() as u32, SHARED_MAX_BYTES / (64 << 10));
        assert_eq!(take_all(&client).len(), 4);
        assert_eq!(shared.0.available_permits(), 1 << 20, "what is shared is for memory");
    }
}
