//! Treats some bytes of a file as registers with one writer and several readers.
//!
//! Every change gives a register a new version. `floor` says which versions a read may return.

use super::file::File;
use super::floor::Floor;
use crate::client::{Client, Verifier};
use crate::cluster::{Cluster, Event};
use crate::disk::content::PAGE_BYTES;
use crate::manager::BLOCK_BYTES;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use std::cell::{Cell, RefCell};

/// Where pairs of registers lie. Each pair straddles two pages, so that a write of it can be torn. The pairs lie in
/// different blocks of the change index, and in every piece of a striped file.
const PAIRS: [u64; 4] =
    [PAGE_BYTES - 1, 3 * PAGE_BYTES - 1, BLOCK_BYTES + PAGE_BYTES - 1, 2 * BLOCK_BYTES + PAGE_BYTES - 1];

#[derive(Clone, Debug)]
struct Register {
    /// The value of each version. A hole or a byte beyond the end of the file is zero.
    values: Vec<u8>,
    floor: Floor,
}

/// The registers of one file.
pub struct Registers<'a> {
    file: File<'a>,
    pairs: RefCell<[[Register; 2]; PAIRS.len()]>,
    last_value: Cell<u8>,
}

impl<'a> Registers<'a> {
    pub fn new(cluster: &'a Cluster, object: ObjectRef) -> Registers<'a> {
        let empty = || Register { values: vec![0], floor: Floor::default() };
        let pairs = RefCell::new(PAIRS.map(|_| [empty(), empty()]));
        Registers { file: File::new(cluster, object), pairs, last_value: Cell::new(0) }
    }

    /// One operation of the file's only writer.
    pub async fn change(&self, client: &Client) -> Result<(), String> {
        let (cluster, file) = (self.file.cluster, &self.file);
        let pair = cluster.below(PAIRS.len());
        let (offset, one) = (PAIRS[pair], pair..pair + 1);
        self.last_value.set(self.last_value.get() % u8::MAX + 1);
        let value = self.last_value.get();
        let changed = match cluster.below(12) {
            0 => self.truncate(client, pair).await,
            5 if cluster.scenario.stripe > 1 => self.truncate(client, pair).await,
            1 => self.set(one, 0, file.punch(client, offset, 2)).await,
            2 | 3 => self.sync(pair, file.sync(client, offset)).await,
            4 => self.set(one, value, file.write(client, offset, &[value; 2], true)).await.map(|()| {
                self.pairs.borrow_mut()[pair].iter_mut().for_each(|it| it.floor.durable = it.values.len() - 1);
            }),
            _ => self.set(one, value, file.write(client, offset, &[value; 2], false)).await,
        };
        changed.map_err(|errno| format!("a change of {} at {offset} fails: {errno}", file.object.gfid))
    }

    /// Cuts the file before a pair. If that removes synced data of a striped file, the home answers for all pieces.
    /// Otherwise each set may lose its share, and the truncation is repeated after a power loss, as a mount does.
    async fn truncate(&self, client: &Client, pair: usize) -> Result<(), Errno> {
        let is_synced = |it: &Register| it.floor.durable + 1 == it.values.len() && it.values[it.floor.durable] != 0;
        let cuts_synced = self.pairs.borrow()[pair..].iter().flatten().any(is_synced);
        if cuts_synced || self.file.cluster.scenario.stripe == 1 {
            return self.set(pair..PAIRS.len(), 0, self.file.truncate(client, PAIRS[pair])).await;
        }
        self.pairs.borrow_mut()[pair..].iter_mut().flatten().for_each(|it| it.values.push(0));
        let (mut before, mut after) = (Vec::new(), self.verifiers(client).await?);
        while before != after {
            self.file.truncate(client, PAIRS[pair]).await?;
            before = std::mem::replace(&mut after, self.verifiers(client).await?);
        }
        for (registers, verifier) in self.pairs.borrow_mut().iter_mut().zip(after).skip(pair) {
            registers.iter_mut().for_each(|it| it.floor.confirm(it.values.len() - 1, verifier));
        }
        Ok(())
    }

    async fn verifiers(&self, client: &Client) -> Result<Vec<Verifier>, Errno> {
        let mut verifiers = Vec::new();
        for offset in PAIRS {
            verifiers.push(self.file.read(client, offset, 1).await?.1);
        }
        Ok(verifiers)
    }

    async fn set(
        &self,
        pairs: std::ops::Range<usize>,
        value: u8,
        call: impl Future<Output = Result<Verifier, Errno>>,
    ) -> Result<(), Errno> {
        self.pairs.borrow_mut()[pairs.clone()].iter_mut().flatten().for_each(|it| it.values.push(value));
        let verifier = call.await?;
        self.pairs.borrow_mut()[pairs]
            .iter_mut()
            .flatten()
            .for_each(|it| it.floor.confirm(it.values.len() - 1, verifier));
        Ok(())
    }

    /// An fsync covers the versions that the server still had. A mount reports EIO for the others.
    async fn sync(&self, pair: usize, call: impl Future<Output = Result<Verifier, Errno>>) -> Result<(), Errno> {
        let before = self.pairs.borrow()[pair].clone();
        let verifier = call.await?;
        for (register, before) in self.pairs.borrow_mut()[pair].iter_mut().zip(before) {
            register.floor.durable = before.floor.at(self.file.cluster, verifier);
        }
        Ok(())
    }

    /// Reads one pair.
    pub async fn read(&self, client: &Client) -> Result<(), String> {
        self.read_pair(client, self.file.cluster.below(PAIRS.len())).await
    }

    pub async fn read_all(&self, client: &Client) -> Result<(), String> {
        for pair in 0..PAIRS.len() {
            self.read_pair(client, pair).await?;
        }
        Ok(())
    }

    async fn read_pair(&self, client: &Client, pair: usize) -> Result<(), String> {
        let (cluster, gfid, offset) = (self.file.cluster, self.file.object.gfid, PAIRS[pair]);
        let before = self.pairs.borrow()[pair].clone();
        let read = self.file.read(client, offset, 2).await;
        let (data, verifier) = read.map_err(|errno| format!("a read of {gfid} at {offset} fails: {errno}"))?;
        for (index, (register, before)) in self.pairs.borrow_mut()[pair].iter_mut().zip(before).enumerate() {
            let (value, floor) = (data.get(index).copied().unwrap_or(0), before.floor.at(cluster, verifier));
            let Some(version) = (floor..register.values.len()).find(|it| register.values[*it] == value) else {
                let what =
                    if register.values[before.floor.durable..].contains(&value) { "acknowledged" } else { "synced" };
                return Err(format!(
                    "{what} data is lost: {gfid} has {value} at {offset}+{index}, {verifier:?}, {before:?}"
                ));
            };
            let is_undone = before.floor.confirmed.iter().any(|(it, _)| !register.values[*it..].contains(&value));
            cluster.count(Event::UnsyncedDataLost, u64::from(is_undone));
            register.floor.confirm(version, verifier);
        }
        Ok(())
    }
}
