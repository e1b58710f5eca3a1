//! Flips bytes and breaks sectors of a file on any of its replicas, while one program writes it and another reads it.
//!
//! The damage waits for nothing: a replica may be down, out of sync or in a heal, and the page may have been written or
//! damaged just before. `oracle::damage` knows from the disks what a read may return.

use super::file::File;
use super::floor::Floor;
use crate::client::{Client, Verifier};
use crate::cluster::{Cluster, Event};
use crate::disk::content::{Corruption, PAGE_BYTES};
use crate::oracle::damage::page::{HEAD_BYTES, LABEL_BYTES, Page, Replica, Stamp, is_intact};
use crate::oracle::damage::{self, DAMAGE_IS_READ};
use crate::scenario::Resizing;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::BrickId;
use brickfs_store::checksums::Checksums;
use futures::future::join_all;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

const PAGES: usize = 6;
/// This page is never damaged, so that a mark which spreads from its neighbours is found.
const SPARED: usize = 1;
const POLL: Duration = Duration::from_millis(600);

/// The programs.
pub struct Rot<'a> {
    file: File<'a>,
    offsets: [u64; PAGES],
    /// For each page, those of its head and its body.
    floors: RefCell<[[Floor; 2]; PAGES]>,
    /// The page that was chosen last.
    recent: Cell<usize>,
    /// Each damage hits another byte, so that two disks never agree on it.
    damages: Cell<u64>,
    /// The bricks that have had checksums of the file. A new brick cannot notice damage before that.
    protected: RefCell<BTreeSet<BrickId>>,
    /// The pages as the oracle knew them before the restore, by offset.
    last_known: RefCell<BTreeMap<u64, Page>>,
}

impl<'a> Rot<'a> {
    /// Fills the file. Its two halves are `gap_pages` apart.
    pub async fn set_up(
        cluster: &'a Cluster,
        client: &Client,
        object: ObjectRef,
        gap_pages: u64,
    ) -> Result<Rot<'a>, Errno> {
        let offsets =
            std::array::from_fn(|page| (page as u64 + if page < PAGES / 2 { 0 } else { gap_pages }) * PAGE_BYTES);
        let (floors, recent, damages, protected, last_known) = Default::default();
        let rot = Rot { file: File::new(cluster, object), offsets, floors, recent, damages, protected, last_known };
        while !crate::oracle::checksums::are_started(cluster) {
            sleep(Duration::from_millis(100)).await;
        }
        for half in offsets.chunks(PAGES / 2) {
            let pages = Vec::from_iter(half.iter().map(|offset| Stamp { head: 1, body: 1 }.content(*offset)));
            rot.file.write(client, half[0], &pages.concat(), true).await?;
        }
        cluster.watched.add(object.gfid, &offsets);
        damage::observe(cluster);
        rot.note_protected();
        Ok(rot)
    }

    fn with_page<R>(&self, index: usize, work: impl FnOnce(&mut Page) -> R) -> R {
        self.file.cluster.watched.with(self.file.object.gfid, self.offsets[index], work)
    }

    fn page(&self, index: usize) -> Page {
        self.with_page(index, |page| page.clone())
    }

    fn describe(&self, index: usize) -> String {
        format!("{} at {} {}", self.file.object.gfid, self.offsets[index], self.page(index))
    }

    /// Often the page that another program has just chosen, so that they meet.
    fn choose_page(&self) -> usize {
        if !self.file.cluster.is_one_in(3) {
            self.recent.set(self.file.cluster.below(PAGES));
        }
        self.recent.get()
    }

    /// The checksums of a replica, if its brick is open.
    fn checksums(&self, replica: Replica) -> Option<Checksums> {
        let server = self.file.cluster.nodes[replica.node].process()?.server()?;
        let mut volume = server.volume.lock();
        let engine = volume.brick(replica.set)?;
        let is_it = engine.replaceable_brick().is_none_or(|(brick, _)| brick == replica.brick);
        is_it.then(|| engine.disk().checksums().clone())
    }

    fn note_protected(&self) {
        let (gfid, size) = (self.file.object.gfid, self.offsets[PAGES - 1] + PAGE_BYTES);
        for replica in self.page(0).replicas() {
            // A process must not die of a call that the simulator makes.
            let is_safe = self.file.cluster.nodes[replica.node].process().is_some_and(|it| !it.calls.is_doomed());
            let is_known = self.protected.borrow().contains(&replica.brick);
            if is_safe && !is_known && self.checksums(replica).is_some_and(|it| it.covers(&gfid, 0..size)) {
                self.protected.borrow_mut().insert(replica.brick);
            }
        }
    }

    /// Damages a page on some replicas.
    fn damage(&self) {
        let (cluster, gfid, index) = (self.file.cluster, self.file.object.gfid, self.choose_page());
        if index == SPARED {
            return;
        }
        self.note_protected();
        let page = self.page(index);
        let (mut victims, good) = (Vec::from_iter(page.replicas()), Vec::from_iter(page.good_replicas()));
        // The rules say little about a page without a good copy, and such a page holds up a rebalance.
        if !cluster.is_one_in(if cluster.scenario.resizing == Resizing::None { 3 } else { 16 }) {
            let spared = (!good.is_empty()).then(|| cluster.rng().pick(&good));
            victims.retain(|it| spared.is_some_and(|spared| spared != *it));
        }
        victims.retain(|it| self.protected.borrow().contains(&it.brick) && !cluster.is_one_in(3));
        for Replica { set, node, .. } in victims {
            let (how, event) = match cluster.is_one_in(3) {
                true => (Corruption::BadSector, Event::BadSector),
                false => (Corruption::FlippedByte, Event::FlippedByte),
            };
            let offset = self.offsets[index] + LABEL_BYTES as u64 + self.damages.get();
            if cluster.nodes[node].disks.lock().corrupt_stored(set, gfid, offset, how) {
                tracing::info!("fault: {how:?} in {gfid} at {} on node {node}", self.offsets[index]);
                self.damages.set(self.damages.get() + 1);
                cluster.count(event, 1);
            }
        }
        damage::observe(cluster);
    }

    /// One operation of the file's only writer. A read of the same page may race with it.
    async fn change(&self, writer: &Client, reader: &Client) -> Result<(), String> {
        let (cluster, index) = (self.file.cluster, self.choose_page());
        if cluster.is_one_in(8) {
            let synced = self.file.sync(writer, 0).await;
            let verifier = synced.map_err(|errno| format!("a sync of {} fails: {errno}", self.file.object.gfid))?;
            (0..PAGES).for_each(|index| self.note_synced(index, verifier));
            return Ok(());
        }
        let read = async { if cluster.is_one_in(4) { self.read(reader, index).await } else { Ok(()) } };
        let write = async {
            sleep(cluster.up_to(10)).await;
            let length = cluster.rng().pick(&[HEAD_BYTES, PAGE_BYTES as usize]);
            self.write(writer, index, length, cluster.is_one_in(2)).await
        };
        let (read, written) = futures::join!(read, write);
        read.and(written)
    }

    async fn write(&self, client: &Client, index: usize, length: usize, sync: bool) -> Result<(), String> {
        let (cluster, offset, is_partial) = (self.file.cluster, self.offsets[index], length == HEAD_BYTES);
        let (start, number) = (cluster.clock.elapsed(), self.with_page(index, Page::begin_write));
        let data = Stamp { head: number, body: number }.content(offset);
        let verifier = match self.file.write(client, offset, &data[..length], sync).await {
            Ok(verifier) => verifier,
            Err(Errno::EIO) if is_partial && self.page(index).may_refuse_write(start) => return Ok(()),
            Err(Errno::EIO) if self.page(index).may_refuse_retry() => return Ok(()),
            Err(errno) => return Err(format!("a write of {length} bytes fails: {errno}: {}", self.describe(index))),
        };
        let parts = if is_partial { 1 } else { 2 };
        self.floors.borrow_mut()[index][..parts].iter_mut().for_each(|floor| floor.confirm(number, verifier));
        self.with_page(index, |page| page.note_acknowledged(number));
        if sync {
            self.note_synced(index, verifier);
        }
        Ok(())
    }

    fn note_synced(&self, index: usize, verifier: Verifier) {
        let floors = &mut self.floors.borrow_mut()[index];
        floors.iter_mut().for_each(|floor| floor.durable = floor.at(self.file.cluster, verifier));
        self.with_page(index, |page| page.note_synced(floors[0].durable));
    }

    async fn read(&self, client: &Client, index: usize) -> Result<(), String> {
        let (cluster, offset) = (self.file.cluster, self.offsets[index]);
        damage::observe(cluster);
        let (start, before) = (cluster.clock.elapsed(), self.floors.borrow()[index].clone());
        let read = self.file.read(client, offset, PAGE_BYTES as u32).await;
        let (page, finding) = (self.page(index), |text: &str| Err(format!("{text}: {}", self.describe(index))));
        let (data, verifier) = match read {
            Ok(answer) => answer,
            Err(Errno::EIO) if page.may_refuse_read(start) => return Ok(()),
            Err(errno) => return finding(&format!("a read fails despite a good replica: {errno}")),
        };
        let stamp = Stamp::of(&data);
        match is_intact(&data, offset) {
            true => {}
            false if page.was_good_since(start) => return finding(DAMAGE_IS_READ),
            false if page.may_be_unverified(stamp) => return Ok(()),
            false => return finding("a read returns damaged bytes although no crash has cost their checksum"),
        }
        for (part, number) in [stamp.head, stamp.body].into_iter().enumerate() {
            if number < before[part].at(cluster, verifier) {
                let what = if number < before[part].durable { "synced" } else { "acknowledged" };
                return finding(&format!("{what} data is lost: a read returns {stamp:?}"));
            }
            self.floors.borrow_mut()[index][part].confirm(number, verifier);
        }
        Ok(())
    }

    /// Restores the pages that are lost, as from a backup. All others have to be repaired once they are marked.
    pub async fn scrub(&self, client: &Client) -> Result<(), String> {
        let (cluster, gfid) = (self.file.cluster, self.file.object.gfid);
        let mut marks = Vec::new();
        for _ in 0..100 {
            while crate::oracle::unhealed(cluster).is_some() {
                sleep(POLL).await;
            }
            damage::observe(cluster);
            for index in (0..PAGES).filter(|index| !self.page(*index).is_available()) {
                self.read(client, index).await?;
                self.write(client, index, PAGE_BYTES as usize, true).await?;
            }
            marks = self.page(0).replicas().map(|it| Some(self.checksums(it)?.verify(&gfid, 0..u64::MAX))).collect();
            let is_intact = (0..PAGES).all(|index| self.page(index).is_intact_everywhere());
            if is_intact && marks.iter().all(|it| *it == Some(Ok(Vec::new()))) {
                return Ok(());
            }
            sleep(POLL).await;
        }
        let damaged = (0..PAGES).filter(|index| !self.page(*index).is_intact_everywhere());
        let damaged = Vec::from_iter(damaged.map(|index| self.describe(index)));
        Err(format!("a page with a good replica is not repaired: {damaged:?}; {gfid} has the marks {marks:?}"))
    }

    /// Checks that the whole file is readable. The oracle then stops watching it, because a restore discards data.
    pub async fn check(&self, client: &Client) -> Result<(), String> {
        for index in 0..PAGES {
            self.read(client, index).await?;
        }
        self.last_known.replace(self.file.cluster.watched.remove(self.file.object.gfid));
        Ok(())
    }

    /// Checks the file of a restored volume, which has an earlier version of each page. A damaged page may have been
    /// the only one that the snapshot had.
    pub async fn check_restored(&self, client: &Client) -> Result<(), String> {
        for (offset, page) in self.last_known.take() {
            match self.file.read(client, offset, PAGE_BYTES as u32).await.map(|(data, _)| data) {
                Ok(data) if is_intact(&data, offset) => {}
                Ok(data) if !page.was_good_since(Duration::ZERO) && page.may_be_unverified(Stamp::of(&data)) => {}
                Err(Errno::EIO) if page.was_damaged() => {}
                read => {
                    let (gfid, read) = (self.file.object.gfid, read.map(|data| Stamp::of(&data)));
                    return Err(format!("a restored page is damaged: {gfid} at {offset} gives {read:?}"));
                }
            }
        }
        Ok(())
    }

    /// Runs the programs until `end`. Each pauses for up to a multiple of `pause_ms` between its operations.
    pub async fn run(&self, [reader, writer]: [&Client; 2], end: Instant, pause_ms: usize) {
        let cluster = self.file.cluster;
        // Reads find damage, and so do partial writes. With few of them, it stays hidden until a crash or a heal.
        let [reads, writes] = [[1, 2, 8], [1, 1, 4]].map(|factors| pause_ms * cluster.rng().pick(&factors));
        let goes_on = async |most_ms| timeout_at(end, sleep(cluster.up_to(most_ms))).await.is_ok();
        let damaging = async {
            while goes_on(pause_ms).await {
                self.damage();
            }
        };
        let reading = async {
            while goes_on(reads).await {
                // A repair covers the neighbours too. Reads of all pages at once get ahead of it, also after an outage.
                let pages = if cluster.is_one_in(3) { Vec::from_iter(0..PAGES) } else { vec![self.choose_page()] };
                let results = join_all(pages.into_iter().map(|index| self.read(reader, index))).await;
                results.into_iter().filter_map(Result::err).for_each(|finding| cluster.fail(finding));
            }
        };
        let writing = async {
            while goes_on(writes).await {
                self.change(writer, reader).await.unwrap_or_else(|finding| cluster.fail(finding));
            }
        };
        futures::join!(damaging, reading, writing);
    }
}
