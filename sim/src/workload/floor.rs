//! The oldest version of some data that a read may return.
//!
//! A version is *confirmed* once its writer has the reply or a reader has seen it, and *durable* once an fsync has covered
//! it. A read may not return anything older than a durable version. It may return something older than a confirmed one only
//! if the server reports a power loss in between, by another verifier.

use crate::client::Verifier;
use crate::cluster::Cluster;

/// See the file's header.
#[derive(Clone, Default, Debug)]
pub struct Floor {
    pub confirmed: Vec<(usize, Verifier)>,
    pub durable: usize,
}

impl Floor {
    /// The oldest version that a server with this verifier may have.
    pub fn at(&self, cluster: &Cluster, now: Verifier) -> usize {
        // A move syncs the file, so only a loss at the old home can have taken a version.
        let is_kept = |then: &Verifier| *then == now || then.set != now.set && !cluster.manager.may_lose(then.set);
        self.confirmed.iter().filter(|(_, then)| is_kept(then)).map(|(it, _)| *it).fold(self.durable, usize::max)
    }

    pub fn confirm(&mut self, version: usize, verifier: Verifier) {
        self.confirmed.retain(|(older, then)| *then != verifier || *older > version);
        self.confirmed.push((version, verifier));
    }
}
