//! The faults of messages and processes that a script can cause.

use super::*;
use crate::cluster::lock;
use crate::process::Process;

impl Stage<'_> {
    /// Holds the matching messages from now on.
    pub fn hold(&self, matches: impl FnMut(Envelope) -> bool + Send + 'static) -> Rule {
        self.cluster.rules.add(true, Box::new(matches))
    }

    /// Drops the matching messages from now on. A client loses its session with one.
    pub fn lose(&self, matches: impl FnMut(Envelope) -> bool + Send + 'static) -> Rule {
        self.cluster.rules.add(false, Box::new(matches))
    }

    /// The number of messages that a rule has caught.
    pub fn hits(&self, rule: Rule) -> usize {
        self.cluster.rules.hits(rule)
    }

    /// Waits until a rule has caught a message.
    #[track_caller]
    pub fn until_caught(&self, rule: Rule) {
        self.until(|| self.hits(rule) > 0);
    }

    /// Ends a rule, delivers what it holds, and settles.
    #[track_caller]
    pub fn release(&self, rule: Rule) {
        self.end_rule(rule, true);
    }

    /// Ends a rule, drops what it holds, and settles.
    #[track_caller]
    pub fn discard(&self, rule: Rule) {
        self.end_rule(rule, false);
    }

    #[track_caller]
    fn end_rule(&self, rule: Rule, delivers: bool) {
        assert!(self.hits(rule) > 0, "the rule has caught no message, so the script has missed its scenario");
        self.cluster.rules.end(rule, delivers);
        self.settle();
    }

    /// Cuts these hosts off from all others.
    pub fn partition(&self, side: &[Host]) {
        lock(&self.cluster.network.cuts).extend(crate::faults::isolate(&self.cluster, side));
    }

    /// Ends all partitions.
    pub fn reconnect(&self) {
        lock(&self.cluster.network.cuts).clear();
    }

    pub fn is_up(&self, node: usize) -> bool {
        self.cluster.nodes[node].process().is_some()
    }

    #[track_caller]
    pub fn process(&self, node: usize) -> Arc<Process> {
        self.cluster.nodes[node].process().expect("the node is up")
    }

    pub fn kill(&self, node: usize) {
        self.cluster.nodes[node].kill();
    }

    /// Starts a node that is down. No time passes, so it has not opened its bricks yet.
    pub fn boot(&self, node: usize) {
        self.cluster.nodes[node].start(&self.cluster);
    }

    /// Kills a node if it is up, starts it, and settles.
    pub fn restart(&self, node: usize) {
        self.kill(node);
        self.boot(node);
        self.settle();
    }

    pub(super) fn end_faults(&self) {
        self.cluster.rules.all().for_each(|rule| self.cluster.rules.end(rule, true));
        self.reconnect();
        for node in 0..self.cluster.nodes.len() {
            self.boot(node);
            self.process(node).resume();
            self.cancel_crash(node);
        }
    }
}
