//! Why an operation has no result, and how messages encode that.

use brickfs_common::errno::Errno;
use brickfs_common::fop::FopReply;
use brickfs_common::ids::SetId;
use brickfs_transport::round_trips;
use serde::{Deserialize, Serialize};

/// Why the caller has to send a request again. The protocols have one code for all of these, EHOSTDOWN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retry {
    /// This node is not the primary of the set in the request's epoch. The request has not run.
    NotPrimary,
    /// Something that the request needs is being healed, moved or recovered, or is on a set that does not answer.
    Unavailable,
    /// The request has run, but the replicas have not confirmed it. The retry finds its result or runs it again.
    Unconfirmed,
}

/// Why an operation has no result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(from = "Errno", into = "Encoded")]
pub enum Stop {
    /// The program gets this error.
    #[error("{0}")]
    Failed(Errno),
    /// The caller sends the request again.
    #[error("the replica set is not available now")]
    Retry(Retry),
    /// The client sends the request to this set, which coordinates it. It has not run here.
    #[error("the request belongs to set {0}")]
    Redirect(SetId),
}

impl Stop {
    /// The most common reason for a retry.
    pub const UNAVAILABLE: Stop = Stop::Retry(Retry::Unavailable);

    /// Whether the same request may succeed later.
    pub fn is_retry(self) -> bool {
        matches!(self, Stop::Retry(_))
    }

    /// The errno that stands for it in a message.
    pub fn encode(self) -> Errno {
        match self {
            Stop::Failed(errno) => errno,
            Stop::Retry(_) => Errno::EHOSTDOWN,
            Stop::Redirect(_) => Errno::EIO,
        }
    }

    /// Encodes it as the reply to a client's request.
    pub fn reply(self, request: u64) -> FopReply {
        let mut reply = FopReply::failed(request, self.encode());
        match self {
            Stop::Failed(_) => {}
            Stop::Retry(reason) => tracing::trace!(request, ?reason, "the client has to retry"),
            Stop::Redirect(set) => {
                tracing::trace!(target: round_trips::TARGET, request, %set, "the client is redirected");
                reply.go_to = Some(set);
            }
        }
        reply
    }

    /// Decodes a reply. `None` if it reports success.
    pub fn of_reply(reply: &FopReply) -> Option<Stop> {
        match (*reply.result.as_ref().err()?, reply.go_to) {
            (Errno::EIO, Some(set)) => Some(Stop::Redirect(set)),
            (errno, _) => Some(errno.into()),
        }
    }
}

impl From<Errno> for Stop {
    /// Also decodes the errno of a message.
    fn from(errno: Errno) -> Stop {
        if errno == Errno::EHOSTDOWN { Stop::UNAVAILABLE } else { Stop::Failed(errno) }
    }
}

impl From<std::io::Error> for Stop {
    fn from(error: std::io::Error) -> Stop {
        Stop::Failed(error.into())
    }
}

impl From<Retry> for Stop {
    fn from(retry: Retry) -> Stop {
        Stop::Retry(retry)
    }
}

impl PartialEq<Errno> for Stop {
    fn eq(&self, errno: &Errno) -> bool {
        *self == Stop::Failed(*errno)
    }
}

/// A `Stop` inside a message. It has no conversion to `Errno`, which `?` would apply silently.
#[derive(Serialize)]
#[serde(transparent)]
struct Encoded(Errno);

impl From<Stop> for Encoded {
    fn from(stop: Stop) -> Encoded {
        Encoded(stop.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stops_have_the_encoding_that_released_programs_expect() {
        let encoded = |stop: Stop| {
            let reply = stop.reply(7);
            (reply.request, reply.result.err(), reply.go_to)
        };
        assert_eq!(encoded(Errno::ENOENT.into()), (7, Some(Errno::ENOENT), None));
        assert_eq!(encoded(Stop::Redirect(SetId(3))), (7, Some(Errno::EIO), Some(SetId(3))));
        for retry in [Retry::NotPrimary, Retry::Unavailable, Retry::Unconfirmed] {
            assert_eq!(encoded(retry.into()), (7, Some(Errno::EHOSTDOWN), None));
            let bytes = postcard::to_vec(&Stop::Retry(retry)).unwrap();
            assert_eq!(postcard::from_bytes(&bytes), Ok(112_i32));
            assert_eq!(postcard::from_bytes(&bytes), Ok(Stop::UNAVAILABLE));
        }
    }
}
