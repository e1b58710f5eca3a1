//! Flips bytes and breaks sectors of a file on some of its replicas, while programs read and write it.
//!
//! Each page is damaged at most once, so that the program knows whether a good copy is left. A crash drops the checksums of
//! recent writes, so a page is damaged after a checkpoint. A power loss can drop more, so in such histories a scrub finds
//! the damage at once.

use super::file::File;
use crate::client::Client;
use crate::cluster::{Cluster, Event};
use crate::disk::content::{Corruption, PAGE_BYTES};
use crate::process::Node;
use crate::scenario::Resizing;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::SetId;
use brickfs_store::checksums::{Checkpoint, Checksums};
use brickfs_store::files::Flush;
use std::cell::RefCell;
use std::time::Duration;
use tokio::time::sleep;

const PAGES: usize = 6;
/// Writes change the first byte of a page, and flips this one.
const FLIPPED: u64 = 1;

/// The damage to one page.
#[derive(Clone, Copy)]
struct Damage {
    how: Corruption,
    set: SetId,
    /// The set's epoch at the time. While it lasts, the good replica is in sync.
    epoch: u64,
    /// No replica was spared, or the spared one may have missed a write.
    may_be_lost: bool,
}

#[derive(Clone, Copy, Default)]
struct Page {
    version: u8,
    damage: Option<Damage>,
}

fn content(version: u8) -> Vec<u8> {
    [&[version, 7][..], &[0; PAGE_BYTES as usize - 2]].concat()
}

fn offset_of(page: usize) -> u64 {
    page as u64 * PAGE_BYTES
}

/// The program.
pub struct Rot<'a> {
    file: File<'a>,
    pages: RefCell<[Page; PAGES]>,
}

impl<'a> Rot<'a> {
    pub async fn set_up(cluster: &'a Cluster, client: &Client, object: ObjectRef) -> Result<Rot<'a>, Errno> {
        let file = File::new(cluster, object);
        file.write(client, 0, &content(0).repeat(PAGES), true).await?;
        Ok(Rot { file, pages: RefCell::default() })
    }

    /// The open bricks on which the file has its name.
    fn replicas(&self) -> Vec<(&'a Node, SetId, Checksums, Flush)> {
        let (mut found, gfid) = (Vec::new(), &self.file.object.gfid);
        for node in &self.file.cluster.nodes {
            let Some(server) = node.process().and_then(|process| process.server()) else { continue };
            for engine in server.volume.lock().bricks() {
                if engine.store().link_count(gfid) == Ok(1) {
                    found.push((node, engine.id(), engine.disk().checksums().clone(), engine.disk().flusher()));
                }
            }
        }
        found
    }

    fn has_set_changed(&self, damage: Damage) -> bool {
        self.file.cluster.manager.map().1.sets[usize::from(damage.set.0)].epoch != damage.epoch
    }

    /// Damages a page, unless a replica is away or the file is being handed over.
    fn damage(&self, page: usize) -> Option<Damage> {
        let (cluster, gfid, mut replicas) = (self.file.cluster, self.file.object.gfid, self.replicas());
        let (scenario, set) = (&cluster.scenario, replicas.first()?.1);
        let (map, range) = (&cluster.manager.map().1.sets[usize::from(set.0)], offset_of(page)..offset_of(page + 1));
        let is_ready = |(node, of, checksums, _): &(&Node, SetId, Checksums, Flush)| {
            let is_doomed = node.process().is_none_or(|process| process.calls.is_doomed());
            *of == set
                && !is_doomed
                && !node.disks.lock().brick(set).lost_power
                && checksums.covers(&gfid, range.clone())
        };
        if !map.is_whole() || replicas.len() != scenario.replicas || !replicas.iter().all(is_ready) {
            return None;
        }
        // A file without a good copy would stop a rebalance.
        let spares_one = scenario.resizing != Resizing::None || scenario.replicas > 1 && !cluster.is_one_in(8);
        if spares_one {
            drop(replicas.remove(cluster.below(replicas.len())));
            replicas.retain(|_| !cluster.is_one_in(4));
        }
        let (how, event) = cluster
            .rng()
            .pick(&[(Corruption::FlippedByte, Event::FlippedByte), (Corruption::BadSector, Event::BadSector)]);
        let damage = replicas.first().map(|_| Damage { how, set, epoch: map.epoch, may_be_lost: !spares_one });
        for (node, _, checksums, flush) in replicas {
            tracing::info!("fault: {how:?} in page {page} of {gfid} on node {}", node.index);
            cluster.count(event, 1);
            checksums.keep_up(Duration::ZERO, Checkpoint::Complete, flush);
            node.disks.lock().corrupt(set, gfid, range.start + FLIPPED, how);
            if scenario.loses_power() || cluster.is_one_in(4) {
                checksums.scrub(&gfid, range.start, PAGE_BYTES).expect("a scrub reads the page");
            }
        }
        damage
    }

    /// Damages a page if it is still intact, and reads it. It may write to it at the same time.
    pub async fn step(&self, reader: &Client, writer: &Client) -> Result<(), String> {
        let (cluster, scenario) = (self.file.cluster, &self.file.cluster.scenario);
        sleep(cluster.up_to(1_500)).await;
        let index = cluster.below(PAGES);
        let mut page = self.pages.borrow()[index];
        page.damage = page.damage.or_else(|| self.damage(index));
        self.pages.borrow_mut()[index] = page;
        let may_write = !scenario.loses_power() && scenario.resizing == Resizing::None;
        if !may_write || page.damage.is_none() {
            return if cluster.is_one_in(3) { Ok(()) } else { self.read(reader, index, &[page.version]).await };
        }
        let versions = [page.version, page.version + 1];
        let write = async {
            sleep(cluster.up_to(10)).await;
            self.file.write(writer, offset_of(index), &versions[1..], false).await
        };
        let (read, written) = futures::join!(self.read(reader, index, &versions), write);
        page.damage.iter_mut().for_each(|it| it.may_be_lost |= self.has_set_changed(*it));
        // The last replica refuses to write a part of a page that it cannot read.
        let may_refuse = page.damage.is_some_and(|it| it.how == Corruption::BadSector && it.may_be_lost);
        match written {
            Ok(_) => page.version = versions[1],
            Err(Errno::EIO) if may_refuse => {}
            Err(errno) => return Err(format!("a write to damaged page {index} fails: {errno}")),
        }
        self.pages.borrow_mut()[index] = page;
        read
    }

    async fn read(&self, client: &Client, index: usize, versions: &[u8]) -> Result<(), String> {
        let (damage, gfid) = (self.pages.borrow()[index].damage, self.file.object.gfid);
        match self.file.read(client, offset_of(index), PAGE_BYTES as u32).await {
            Ok((data, _)) if versions.iter().any(|version| data == content(*version)) => Ok(()),
            Ok((data, _)) => Err(format!("page {index} of {gfid} begins with {:?}, not {versions:?}", data.get(..2))),
            Err(Errno::EIO) if damage.is_some_and(|it| it.may_be_lost || self.has_set_changed(it)) => Ok(()),
            Err(errno) => Err(format!("page {index} of {gfid} has a good replica, but a read fails: {errno}")),
        }
    }

    /// Restores the pages that may be lost, as from a backup. All others have to be repaired once they are marked.
    pub async fn scrub(&self, client: &Client) -> Result<(), String> {
        let (pages, gfid) = (*self.pages.borrow(), self.file.object.gfid);
        while !self.file.cluster.manager.map().1.live_sets().all(|set| set.is_whole()) {
            sleep(Duration::from_millis(600)).await;
        }
        for (index, page) in pages.iter().enumerate().filter(|(_, page)| page.damage.is_some_and(|it| it.may_be_lost)) {
            self.read(client, index, &[page.version]).await?;
            let written = self.file.write(client, offset_of(index), &content(page.version), true).await;
            written.map_err(|errno| format!("lost page {index} cannot be overwritten: {errno}"))?;
        }
        let mut damaged = Vec::new();
        for _ in 0..100 {
            damaged = Vec::from_iter(self.replicas().iter().map(|(_, _, it, _)| it.verify(&gfid, 0..u64::MAX)));
            if damaged.len() == self.file.cluster.scenario.replicas && damaged.iter().all(|it| *it == Ok(Vec::new())) {
                return Ok(());
            }
            sleep(Duration::from_millis(600)).await;
        }
        Err(format!("{gfid} had a good replica of each page, but is not repaired: {damaged:?}"))
    }

    /// Checks that the whole file is readable.
    pub async fn check(&self, client: &Client) -> Result<(), String> {
        let pages = *self.pages.borrow();
        for (index, page) in pages.iter().enumerate() {
            self.read(client, index, &[page.version]).await?;
        }
        Ok(())
    }

    /// Checks the file of a restored volume, which has an earlier version of each page. A damaged page may have been
    /// the only one that the snapshot had.
    pub async fn check_restored(&self, client: &Client) -> Result<(), String> {
        let (pages, gfid) = (*self.pages.borrow(), self.file.object.gfid);
        for (index, page) in pages.iter().enumerate() {
            match self.file.read(client, offset_of(index), PAGE_BYTES as u32).await.map(|(data, _)| data) {
                Ok(data) if (0..=page.version).any(|version| data == content(version)) => {}
                Err(Errno::EIO) if page.damage.is_some() => {}
                read => {
                    return Err(format!(
                        "restored page {index} of {gfid} is {:?}",
                        read.map(|it| it.get(..2).map(<[u8]>::to_vec))
                    ));
                }
            }
        }
        Ok(())
    }
}
