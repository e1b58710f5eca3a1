//! Writes files through a mount, waits for them to be coded, and then renames, links or deletes them. The files must keep
//! their data as long as they have a name or a descriptor. The oracle requires that their fragments go afterwards.

use super::model::{WRONG_DATA, pattern};
use super::{LONGEST_PAUSE_MS, is_excused};
use crate::cluster::Cluster;
use crate::fops::{Entry, link, rename, unlink};
use crate::mount::{File, Mount};
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use std::cell::Cell;
use tokio::time::sleep;

/// See the file's header.
pub struct Lifetimes<'a> {
    cluster: &'a Cluster,
    directory: ObjectRef,
    files: Cell<usize>,
}

impl<'a> Lifetimes<'a> {
    pub fn new(cluster: &'a Cluster, directory: ObjectRef) -> Lifetimes<'a> {
        Lifetimes { cluster, directory, files: Cell::new(0) }
    }

    /// Takes one file through its life.
    pub async fn step(&self, mount: &Mount) -> Result<(), String> {
        let name = format!("file{}", self.files.replace(self.files.get() + 1));
        match self.live(mount, (self.directory, &name)).await {
            Ok(()) => Ok(()),
            Err(errno) if is_excused(self.cluster, errno) => Ok(()),
            // A power loss on all replicas may undo or repeat a name operation.
            Err(Errno::EEXIST | Errno::ENOENT | Errno::ESTALE) if self.cluster.manager.any_may_lose() => Ok(()),
            Err(errno) => Err(format!("a call on {name} fails with {errno}, although nothing was lost")),
        }
    }

    async fn live(&self, mount: &Mount, entry: Entry<'_>) -> Result<(), Errno> {
        let (geometry, cluster) = (self.cluster.scenario.geometry(), self.cluster);
        let length = geometry.row_bytes() as usize + cluster.below(geometry.segment_bytes() as usize);
        let data = pattern(cluster.rng().next(), length);
        let (attr, created) = mount.create(entry).await?;
        let written = async { mount.write(created, 0, &data).await.and(mount.fsync(created).await) }.await;
        written.and(mount.close(created).await)?;
        let object = ObjectRef { gfid: attr.gfid, home: attr.home };
        let file = mount.open(object, libc::O_RDWR | libc::O_DIRECT).await?;
        let used = self.use_file(mount, (entry, object, file), data).await;
        used.and(mount.close(file).await)
    }

    async fn use_file(
        &self,
        mount: &Mount,
        (entry, object, file): (Entry<'_>, ObjectRef, File),
        mut data: Vec<u8>,
    ) -> Result<(), Errno> {
        let (cluster, second) = (self.cluster, format!("{}-link", entry.1));
        sleep(cluster.up_to(LONGEST_PAUSE_MS)).await;
        match cluster.below(4) {
            0 => mount.change(link(object, (self.directory, &second))).await.and(mount.change(unlink(entry)).await)?,
            1 => mount.change(unlink(entry)).await?,
            _ => mount.change(rename(entry, (self.directory, "newest"))).await?,
        }
        sleep(cluster.up_to(LONGEST_PAUSE_MS)).await;
        if cluster.is_one_in(2) {
            let offset = cluster.below(data.len());
            data[offset] = 2;
            mount.write(file, offset as u64, &[2]).await?;
            mount.fsync(file).await?;
        }
        let found = mount.read_at(file, 0, data.len() as u32 + 1).await?;
        if found != data {
            let at = found.iter().zip(&data).take_while(|(found, expected)| found == expected).count();
            cluster.fail(format!("{WRONG_DATA}: the synced file {} differs from {at} on", object.gfid));
        }
        Ok(())
    }
}
