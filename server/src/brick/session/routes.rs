//! A session's handshake with the shards of its volume, and the way of each call to its shard.
//!
//! To a client, the shards of a node are one server. To each other they are like different nodes, so a call needs only
//! the shard of its set. The handshake, renewals and `statfs` concern several shards.
//!
//! A shard that hangs must not hold up the session. If it is stalled at the handshake, or its queue stays full, the session
//! drops its calls. When the shard responds again the session ends, and the client resends those calls in order.
//! It also ends when the volume gets a new shard or a set moves to another one, which needs a handshake.

use super::queue::{Combine, Ender, Queue, ReplyTo, Request};
use crate::brick::host::{Heard, Served};
use brickfs_common::fop::{Fop, Hello, OwnedLock};
use brickfs_common::ids::{ClientId, Gfid, NodeId, SetId};
use brickfs_volume::Volume;
use brickfs_volume::sessions::clients::Owner;
use brickfs_volume::sessions::handshake::{self, Accepted};
use futures::future::try_join_all;
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;

/// How long the calls for other shards wait behind one whose queue is full.
const FULL_QUEUE_PATIENCE: Duration = Duration::from_secs(2);

/// The refusal of a handshake that a disk holds up.
pub(super) const NOT_RESPONDING: &str =
    "a brick of the volume is not responding on this node, possibly because its disk hangs";

const NEW_SHARD: &str = "the volume has another disk on this node: reconnect";

/// Who has opened a session.
#[derive(Clone, Copy)]
pub(super) struct Identity {
    /// The holder of its certificate: a node or a remote client. A mount on this node has none.
    pub holder: Option<NodeId>,
    /// Only of a remote client.
    pub owner: Option<Owner>,
}

/// The queues of a session.
pub(super) struct Routes {
    pub served: Arc<Served>,
    node: NodeId,
    client: ClientId,
    heard: Heard,
    /// By shard. `None` if its calls are dropped.
    queues: Vec<Option<Queue>>,
}

impl Routes {
    /// Starts a session, which supersedes the client's earlier ones. The error is a line for the client's user.
    /// This waits for a stalled shard that it cannot do without.
    pub async fn open(
        served: Arc<Served>,
        (node, identity): (NodeId, Identity),
        hello: &Hello,
        ender: &Ender,
    ) -> Result<(Routes, Accepted), String> {
        let heard = Heard::new(hello.session);
        end_at_new_shard(&served, ender.clone());
        let asked = (0..served.shards().len()).map(|index| ask_shard(&served, index, (node, identity), hello));
        let answers = try_join_all(asked).await?;
        if answers.iter().all(Option::is_none) {
            return Err(NOT_RESPONDING.to_owned());
        }
        let mut all = Accepted { locks_lost: false, arrivals: Vec::new() };
        let mut queues = Vec::new();
        for (index, answer) in answers.into_iter().enumerate() {
            queues.push(
                answer
                    .is_some()
                    .then(|| Queue::start(&served, index, hello, identity.owner.map(|it| it.id), ender.clone())),
            );
            let Some(accepted) = answer else {
                end_when_responding(&served, index, ender.clone());
                continue;
            };
            all.locks_lost |= accepted.locks_lost;
            all.arrivals.extend(accepted.arrivals);
        }
        if all.locks_lost && queues.len() > 1 {
            // The client gives up all its locks on this node, and the other shards have to hear that.
            ender.end("the client's lease has expired: reconnect");
        }
        if served.is_outdated(&hello.epochs) {
            // The answer to this handshake has the new map.
            ender.end(NEW_SHARD);
        }
        Ok((Routes { served, node, client: hello.client, heard, queues }, all))
    }

    /// Passes on a call that took `bytes` on the wire. Waits while its queue is full.
    pub async fn push(&mut self, mut request: Request, bytes: usize) -> Result<(), Status> {
        if self.queues.len() < self.served.shards().len() {
            return Err(Status::unavailable(NEW_SHARD));
        }
        if let [Some(queue)] = &self.queues[..] {
            queue.push(request, bytes).await;
            return Ok(());
        }
        if !self.served.leases.note(self.client, &mut self.heard, request.header.lowest_unanswered) {
            return Err(Status::unavailable("the client's lease may have expired: reconnect"));
        }
        let addressed = self.served.route(self.client, &mut request.header, &request.fop);
        match request.fop {
            _ if request.lease.as_ref().is_some_and(|lease| lease.report.is_some()) => {
                self.push_to(addressed, request, bytes).await
            }
            Fop::Renew if request.header.writeback.is_some() => {
                self.push_to_several((0..self.queues.len()).collect(), Combine::Sum, request).await
            }
            // It also says whether the client has locks, which every shard needs to know.
            Fop::Renew => self.push_to_several((0..self.queues.len()).collect(), Combine::First, request).await,
            Fop::StatFs => {
                let map = self.served.map();
                let led = map.live_sets().filter(|set| set.member(set.primary).is_some_and(|it| it.node == self.node));
                let leading: BTreeSet<usize> = led.map(|set| self.served.index_of(set.id)).collect();
                match leading.is_empty() {
                    true => self.push_to(addressed, request, bytes).await,
                    false => self.push_to_several(leading, Combine::Sum, request).await,
                }
            }
            _ => self.push_to(addressed, request, bytes).await,
        }
        Ok(())
    }

    async fn push_to(&mut self, index: usize, request: Request, bytes: usize) {
        let Some(Some(queue)) = self.queues.get(index) else { return };
        if timeout(FULL_QUEUE_PATIENCE, queue.push(request, bytes)).await.is_err() {
            // The queue's task ends the session when it has run the calls that it has.
            self.queues[index] = None;
        }
    }

    async fn push_to_several(&mut self, shards: BTreeSet<usize>, combine: Combine, request: Request) {
        let Request { header, fop, admitted, reply_to, .. } = request;
        let parts: Vec<ReplyTo> = reply_to.split(shards.len(), combine);
        for (index, reply_to) in shards.into_iter().zip(parts) {
            self.push_to(
                index,
                Request { header: header.clone(), fop: fop.clone(), admitted, lease: None, reply_to },
                0,
            )
            .await;
        }
    }
}

/// Runs one shard's part of a handshake. `None` if the session begins without the shard.
async fn ask_shard(
    served: &Arc<Served>,
    index: usize,
    (node, identity): (NodeId, Identity),
    hello: &Hello,
) -> Result<Option<Accepted>, String> {
    let (shard, mut moves) = (&served.shards()[index], served.new_shards().ok_or(NOT_RESPONDING)?);
    // Only the shard knows whether the client still has its locks there.
    let is_needed = served.shards().len() == 1 || has_locks_in(served, index, hello);
    let (own, hello) = (served.clone(), hello.clone());
    let asked = shard.run(move |volume| async move {
        // A primary that has not heard yet of its replacement would close the files that a handshake omits.
        let still_led: BTreeSet<SetId> =
            volume.lock().bricks().filter(|it| it.is_primary()).map(|it| it.id()).collect();
        let (mut part, other_locks) = match own.shards().len() {
            1 => (hello, Vec::new()),
            _ => part_for(hello, |set| own.index_of(set) == index || still_led.contains(&set)),
        };
        add_lapsed(&volume, &mut part, other_locks);
        let accepted = handshake::accept(&volume, node, &part, identity.owner)?;
        volume.lock().clients.by_id.entry(part.client).and_modify(|client| client.holder = identity.holder);
        Ok::<_, String>(accepted)
    });
    let may_be_replaced = async {
        moves.changed().await.ok();
        shard.health.unless_stalled(std::future::pending::<()>()).await
    };
    let answer = match is_needed {
        true => tokio::select! {
            answer = asked => Some(answer),
            // The next handshake may not need this shard.
            _ = may_be_replaced => return Err(NOT_RESPONDING.to_owned()),
        },
        false => shard.health.unless_stalled(asked).await,
    };
    answer.map(|answer| answer.ok_or("the handshake failed inside brickd; see its log")?).transpose()
}

fn has_locks_in(served: &Served, index: usize, hello: &Hello) -> bool {
    let locked: HashSet<Gfid> = hello.locks.iter().map(|owned| owned.gfid).collect();
    hello.open_objects.iter().any(|(object, _)| locked.contains(&object.gfid) && served.index_of(object.home) == index)
}

/// A handshake with only the open files and locks of some sets, and the client's other locks.
fn part_for(mut part: Hello, is_own: impl Fn(SetId) -> bool) -> (Hello, Vec<OwnedLock>) {
    part.open_objects.retain(|(object, _)| is_own(object.home));
    let locked: HashSet<Gfid> = part.locks.iter().map(|owned| owned.gfid).collect();
    let open = part.open_objects.iter().map(|(object, _)| object.gfid);
    let open: HashSet<Gfid> = open.filter(|gfid| locked.contains(gfid)).collect();
    let others = part.locks.extract_if(.., |owned| !open.contains(&owned.gfid)).collect();
    (part, others)
}

/// A client keeps its locks on a file that moves within a node. If the file came to this shard while the client had no
/// lease here, another client may have got them. Adding such a lock makes the shard answer that the locks are lost.
fn add_lapsed(volume: &Volume, part: &mut Hello, other_locks: Vec<OwnedLock>) {
    let mut state = volume.lock();
    if state.map.has_moves() && !state.clients.has_lease(&part.client) {
        let is_here = |owned: &OwnedLock| {
            state.bricks().any(|engine| engine.store().meta(&owned.gfid).is_ok_and(|meta| meta.home == engine.id()))
        };
        part.locks.extend(other_locks.into_iter().find(is_here));
    }
}

fn end_at_new_shard(served: &Served, ender: Ender) {
    let Some(mut new_shards) = served.new_shards() else { return };
    tokio::spawn(async move {
        tokio::select! {
            Ok(()) = new_shards.changed() => ender.end(NEW_SHARD),
            () = ender.0.closed() => {}
        }
    });
}

fn end_when_responding(served: &Served, index: usize, ender: Ender) {
    let health = served.shards()[index].health.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = health.responds() => ender.end("a brick is responding again: reconnect"),
            () = ender.0.closed() => {}
        }
    });
}
