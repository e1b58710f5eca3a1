//! Keeps a client's lease in all shards of a volume while its calls go to only some of them.
//!
//! A client has one lease with a node, and takes any successful call as its renewal. Each shard ends leases by itself. So
//! the event loop records when it last heard each client, and a shard takes that over before it looks for silent ones.
//!
//! One shard must not confirm a lease that another has ended. A shard ends a lease after 15 s of silence, counted from a
//! record that is at most 4 s old, because a longer delay extends all leases. The client's next call then comes more than
//! 11 s after its previous one. Such a call ends the session, and the next handshake asks every shard.

use super::lock;
use brickfs_common::ids::ClientId;
use brickfs_host::client_lease::client_lease;
use brickfs_volume::Volume;
use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The longest pause between two calls of a session. A client renews its lease after a third of it.
fn pause_max() -> Duration {
    client_lease() * 2 / 3
}

/// The last sign of life of each client.
#[derive(Default)]
pub struct Leases(Mutex<HashMap<ClientId, Heard>>);

/// The last sign of life in a session.
#[derive(Clone, Copy)]
pub struct Heard {
    session: u64,
    at: Instant,
    lowest_unanswered: u64,
}

impl Heard {
    /// A session whose handshake begins now.
    pub fn new(session: u64) -> Heard {
        Heard { session, at: Instant::now(), lowest_unanswered: 0 }
    }
}

impl Leases {
    /// Records a call. Returns false if it comes so late that the session has to end instead.
    pub fn note(&self, client: ClientId, heard: &mut Heard, lowest_unanswered: u64) -> bool {
        let (mut all, now) = (lock(&self.0), Instant::now());
        if now.duration_since(heard.at) > pause_max() {
            return false;
        }
        *heard = Heard { at: now, lowest_unanswered, ..*heard };
        let known = all.entry(client).or_insert(*heard);
        if known.session <= heard.session {
            *known = *heard;
        }
        true
    }

    /// Renews the leases in one shard, and lets it drop the results that their clients have seen.
    pub(super) fn renew_in(&self, volume: &Volume) {
        let mut state = volume.lock();
        let mut all = lock(&self.0);
        all.retain(|_, heard| heard.at.elapsed() <= client_lease());
        for (id, heard) in all.iter() {
            // The shard may have been stalled at the newest handshake.
            let known = state.clients.by_id.get_mut(id).filter(|client| (1..=heard.session).contains(&client.session));
            if let Some(client) = known {
                let last_seen = client.last_seen.max(Some(heard.at));
                client.seen(heard.lowest_unanswered);
                client.last_seen = last_seen;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_after_a_long_pause_ends_its_session_and_renews_nothing() {
        let (leases, client, mut old, mut new) = (Leases::default(), ClientId([1; 16]), Heard::new(1), Heard::new(2));
        let recorded = || lock(&leases.0).get(&client).map(|heard| (heard.session, heard.lowest_unanswered));
        tokio::time::advance(pause_max()).await;
        assert!(leases.note(client, &mut new, 5) && leases.note(client, &mut old, 9));
        assert_eq!(recorded(), Some((2, 5)), "an older session does not replace a newer one");
        tokio::time::advance(pause_max() + Duration::from_millis(1)).await;
        assert!(!leases.note(client, &mut new, 6));
        assert_eq!(recorded(), Some((2, 5)));
    }
}
