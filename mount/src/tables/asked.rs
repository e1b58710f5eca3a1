//! The stamp that orders a reply among this mount's own changes.

use crate::cache::LeaseId;
use std::time::Instant;

/// When a question was asked: what its answer says held at that time or later.
#[derive(Clone, Copy, Debug)]
pub struct Asked {
    pub(super) clock: u64,
    /// By the wall.
    pub at: Instant,
    /// The lease that covers the attributes in the answer.
    pub lease: Option<LeaseId>,
    /// The answer shows the mount's queued changes, which the servers may lack.
    pub is_predicted: bool,
}

impl Asked {
    /// The stamp of an answer under this lease.
    pub fn under(self, lease: Option<LeaseId>) -> Asked {
        Asked { lease, ..self }
    }

    /// The stamp of a predicted answer.
    pub fn predicted(self) -> Asked {
        Asked { is_predicted: true, ..self }
    }
}
