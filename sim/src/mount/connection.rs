//! A mount's connection to a node. Like TCP it keeps the order and repeats what the network loses, until a keep-alive fails
//! and it breaks. Messages that are on their way then may still arrive.

use super::machine::Machine;
use crate::network::{self, Host};
use crate::process::{Process, node_id, node_index};
use crate::session;
use brickfs_client::connection::{Connection, Embedding, Handshake, Replies};
use brickfs_client::volume::ConnectError;
use brickfs_proto::v1::Call;
use futures::channel::mpsc::{UnboundedReceiver, unbounded};
use futures::future::{BoxFuture, Either, select};
use futures::{FutureExt as _, Stream, StreamExt as _};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// As in the product's gRPC connection.
const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// Gives a volume its connections and runs its tasks.
#[derive(Clone)]
pub struct Network {
    pub machine: Arc<Machine>,
    pub first_node: usize,
    pub has_old_call: bool,
}

impl Embedding for Network {
    fn connection(&self) -> Box<dyn Connection> {
        Box::new(self.clone())
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.machine.spawn(task);
    }
}

impl Connection for Network {
    fn open<'a>(&'a mut self, handshake: &'a Handshake, _: bool) -> BoxFuture<'a, Result<Replies, ConnectError>> {
        Box::pin(async move {
            let node = handshake.node().map_or(self.first_node, node_index);
            let unreachable = |reason: String| ConnectError::NoNode { node: node_id(node), reason };
            let process = self.machine.cluster.nodes[node].process().filter(|it| it.server().is_some());
            let process = process.ok_or_else(|| unreachable("connection refused".into()))?;
            let mut replies = self.connect(process, handshake);
            let (first, _) = replies.next().await.unwrap_or(Err("closed".into())).map_err(unreachable)?;
            handshake.accept(first, None, &unreachable).map(|()| replies)
        })
    }
}

impl Network {
    fn connect(&self, process: Arc<Process>, handshake: &Handshake) -> Replies {
        let (machine, host, socket) = (self.machine.clone(), self.machine.host, Arc::new(()));
        let ((sent, calls), (answers, replies)) = (unbounded(), unbounded());
        let lowest_max = if self.has_old_call { 1 } else { u64::MAX };
        let limit = move |call: Call| Ok(Call { lowest_unanswered: call.lowest_unanswered.min(lowest_max), ..call });
        machine.spawn(handshake.calls().map(limit).forward(sent).map(drop));
        let calls = carry(&process, (host, process.host()), Arc::downgrade(&socket), calls);
        let replies = carry(&process, (process.host(), host), Arc::downgrade(&socket), replies);
        process.spawn(session::serve(process.clone(), host, calls, answers));
        let keep_alive = Box::pin(async move {
            let _open = socket;
            keep_alive(host, &process).await;
        });
        let receive = async move |(mut replies, mut keep_alive): (UnboundedReceiver<_>, BoxFuture<'static, ()>)| {
            let message = match select(replies.next(), &mut keep_alive).await {
                Either::Left((reply, _)) => reply.map(|reply| (reply, None)).ok_or("the node closed the stream"),
                Either::Right(_) => Err("the keep-alive has timed out"),
            };
            Some((message.map_err(str::to_owned), (replies, keep_alive)))
        };
        futures::stream::unfold((replies, keep_alive as BoxFuture<'static, ()>), receive).boxed()
    }
}

/// Returns when a node has not answered in time.
async fn keep_alive(host: Host, process: &Arc<Process>) {
    loop {
        sleep(KEEP_ALIVE).await;
        if !matches!(timeout(KEEP_ALIVE, network::ask(host, process, async {})).await, Ok(Some(()))) {
            return;
        }
    }
}

/// Carries messages and then their end over the network. Lost ones are repeated for as long as the mount's socket is open.
fn carry<T: Send + 'static>(
    process: &Process,
    (from, to): (Host, Host),
    socket: Weak<()>,
    messages: impl Stream<Item = T> + Send + 'static,
) -> UnboundedReceiver<T> {
    let (cluster, (sender, arrived)) = (process.cluster.clone(), unbounded());
    tokio::spawn(async move {
        let mut packets = pin!(messages.ready_chunks(64));
        loop {
            let packet = packets.next().await;
            while !network::travel(&cluster, from, to).await {
                if socket.strong_count() == 0 {
                    return;
                }
            }
            let Some(packet) = packet else { return };
            packet.into_iter().for_each(|message| drop(sender.unbounded_send(message)));
        }
    });
    arrived
}
