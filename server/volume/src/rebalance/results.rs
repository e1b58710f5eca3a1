//! Copies the stored results of a leaving set to the sets that stay.
//!
//! A client that has lost a reply may repeat its request after `remove-brick commit`, when the set is gone. The request
//! then reaches its object's new home, and would run a second time unless that set knows the result.

use super::calls::{Call, Reply};
use super::{Site, deliver, flush, is_upgraded};
use brickfs_common::ids::ClientId;
use brickfs_records::effect::Outcome;
use brickfs_set::{Asker, Stop};
use serde::{Deserialize, Serialize};

/// Each becomes an effect, so a call has to fit into the replication window.
const RESULTS_AT_ONCE: usize = 64;

/// The result of one request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Copied {
    client: ClientId,
    request: u64,
    outcome: Outcome,
}

/// Makes the unacknowledged results of an empty set durable on all sets that stay.
pub(super) async fn hand_over(site: Site<'_>) -> Result<(), Stop> {
    let map = site.map();
    let records = site.volume.lock().clients.kept_results(site.set);
    let results = records.into_iter().filter(|record| record.steps.is_empty() && !record.outcome.aborted);
    let results: Vec<Copied> =
        results.map(|it| Copied { client: ClientId(it.client), request: it.request, outcome: it.outcome }).collect();
    if results.is_empty() || !is_upgraded(site.volume) {
        return Ok(());
    }
    for set in map.sets_in_use().filter(|set| !map.is_leaving(*set)) {
        let life = flush(site.volume, set).await?;
        for some in results.chunks(RESULTS_AT_ONCE) {
            deliver(site.volume, set, Call::Results(some.to_vec())).await?;
        }
        if flush(site.volume, set).await? != life {
            return Err(Stop::UNAVAILABLE);
        }
    }
    Ok(())
}

/// Stores results as effects without steps.
pub(super) fn store(site: Site<'_>, results: &[Copied]) -> Result<Reply, Stop> {
    let mut state = site.volume.lock();
    for Copied { client, request, outcome } in results {
        if !state.clients.has_seen(client, *request) && state.clients.set_of_result(*client, *request) != Some(site.set)
        {
            let (asker, now) = (Asker { client: *client, request: *request }, state.now());
            state.commit(site.set, Some(asker), now, Vec::new(), outcome.clone())?;
        }
    }
    Ok(Reply::Done)
}
