//! Asks every other node twice a second how it is: an answer is the sign that it can be reached. The own thread that serves
//! files says by itself that it lives.

use crate::manager::peers::look::Look;
use crate::manager::peers::{PeerClient, Peers, describe, lock};
use crate::manager::ticks::every;
use brickfs_common::ids::NodeId;
use brickfs_common::versions::Versions;
use brickfs_proto::v1::LookRequest;
use futures::future::join_all;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

/// How often. With the timeout a silent node is known within 1.5 s, a closed port within 0.5 s.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long an answer may take.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How often the thread that serves files says that it lives.
const BEAT: Duration = Duration::from_millis(100);

impl Peers {
    /// Watches the others until it is dropped.
    pub async fn watch(self: Arc<Self>) {
        let mut ticks = every(INTERVAL);
        let mut asked = JoinSet::new();
        let mut waiting: HashMap<NodeId, AbortHandle> = HashMap::new();
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    lock(&self.reach).note_tick(Instant::now());
                    // A node that has not answered yet is not asked once more. A look that panicked has ended, too.
                    waiting.retain(|_, look| !look.is_finished());
                    let others = self.others();
                    for node in others.into_iter().filter(|node| !waiting.contains_key(node)).collect::<Vec<_>>() {
                        let peers = self.clone();
                        waiting.insert(node, asked.spawn(async move { peers.look(node).await }));
                    }
                }
                Some(_) = asked.join_next() => {}
            }
        }
    }

    /// Says that the thread on which this runs lives, until it is dropped.
    pub async fn beat(self: Arc<Self>) {
        let mut ticks = every(BEAT);
        loop {
            ticks.tick().await;
            lock(&self.reach).note_beat(Instant::now());
        }
    }

    /// Asks all others at once; those that do not answer are missing. One that did not answer last is not waited for:
    /// the watch goes on asking it, and who wants to know how things are gets to know it at once.
    pub async fn look_at_all(self: &Arc<Self>) -> BTreeMap<NodeId, Look> {
        let mut asked = JoinSet::new();
        for node in self.others().into_iter().filter(|node| !self.is_known_away(*node)) {
            let peers = self.clone();
            asked.spawn(async move { peers.look(node).await });
        }
        asked.join_all().await.into_iter().flatten().map(|look| (look.node, look)).collect()
    }

    /// Those of `nodes` that failed their last probe and fail a new one. The last probe may predate a node's restart.
    pub async fn unreachable_among(self: Arc<Self>, nodes: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let away = nodes.into_iter().filter(|node| self.is_known_away(*node)).collect();
        self.silent_among(away).await
    }

    /// Asks each of these nodes now, and returns those that do not answer.
    pub async fn silent_among(self: Arc<Self>, mut away: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        for look in join_all(away.iter().map(|node| self.look(*node))).await.into_iter().flatten() {
            away.remove(&look.node);
        }
        away
    }

    /// The last answers of the nodes that are reachable.
    pub fn last_looks(&self) -> Vec<Look> {
        lock(&self.looks).values().cloned().collect()
    }

    /// Asks one and notes whether it answers.
    async fn look(&self, node: NodeId) -> Option<Look> {
        let (client, since) = (self.client(node)?, Instant::now());
        let asked = timeout(ANSWER_TIMEOUT, ask(client, self.protocol)).await;
        match asked.unwrap_or_else(|_| Err(format!("no answer within {} ms", ANSWER_TIMEOUT.as_millis()))) {
            Ok(look) if look.node == node => {
                if !lock(&self.reach).is_reachable(node) {
                    tracing::info!(%node, "the node is reachable");
                }
                lock(&self.reach).note_answer(node, Instant::now(), &look.sights);
                let reached = look.sights.iter().filter(|sight| sight.is_reachable).map(|sight| sight.node);
                lock(&self.detours).note_answer(node, since, reached.collect());
                lock(&self.looks).insert(node, look.clone());
                let mut keyless = lock(&self.keyless);
                if look.has_key {
                    keyless.remove(&node)
                } else {
                    keyless.insert(node)
                };
                Some(look)
            }
            Ok(look) => self.note_fault(node, format!("node {} answers at that address", look.node)),
            Err(reason) => self.note_fault(node, reason),
        }
    }

    fn note_fault(&self, node: NodeId, reason: String) -> Option<Look> {
        lock(&self.detours).note_silence(node);
        lock(&self.looks).remove(&node);
        if lock(&self.reach).note_fault(node, reason.clone()) {
            tracing::info!(%node, reason, "the node is not reachable");
        }
        self.silence.notify_one();
        None
    }
}

async fn ask(mut client: PeerClient, own: Versions) -> Result<Look, String> {
    let reply = client.look(LookRequest {}).await.map_err(|status| describe(&status))?;
    read_look(&reply.into_inner().json, own)
}

/// A node without a common protocol version counts as unreachable. Its versions are read first, because the rest of its reply
/// may have another form.
fn read_look(json: &[u8], own: Versions) -> Result<Look, String> {
    #[derive(Deserialize)]
    struct Head {
        protocol: Option<Versions>,
    }
    let undecodable = |error| format!("cannot decode its reply: {error}");
    let theirs = serde_json::from_slice::<Head>(json).map_err(undecodable)?.protocol.unwrap_or(Versions::FIRST);
    own.negotiate("this node", theirs, "that node").map_err(|error| error.to_string())?;
    serde_json::from_slice(json).map_err(undecodable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_a_common_version_is_reported_with_both_ranges() {
        let newer = read_look(br#"{"protocol":{"min":3,"max":4}}"#, Versions { min: 1, max: 2 }).unwrap_err();
        assert_eq!(newer, "that node speaks protocol 3-4, but this node speaks 1-2: upgrade this node");
        let older = read_look(b"{}", Versions { min: 2, max: 3 }).unwrap_err();
        assert_eq!(older, "that node speaks protocol 1, but this node speaks 2-3: upgrade that node");
    }
}
