//! `brickctl volume heal`: what is left, and members compared while everything goes on. The node that is asked asks the bricks of
//! each set over the `Cluster` service.
//!
//! ```text
//! mod.rs      questions to bricks, here and on other nodes
//! info.rs     what is left to be healed
//! jobs.rs     compares that go on, and who asks for them
//! plan.rs     what an operator has asked for, across a restart
//! resume.rs   continues what a restart has interrupted
//! compare/    one set: portions, then what is inside, then keys in the order of effects
//! names.rs    the names of a directory
//! position.rs which bricks were compared how far, across interruptions
//! session.rs  steps, within the budgets of the bricks
//! mend.rs     what differs is healed
//! turns.rs    several comparisons take turns with the primary
//! restore.rs  comparisons that no operator has asked for: of the scrub, of reads, and after conflicts
//! lost_names.rs the comparison after a mount or a restore
//! precheck.rs the comparison before a command gives up a replica
//! publish.rs  results go into the verdict on health
//! ```

mod compare;
pub(super) mod info;
pub(super) mod jobs;
pub(super) mod lost_names;
mod mend;
mod names;
mod plan;
mod position;
pub(super) mod precheck;
mod publish;
pub mod restore;
pub(super) mod resume;
pub(super) mod session;
mod turns;

use crate::brick::host::Host;
use crate::brick::host::closed::answer_any;
use crate::manager::Manager;
use crate::manager::bricks::Bricks;
use crate::manager::node::{Node, now_ms};
use crate::manager::peers::{PeerClient, describe};
use anyhow::{Context as _, bail};
use brickfs_cluster::command::{ChangeSet, Command, Refusal, SetAt};
use brickfs_cluster::state::{ClusterState, VolumeState};
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::ids::{BrickId, Gfid, SetId, VolumeId};
use brickfs_common::membership::replica_count::good_members;
use brickfs_common::membership::transition::SetChange;
use brickfs_common::volume_spec::shorten;
use brickfs_proto::v1::HealRequest;
use brickfs_replication::key::Key;
use brickfs_set::replication::inspect::{Answer, Question};
use bytes::Bytes;
pub use jobs::Jobs;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::time::timeout;

/// The peer protocol version that introduced the present postcard encoding of questions and answers.
const FORM_VERSION: u32 = 1;
/// How long a brick may take: for a portion of small files on a slow disk.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an in-sync brick may fail to answer before a comparison goes on without it.
const ABSENT_AFTER: Duration = Duration::from_secs(5);

/// Asks bricks. Keeps nobody from ending: a node that stops, or starts anew, does not wait for a compare.
#[derive(Clone)]
pub struct Asker {
    node: Weak<Node>,
    bricks: Weak<Bricks>,
    runtime: Handle,
}

/// A set as the cluster state has it now.
pub struct SetNow {
    volume: VolumeId,
    set: SetMap,
    is_started: bool,
}

impl Manager {
    /// What asks the bricks of all nodes.
    pub(super) fn asker(&self) -> Asker {
        let (node, bricks) = (Arc::downgrade(&self.node), Arc::downgrade(&self.bricks));
        Asker { node, bricks, runtime: self.thread.handle() }
    }
}

/// The volume, if its members can be healed and compared.
fn find_volume(state: &ClusterState, name: &str) -> anyhow::Result<Arc<VolumeState>> {
    let Some(volume) = state.volumes.get(name) else { bail!(Refusal::NoSuchVolume(shorten(name))) };
    if volume.map.live_sets().all(|set| set.members.len() == 1) {
        bail!("volume '{name}' is not replicated: there is nothing to heal from");
    }
    if !volume.started {
        bail!("volume '{name}' is stopped: start it to heal or compare its bricks");
    }
    Ok(volume.clone())
}

/// `NODE:/PATH`.
fn place_of(member: &MemberMap) -> String {
    format!("{}:{}", member.node_name, member.path)
}

impl SetNow {
    /// `NODE:/PATH` of a member.
    fn name(&self, brick: BrickId) -> String {
        self.set.member(brick).map_or_else(|| brick.to_string(), place_of)
    }
}

impl Asker {
    fn state(&self) -> anyhow::Result<Arc<ClusterState>> {
        Ok(self.node.upgrade().context("brickd is stopping")?.state()?)
    }

    fn host(&self) -> anyhow::Result<Arc<Host>> {
        Ok(self.bricks.upgrade().context("brickd is stopping")?.host())
    }

    /// Whether the node serves its bricks, which it does neither at its start nor at its end.
    fn is_serving(&self) -> bool {
        self.bricks.upgrade().is_some_and(|bricks| bricks.is_on()) && self.state().is_ok()
    }

    /// A set as it is now; an error if its volume is gone.
    fn set_now(&self, volume: VolumeId, set: SetId) -> anyhow::Result<SetNow> {
        let state = self.state()?;
        let found = state.volume_by_id(volume).context("the volume was deleted meanwhile")?;
        let set = found.map.sets.get(usize::from(set.0)).filter(|set| !set.is_retired());
        let set = set.context("the volume no longer has this set")?;
        Ok(SetNow { volume, set: set.clone(), is_started: found.started })
    }

    /// Before a brick is emptied: an error unless another one in sync is served now. The map may not know yet that it is not.
    pub(super) fn check_source(&self, volume: VolumeId, set: SetId, emptied: BrickId) -> anyhow::Result<()> {
        let now = self.set_now(volume, set)?;
        let sources: Vec<BrickId> = now.set.successors(emptied).map(|member| member.brick).collect();
        let answers = self.ask_all(&now, &sources, &Question::Health);
        let best = answers.into_iter().reduce(Result::or).context("no other brick is in sync")?;
        best.map(drop)
            .with_context(|| format!("{} may be the last good replica: no other one answers", now.name(emptied)))
    }

    /// The in-sync bricks that are not held and that answer. Their nodes may be restarting.
    fn answering(&self, now: &SetNow) -> Vec<BrickId> {
        let bricks: Vec<BrickId> = good_members(&now.set).map(|member| member.brick).collect();
        let (begun, mut answers) = (Instant::now(), self.ask_all(now, &bricks, &Question::Health));
        while answers.iter().any(Result::is_err) && begun.elapsed() < ABSENT_AFTER {
            std::thread::sleep(ABSENT_AFTER / 10);
            answers = self.ask_all(now, &bricks, &Question::Health);
        }
        for error in answers.iter().filter_map(|answer| answer.as_ref().err()) {
            tracing::warn!(set = %now.set.id, "the replicas are compared without an in-sync brick: {error:#}");
        }
        bricks.into_iter().zip(answers).filter_map(|(brick, answer)| answer.is_ok().then_some(brick)).collect()
    }

    /// One path for each of these files that has a name. Only the bricks that store one of them are walked.
    pub(super) fn paths_of_files(&self, map: &VolumeMap, files: &BTreeSet<Gfid>) -> BTreeMap<Gfid, String> {
        let mut found = BTreeMap::new();
        for now in map.live_sets().filter_map(|set| self.set_now(map.id, set.id).ok()) {
            let keys = files.iter().map(|gfid| Key::Object { gfid: *gfid }).collect();
            let paths = files.iter().zip(self.paths(&now, now.set.primary, keys, &|| true));
            found.extend(paths.filter_map(|(gfid, path)| Some((*gfid, path?))));
        }
        found
    }

    /// Proposes a brick as the primary. The map shows whether that was accepted.
    fn promote(&self, now: &SetNow, brick: BrickId) -> anyhow::Result<()> {
        let node = self.node.upgrade().context("brickd is stopping")?;
        let set = SetAt { volume: now.volume, set: now.set.id, epoch: now.set.epoch };
        let change = ChangeSet { set, change: SetChange::PromotePrimary { brick }, now_ms: now_ms() };
        let proposed = self.runtime.spawn(async move { node.run(rand::random(), Command::ChangeSet(change)).await });
        futures::executor::block_on(proposed).context("brickd is stopping")??;
        Ok(())
    }

    /// Asks one brick, and waits: on a thread that may block.
    fn ask(&self, of: &SetNow, brick: BrickId, question: Question) -> anyhow::Result<Answer> {
        let node = self.node.upgrade().context("brickd is stopping")?;
        let member = of.set.member(brick).context("it is no longer a member of its set")?;
        if member.node == node.id {
            let bricks = self.bricks.upgrade().context("brickd is stopping")?;
            let answer = answer_any(&bricks.host(), &*node.state()?, (of.volume, of.set.id, brick), question);
            return answer.with_context(|| format!("brick {}", place_of(member)));
        }
        let client = node.peers.client(member.node).filter(|_| !node.peers.is_known_away(member.node));
        let client = client.with_context(|| format!("node '{}' cannot be reached", member.node_name))?;
        let id = |id: &[u8; 16]| Bytes::copy_from_slice(id);
        let request = HealRequest {
            version: FORM_VERSION,
            volume: id(&of.volume.0),
            set: u32::from(of.set.id.0),
            brick: id(&brick.0),
            question: postcard::to_vec(&question)?.into(),
        };
        let (sender, receiver) = mpsc::sync_channel(1);
        self.runtime.spawn(async move { drop(sender.send(send(client, request).await)) });
        let answer = receiver.recv().context("brickd is stopping")?;
        answer.with_context(|| format!("brick {}", place_of(member)))
    }

    /// Asks several bricks of a set the same, all at once. Answers in the same order.
    fn ask_all(&self, of: &SetNow, bricks: &[BrickId], question: &Question) -> Vec<anyhow::Result<Answer>> {
        std::thread::scope(|scope| {
            let ask = |brick: &BrickId| {
                let brick = *brick;
                scope.spawn(move || self.ask(of, brick, question.clone()))
            };
            let asked: Vec<_> = bricks.iter().map(ask).collect();
            let lost = || Err(anyhow::anyhow!("the request failed inside brickd; see its log"));
            asked.into_iter().map(|answer| answer.join().unwrap_or_else(|_| lost())).collect()
        })
    }
}

async fn send(mut client: PeerClient, request: HealRequest) -> anyhow::Result<Answer> {
    let reply = match timeout(ANSWER_TIMEOUT, client.heal(request)).await {
        Ok(Ok(reply)) => reply.into_inner(),
        Ok(Err(status)) => bail!("its node reports: {}", describe(&status)),
        Err(_) => bail!("its node did not answer within {} s", ANSWER_TIMEOUT.as_secs()),
    };
    if !reply.refusal.is_empty() {
        bail!("{}", reply.refusal);
    }
    postcard::from_bytes(&reply.answer).context("cannot decode its reply: upgrade the older node")
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_cluster::command::{CreateVolume, NewBrick, apply};
    use brickfs_cluster::state::NodeState;
    use brickfs_common::ids::{ClusterId, NodeId};

    #[test]
    fn what_cannot_be_healed_is_said_in_one_line() {
        let (a, b) = (NodeId([1; 16]), NodeId([2; 16]));
        let mut state = ClusterState::of_one_node(ClusterId([9; 16]), a, "n1");
        state.nodes.insert(b, NodeState::first("n2", Vec::new()));
        let brick = |id: u8, node| NewBrick { brick: BrickId([id; 16]), node, path: format!("/b/{id}"), weight: 1 };
        let create = |name: &str, id: u8, replica, bricks| {
            let (name, id) = (name.to_owned(), VolumeId([id; 16]));
            Command::CreateVolume(CreateVolume { name, id, replica, stripe: 1, force: false, bricks })
        };
        let state = apply(&state, &create("two", 7, 2, vec![brick(1, a), brick(2, b)])).unwrap();
        let state = apply(&state, &create("one", 8, 1, vec![brick(3, a)])).unwrap();
        let refused = |state: &ClusterState, name| find_volume(state, name).unwrap_err().to_string();
        assert!(refused(&state, "none").contains("there is no volume 'none'"));
        assert!(refused(&state, "one").contains("is not replicated"));
        assert!(refused(&state, "two").contains("is stopped"));
        let state = apply(&state, &Command::StartVolume { name: "two".to_owned() }).unwrap();
        assert_eq!(find_volume(&state, "two").unwrap().map.id, VolumeId([7; 16]));
    }
}
