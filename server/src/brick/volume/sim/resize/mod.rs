//! Runs add-brick, rebalance and remove-brick under load, and kills each node or cuts its power at every store call in
//! turn. Random histories with replicas and stripes are in `brick::sim`.

mod control;
mod load;

use super::cluster::Cluster;
use super::oracle;
use super::shape::Shape;
use crate::brick::sim::rng::Rng;
use crate::brick::volume::rebalance::calls::Call;
use crate::brick::volume::{PeerCall, PeerReply};
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use control::{Control, Order};
use load::Load;

const TURNS_MAX: usize = 400_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Kill,
    PowerLoss,
}

/// When faults happen.
#[derive(Clone, Copy, Debug)]
enum Faults {
    None,
    /// One, when this node makes the call of its file system after so many.
    At(usize, u64, Fault),
}

struct History {
    cluster: Cluster,
    control: Control,
    load: Load,
    rng: Rng,
    faults: Faults,
    /// How many times a node has died.
    deaths: usize,
}

impl History {
    /// The volume starts with all sets of `node_of` but the last, which the first order adds.
    fn new(seed: u64, (node_of, shares_device): (&[usize], bool), orders: &[Order], faults: Faults) -> History {
        let loses_power = matches!(faults, Faults::At(_, _, Fault::PowerLoss));
        let shape =
            Shape { seed, node_of: node_of.to_vec(), shares_device, root_home: SetId(0), keeps_history: loses_power };
        let control = Control::new(node_of, orders);
        let mut cluster = Cluster::with_map(shape, control.map());
        cluster.shared.lock().unreachable = Errno::EHOSTDOWN;
        let load = Load::new(&mut cluster, !loses_power);
        History { cluster, control, load, rng: Rng::new(seed), faults, deaths: 0 }
    }

    /// Returns what was found wrong.
    fn run(&mut self) -> Vec<String> {
        if let Faults::At(node, calls, _) = self.faults {
            self.cluster.nodes[node].process.die_after(calls);
        }
        let mut turns = 0..TURNS_MAX;
        while !self.control.is_done() || !self.load.is_idle() {
            if turns.next().is_none() {
                return vec![format!(
                    "no end: {:#?}\n{}",
                    self.control.map().elastic,
                    self.cluster.waiting().join("\n")
                )];
            }
            self.turn();
        }
        self.calm_down();
        let (_, mut findings) = oracle::check(&mut self.cluster);
        findings.extend(self.load.check(&mut self.cluster));
        findings.extend(self.control.check(&self.cluster));
        findings
    }

    fn turn(&mut self) {
        let node = self.rng.below(self.cluster.nodes.len());
        let was_up: Vec<bool> = (0..self.cluster.nodes.len()).map(|node| self.cluster.is_up(node)).collect();
        match self.rng.below(100) {
            0..=2 if !self.cluster.is_up(node) => self.cluster.start_node(node),
            3 => self.cluster.tick(node),
            4..=13 => self.control.turn(&mut self.cluster, node),
            _ => drop(self.cluster.step()),
        }
        self.load.turn(&mut self.cluster, &mut self.rng, !self.control.is_done());
        let died: Vec<usize> = (0..was_up.len()).filter(|node| was_up[*node] && !self.cluster.is_up(*node)).collect();
        for node in died {
            self.deaths += 1;
            if let Faults::At(_, _, Fault::PowerLoss) = self.faults {
                self.cluster.lose_power(node);
            }
        }
    }

    /// All nodes come back, and everything that was begun ends.
    fn calm_down(&mut self) {
        for _ in 0..8 {
            for node in 0..self.cluster.nodes.len() {
                self.cluster.nodes[node].process.live();
                if !self.cluster.is_up(node) {
                    self.cluster.start_node(node);
                }
                self.control.catch_up(&mut self.cluster, node);
                self.cluster.tick(node);
                self.cluster.settle();
            }
        }
        self.cluster.shape.root_home = self.control.map().root_home;
    }
}

fn assert_sound(mut history: History, what: &str) -> usize {
    let findings = history.run();
    assert!(findings.is_empty(), "{what}:\n{}\n{}", history.cluster.shared.history(), findings.join("\n"));
    history.deaths
}

const GROW: &[Order] = &[Order::Add, Order::Rebalance];
const SHRINK: &[Order] = &[Order::Add, Order::Drain(0), Order::Commit(0)];

/// Faults each node at every one of its calls, until a history ends before that call.
fn fault_every_call(orders: &[Order], fault: Fault) {
    let mut histories = 0;
    for node in 0..3 {
        for calls in 0.. {
            let faults = Faults::At(node, calls, fault);
            histories += 1;
            if assert_sound(History::new(1, (&[0, 1, 2], false), orders, faults), &format!("{faults:?}")) == 0 {
                break;
            }
        }
    }
    assert!(histories > 100, "only {histories} calls were reached");
}

#[test]
fn a_rebalance_survives_a_crash_at_every_step() {
    fault_every_call(GROW, Fault::Kill);
}

#[test]
fn a_rebalance_survives_a_power_loss_at_every_step() {
    fault_every_call(GROW, Fault::PowerLoss);
}

#[test]
fn a_removal_survives_a_crash_at_every_step() {
    fault_every_call(SHRINK, Fault::Kill);
}

#[test]
fn a_removal_survives_a_power_loss_at_every_step() {
    fault_every_call(SHRINK, Fault::PowerLoss);
}

#[test]
fn data_that_never_reaches_the_destination_is_noticed() {
    let mut history = History::new(1, (&[0, 1, 2], false), SHRINK, Faults::None);
    history.cluster.shared.lock().meddle = Some(Box::new(|call| match &call {
        PeerCall::Elastic(inner) if matches!(**inner, Call::Edit { .. }) => {
            Err(PeerReply::Elastic(Box::new(crate::brick::volume::rebalance::calls::Reply::Done)))
        }
        _ => Ok(call),
    }));
    assert!(history.run().iter().any(|line| line.contains("has the data")));
}
