//! The states and the results of a request in the pipeline, and their encoding in replies.

use crate::{BoxFuture, State};
use brickfs_common::attr::Kind;
use brickfs_common::fop::FopReply;
use brickfs_common::ids::ClientId;
use brickfs_set::Stop;
use brickfs_set::admission::rules::change_counters::change_stamp;

/// The result of an operation. A reply can hold an error too, where it comes with attributes.
pub type Ran = Result<FopReply, Stop>;

/// Encodes a result for the client.
pub fn to_reply(request: u64, ran: Ran) -> FopReply {
    ran.unwrap_or_else(|stop| stop.reply(request))
}

/// Recognises a retry or a redirect in a finished reply.
pub fn from_reply(reply: FopReply) -> Ran {
    match Stop::of_reply(&reply) {
        None | Some(Stop::Failed(_)) => Ok(reply),
        Some(stop) => Err(stop),
    }
}

/// How far a request has come.
#[allow(clippy::large_enum_variant)] // It lives for one call, and a box would cost more than the copy.
pub enum Outcome<T = FopReply> {
    /// It has ended.
    Reply(T),
    /// It continues with work that waits for a disk, and so has to run on another thread. The work returns the rest.
    Later(Box<dyn FnOnce() -> BoxFuture<T> + Send>),
    /// It waits for other sets, for replicas or for a lock.
    Waiting(BoxFuture<T>),
    /// The client's lease has ended, and it has to start a new session.
    SessionOver,
}

/// A request whose result has not been encoded yet.
pub type Progress = Outcome<Ran>;

impl<T: 'static> Outcome<T> {
    /// Changes the result once it is there.
    pub fn map<U>(self, change: impl FnOnce(T) -> U + Send + 'static) -> Outcome<U> {
        match self {
            Outcome::Reply(result) => Outcome::Reply(change(result)),
            Outcome::Later(work) => Outcome::Later(Box::new(move || {
                let rest = work();
                Box::pin(async move { change(rest.await) })
            })),
            Outcome::Waiting(result) => Outcome::Waiting(Box::pin(async move { change(result.await) })),
            Outcome::SessionOver => Outcome::SessionOver,
        }
    }
}

impl From<Ran> for Progress {
    fn from(ran: Ran) -> Progress {
        Outcome::Reply(ran)
    }
}

/// A reply about a file of this node, with `FopReply::others`.
pub fn with_others(state: &mut State, client: ClientId, reply: FopReply) -> FopReply {
    let Some(attr) = reply.attr.as_ref().filter(|attr| attr.kind == Kind::File) else { return reply };
    let epoch = state.map.sets.get(usize::from(attr.home.0)).map(|set| set.epoch);
    let Some(engine) = state.brick(attr.home) else { return reply };
    FopReply { others: change_stamp(engine, client, &attr.gfid, epoch), ..reply }
}
