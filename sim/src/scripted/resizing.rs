//! Adds a set and then rebalances or removes the first set, under load. A node dies or loses power at one store call after
//! the other. The programs name objects by their original homes until a reply corrects them.

use super::sabotage::assert_noticed;
use super::support::*;
use crate::intercept::Tamper;
use crate::manager;
use crate::oracle::bricks::native_names;
use crate::scenario::Resizing;
use brickfs_common::fop::{Answer, FopReply};
use brickfs_volume::rebalance::calls::{Call, Reply};
use std::cell::{Cell, RefCell};
use std::time::Duration;
use tokio::time::sleep;

/// A tree, and programs that know what they must find in it.
struct Load<'a> {
    stage: &'a Stage<'a>,
    dirs: Vec<ObjectRef>,
    /// The names that never change.
    fixed: Vec<(Entry<'static>, ObjectRef)>,
    contents: Vec<(ObjectRef, RefCell<Vec<u8>>)>,
    /// A file that is renamed again and again.
    roaming: (Cell<Entry<'static>>, ObjectRef),
}

impl<'a> Load<'a> {
    /// Creates nested directories, files and hard links. The names of some files do not fit into one record.
    fn new(stage: &'a Stage) -> Load<'a> {
        let (mut dirs, mut fixed, mut contents) = (vec![ROOT], Vec::new(), Vec::new());
        let name_in = |dir| stage.name(dir, stage.cluster.below(2) as u16);
        for nth in 0..4 {
            let entry = name_in(dirs[nth / 2]);
            dirs.push(stage.mkdir(entry));
            fixed.push((entry, dirs[nth + 1]));
        }
        for (nth, links) in [0; 8].into_iter().chain([1, 4, 4, 4]).enumerate() {
            let (entry, data) = (name_in(dirs[nth % dirs.len()]), vec![nth as u8 + 1; nth]);
            let file = stage.create(entry);
            stage.run(write(file, 0, &data));
            contents.push((file, RefCell::new(data)));
            let links = dirs[1..=links].iter().map(|dir| name_in(*dir)).inspect(|it| _ = stage.run(link(file, *it)));
            fixed.extend(links.chain([entry]).map(|entry| (entry, file)));
        }
        let roaming = (Cell::new((ROOT, "roams")), stage.create((ROOT, "roams")));
        stage.rest();
        Load { stage, dirs, fixed, contents, roaming }
    }

    fn pick<'b, T>(&self, items: &'b [T]) -> &'b T {
        &items[self.stage.cluster.below(items.len())]
    }

    async fn call(&self, fop: Fop) -> Result<FopReply, Errno> {
        self.stage.clients[1].call(fop).await.map(|answered| answered.reply)
    }

    async fn check_data(&self, (file, data): &(ObjectRef, RefCell<Vec<u8>>)) {
        let found = self.call(read(*file, 0, 1024)).await.and_then(|reply| reply.result);
        if found != Ok(Answer::Data(data.borrow().clone().into())) {
            self.stage.cluster.fail(format!("{file:?} has the data {found:?} instead of {data:?}"));
        }
    }

    async fn write(&self) {
        let content @ (file, data) = self.pick(&self.contents);
        let (length, byte) = (data.borrow().len(), self.stage.cluster.below(255) as u8 + 1);
        let offset = self.stage.cluster.below(length + 1);
        data.borrow_mut().splice(offset..length.min(offset + 1), [byte]);
        self.call(write_sync(*file, offset as u64, &[byte])).await.unwrap();
        self.check_data(content).await;
    }

    async fn check_name(&self, (entry, object): (Entry<'_>, ObjectRef)) {
        assert_eq!(self.call(lookup(entry)).await.map(|reply| reply.attr.unwrap().gfid), Ok(object.gfid));
        assert_eq!(self.call(create(entry)).await.err(), Some(Errno::EEXIST));
    }

    /// Lists as a mount does while entries move: every set that has joined, twice.
    async fn list(&self) {
        let (directory, map, mut listed) = (*self.pick(&self.dirs), self.stage.map(), Vec::new());
        let joined = || map.live_sets().filter(|set| usize::from(set.id.0) < map.joined_count());
        for set in joined().chain(joined()) {
            let page =
                self.stage.clients[1].call_at(set.id, Fop::ReadDir { directory, after: 0, limit: 99, plus: false });
            let Ok(Answer::Entries { entries, .. }) = page.await.unwrap().reply.result else { panic!("no entries") };
            listed.extend(entries.into_iter().map(|entry| entry.name));
        }
        let missing = self.fixed.iter().find(|((dir, text), _)| *dir == directory && !listed.contains(&name(text)));
        // A mount starts again when the generation changes.
        assert!(missing.is_none() || self.stage.map().layout.generation != map.layout.generation, "{missing:?}");
    }

    async fn change_names(&self) {
        let new = (*self.pick(&self.dirs), *self.pick(&["r0", "r1", "r2", "r3", "r4", "r5", "r6", "r7"]));
        let (a, b) = ((new.0, "a"), (new.0, "b"));
        for fop in [rename(self.roaming.0.replace(new), new), mkdir(a), create(b), rmdir(a), unlink(b)] {
            self.call(fop).await.unwrap();
        }
    }

    /// Repeats an operation until the resizing is done. The limit lets busy files move in the end.
    async fn repeat(&self, is_done: &Cell<bool>, times: usize, operation: impl AsyncFn()) {
        for _ in (0..times).take_while(|_| !is_done.get()) {
            sleep(self.stage.cluster.up_to(4_000 / times)).await;
            operation().await;
        }
    }

    fn check(&self, how: Resizing) {
        let stage = self.stage;
        stage.rest();
        for named in self.fixed.iter().copied().chain([(self.roaming.0.get(), self.roaming.1)]) {
            stage.block_on(self.check_name(named));
            let attr = stage.stat(named.0).unwrap();
            if how == Resizing::Grow && attr.nlink == 1 && named.1 != self.roaming.1 {
                assert_eq!(attr.home.0, stage.set_of(named.0), "{named:?} has not moved");
            }
        }
        self.contents.iter().for_each(|content| stage.block_on(self.check_data(content)));
        if how == Resizing::Replace {
            assert_eq!(native_names(SetId(0), &stage.brick_on(0, 0)).next(), None);
        }
    }
}

/// False if the resizing ends before the node has made so many calls.
fn resize_with_fault(stage: &Stage, how: Resizing, (node, calls): (usize, usize), loses_power: bool) -> bool {
    let (load, is_done, mut has_died) = (Load::new(stage), Cell::new(false), false);
    stage.run_flushes(true);
    stage.crash_after(node, calls);
    let operator = async {
        manager::carry_out(&stage.cluster, how).await;
        is_done.set(true);
    };
    let restart = async {
        while stage.is_up(node) && !is_done.get() {
            sleep(Duration::from_millis(100)).await;
        }
        has_died = !stage.is_up(node);
        if has_died && loses_power {
            stage.lose_power(node, Kept::Random);
        }
        stage.boot(node);
        stage.cancel_crash(node);
    };
    let programs = futures::future::join4(
        load.repeat(&is_done, 30, async || load.write().await),
        load.repeat(&is_done, 30, async || load.check_name(*load.pick(&load.fixed)).await),
        load.repeat(&is_done, 10, async || load.list().await),
        // A power loss could undo these.
        load.repeat(&is_done, if loses_power { 0 } else { 12 }, async || load.change_names().await),
    );
    stage.block_on(futures::future::join3(operator, restart, programs));
    load.check(how);
    has_died
}

fn fault_each_node(how: Resizing, loses_power: bool) {
    let scenario = Scenario { nodes: 3, seed: 1, ..volume(2, 1) };
    let attempt = |at| play(scenario.clone(), |stage| resize_with_fault(stage, how, at, loses_power));
    let calls: usize = (0..3).map(|node| sample_calls(11, |calls| attempt((node, calls)))).sum();
    assert!(calls > 100, "only {calls} calls were reached");
}

#[test]
fn a_rebalance_survives_a_crash() {
    fault_each_node(Resizing::Grow, false);
}

#[test]
fn a_rebalance_survives_a_power_loss() {
    fault_each_node(Resizing::Grow, true);
}

#[test]
fn a_removal_survives_a_crash() {
    fault_each_node(Resizing::Replace, false);
}

#[test]
fn a_removal_survives_a_power_loss() {
    fault_each_node(Resizing::Replace, true);
}

#[test]
fn data_that_never_reaches_the_destination_is_noticed() {
    let tamper: Tamper = |call| {
        matches!(call, PeerCall::Elastic(call) if matches!(**call, Call::Edit { .. }))
            .then(|| PeerReply::Elastic(Box::new(Reply::Done)))
    };
    assert_noticed(2, "has the data", tamper, |stage| {
        _ = resize_with_fault(stage, Resizing::Replace, (0, 1 << 30), false)
    });
}
