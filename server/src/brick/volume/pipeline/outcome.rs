//! The states and the results of a request in the pipeline, and their encoding in replies.

use crate::brick::volume::BoxFuture;
use brickfs_common::errno::Errno;
use brickfs_common::fop::FopReply;
use brickfs_common::ids::SetId;
use brickfs_transport::round_trips;

/// Why the client has to send a request again. The protocol has one code for all of these, EHOSTDOWN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retry {
    /// This node is not the primary of the set in the request's epoch. The request has not run.
    NotPrimary,
    /// Something that the request needs is being healed, moved or recovered, or is on a set that does not answer.
    Unavailable,
    /// The request has run, but the replicas have not confirmed it. The retry finds its result or runs it again.
    Unconfirmed,
}

/// Why a request has no reply of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    /// The program gets this error.
    Failed(Errno),
    /// The client sends the request again.
    Retry(Retry),
    /// The client sends the request to this set, which coordinates it. It has not run here.
    Redirect(SetId),
}

impl From<Errno> for Stop {
    /// Set engines and other nodes report with EHOSTDOWN that they cannot answer now.
    fn from(errno: Errno) -> Stop {
        if errno == Errno::EHOSTDOWN { Stop::Retry(Retry::Unavailable) } else { Stop::Failed(errno) }
    }
}

impl From<Retry> for Stop {
    fn from(retry: Retry) -> Stop {
        Stop::Retry(retry)
    }
}

/// The result of an operation. A reply can hold an error too, where it comes with attributes.
pub type Ran = Result<FopReply, Stop>;

/// Encodes a result for the client.
pub fn to_reply(request: u64, ran: Ran) -> FopReply {
    ran.unwrap_or_else(|stop| match stop {
        Stop::Failed(errno) => FopReply::failed(request, errno),
        Stop::Retry(reason) => {
            tracing::trace!(request, ?reason, "the client has to retry");
            FopReply::failed(request, Errno::EHOSTDOWN)
        }
        Stop::Redirect(set) => {
            tracing::trace!(target: round_trips::TARGET, request, %set, "the client is redirected");
            FopReply { go_to: Some(set), ..FopReply::failed(request, Errno::EIO) }
        }
    })
}

/// Recognises a retry or a redirect in a finished reply.
pub fn from_reply(reply: FopReply) -> Ran {
    match (&reply.result, reply.go_to) {
        (Err(Errno::EHOSTDOWN), _) => Err(Retry::Unavailable.into()),
        (Err(Errno::EIO), Some(set)) => Err(Stop::Redirect(set)),
        _ => Ok(reply),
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

impl From<Result<FopReply, Errno>> for Progress {
    fn from(result: Result<FopReply, Errno>) -> Progress {
        Outcome::Reply(result.map_err(Stop::from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stops_have_the_encoding_that_released_clients_expect() {
        let encoded = |stop: Stop| {
            let reply = to_reply(7, Err(stop));
            (reply.request, reply.result.err(), reply.go_to)
        };
        assert_eq!(encoded(Errno::ENOENT.into()), (7, Some(Errno::ENOENT), None));
        assert_eq!(encoded(Stop::Redirect(SetId(3))), (7, Some(Errno::EIO), Some(SetId(3))));
        for retry in [Retry::NotPrimary, Retry::Unavailable, Retry::Unconfirmed] {
            assert_eq!(encoded(retry.into()), (7, Some(Errno::EHOSTDOWN), None));
        }
    }
}
