//! A program that rewrites a record and creates names through a mount, and syncs them. After a sync or a close that has
//! succeeded, a plain client has to find the changes. A call may fail only if a set can have lost them, or takes none.

use super::file::File;
use super::object_of;
use crate::client::Client;
use crate::cluster::{Cluster, Event};
use crate::fops::{create, lookup, mkdir};
use crate::manager::BLOCK_BYTES;
use crate::mount::Mount;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use std::cell::{Cell, RefCell};
use tokio::time::sleep;

const RECORD_BYTES: usize = 32;

/// See the module.
pub struct Journal<'a> {
    file: File<'a>,
    directory: ObjectRef,
    /// On a striped volume the record may straddle two blocks.
    offset: u64,
    steps: Cell<u8>,
    /// The record, if it is synced and has not been written since.
    synced: RefCell<Option<Vec<u8>>>,
    synced_names: RefCell<Vec<String>>,
}

impl<'a> Journal<'a> {
    pub async fn set_up(
        cluster: &'a Cluster,
        client: &Client,
        root: ObjectRef,
        name: &str,
    ) -> Result<Journal<'a>, Errno> {
        let directory = object_of(client.call(mkdir((root, name))).await?)?;
        let file = File::new(cluster, object_of(client.call(create((directory, "record"))).await?)?);
        let (offset, (steps, synced, synced_names)) = (cluster.rng().pick(&[0, BLOCK_BYTES - 16]), Default::default());
        Ok(Journal { file, directory, offset, steps, synced, synced_names })
    }

    pub async fn step(&self, mount: &Mount, client: &Client) -> Result<(), String> {
        let cluster = self.file.cluster;
        self.check_record(client, self.synced.take(), "synced data of a mount is lost").await?;
        self.steps.set(self.steps.get().wrapping_add(1));
        let result = if cluster.is_one_in(4) { self.add_name(mount).await } else { self.rewrite(mount, client).await };
        match result {
            Ok(checked) => checked,
            Err(Errno::EIO) if cluster.manager.any_may_lose() => {
                cluster.count(Event::LossReported, 1);
                Ok(())
            }
            // A set has been below its minimum size for long.
            Err(Errno::EROFS) => Ok(()),
            Err(errno) => Err(format!("a mount fails a call with {errno}, although nothing was lost")),
        }
    }

    /// Leaves time for faults between a change and its sync.
    async fn dawdle(&self) {
        if self.file.cluster.is_one_in(2) {
            sleep(self.file.cluster.up_to(1_000)).await;
        }
    }

    async fn add_name(&self, mount: &Mount) -> Result<Result<(), String>, Errno> {
        let name = format!("name{}", self.file.cluster.clock.elapsed().as_millis());
        match mount.change(create((self.directory, &name))).await {
            // After a power loss on all replicas, the request may have run twice.
            Err(Errno::EEXIST | Errno::ESTALE) if self.file.cluster.manager.any_may_lose() => return Ok(Ok(())),
            created => created?,
        }
        self.dawdle().await;
        mount.fsync_dir(self.directory).await?;
        self.synced_names.borrow_mut().push(name);
        Ok(Ok(()))
    }

    /// The writes overlap, so most of them wait in the mount's queue.
    async fn rewrite(&self, mount: &Mount, client: &Client) -> Result<Result<(), String>, Errno> {
        let (cluster, mut record) = (self.file.cluster, vec![self.steps.get(); RECORD_BYTES]);
        let file = mount.open(self.file.object, libc::O_RDWR).await?;
        let synced = async {
            mount.write(file, self.offset, &record).await?;
            for _ in 0..cluster.below(4) {
                let (start, value) = (cluster.below(RECORD_BYTES - 8), cluster.below(256) as u8);
                record[start..start + 8].fill(value);
                mount.write(file, self.offset + start as u64, &[value; 8]).await?;
            }
            self.dawdle().await;
            match cluster.below(4) {
                0 => return Ok(None),
                1 => mount.syncfs().await?,
                _ => mount.fsync(file).await?,
            }
            Ok(Some(self.check_record(client, Some(record.clone()), "a sync has succeeded without its data").await))
        };
        let (synced, closed): (Result<_, Errno>, _) = (synced.await, mount.close(file).await);
        if let Some(checked) = synced? {
            self.synced.replace(Some(record));
            return Ok(checked);
        }
        closed?;
        let checked = self.check_record(client, Some(record), "a close has succeeded without its data").await;
        Ok(checked.or_else(|finding| if cluster.manager.any_may_lose() { Ok(()) } else { Err(finding) }))
    }

    async fn check_record(&self, client: &Client, expected: Option<Vec<u8>>, symptom: &str) -> Result<(), String> {
        let Some(expected) = expected else { return Ok(()) };
        let mut found = Vec::new();
        for offset in [self.offset, self.offset + 16] {
            found.extend(self.file.read(client, offset, 16).await.map_err(|errno| format!("a read fails: {errno}"))?.0);
        }
        if found == expected {
            Ok(())
        } else {
            Err(format!("{symptom}: {} has {found:?}, not {expected:?}", self.file.object.gfid))
        }
    }

    pub async fn check(&self, client: &Client) -> Result<(), String> {
        for name in self.synced_names.take() {
            let found = client.call(lookup((self.directory, &name))).await;
            found.map_err(|errno| format!("the name {name} that a mount has synced is lost: {errno}"))?;
        }
        self.check_record(client, self.synced.take(), "synced data of a mount is lost").await
    }
}
