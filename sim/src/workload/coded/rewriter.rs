//! One program changes a file of a few segments, with pauses in which its rows get coded. Others read it meanwhile.

use super::model::{Change, Model, pattern};
use super::{LONGEST_PAUSE_MS, is_excused};
use crate::client::{Answered, Client, Verifier};
use crate::cluster::{Cluster, Event};
use crate::fops::{fsync, read, truncate, write};
use crate::mount::Mount;
use crate::oracle::coding::needs_decoding;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, ObjectRef, WriteFlags};
use bytes::Bytes;
use std::cell::Cell;
use std::ops::Range;
use tokio::time::sleep;

pub const IDLE_FILE_CHANGES: &str = "a file that nobody has changed looks different";

/// What a program can see of a file besides its data.
#[derive(PartialEq, Eq, Debug)]
pub struct Appearance {
    size: u64,
    mtime: Timestamp,
    ctime: Timestamp,
    holes: Vec<Range<u64>>,
}

impl Appearance {
    /// Also returns the verifier of the last answer.
    pub async fn of(client: &Client, object: ObjectRef) -> Result<(Appearance, Verifier), Errno> {
        let seek = async |offset, whence| match client.call(Fop::Seek { object, offset, whence }).await {
            Ok(Answered { reply, .. }) => match reply.result {
                Ok(Answer::Offset(found)) if found >= offset => Ok(Some(found)),
                _ => Err(Errno::EPROTO),
            },
            Err(Errno::ENXIO) => Ok(None),
            Err(errno) => Err(errno),
        };
        let (mut holes, mut next) = (Vec::new(), Some(0));
        while let Some(offset) = next
            && let Some(start) = seek(offset, libc::SEEK_HOLE).await?
        {
            next = seek(start, libc::SEEK_DATA).await?;
            holes.push(start..next.unwrap_or(u64::MAX));
        }
        let Answered { reply, verifier } = client.call(Fop::GetAttr { object }).await?;
        let attr = reply.attr.ok_or(Errno::EPROTO)?;
        Ok((Appearance { size: attr.size, mtime: attr.mtime, ctime: attr.ctime, holes }, verifier))
    }
}

/// See the file's header.
pub struct Rewriter<'a> {
    cluster: &'a Cluster,
    object: ObjectRef,
    model: Model<'a>,
    /// As long as the set answers with this verifier, the file has exactly the model's newest version.
    base: Cell<Option<Verifier>>,
}

impl<'a> Rewriter<'a> {
    /// Fills an empty file that is synced.
    pub async fn set_up(cluster: &'a Cluster, client: &Client, object: ObjectRef) -> Result<Rewriter<'a>, String> {
        let it = Rewriter { cluster, object, model: Model::new(cluster), base: Cell::new(None) };
        it.change(client, it.write_of(0, it.size_max() - cluster.below(it.row_bytes()))).await?;
        it.sync(client).await.map(|()| it)
    }

    fn row_bytes(&self) -> usize {
        self.cluster.scenario.geometry().row_bytes() as usize
    }

    fn size_max(&self) -> usize {
        self.cluster.scenario.geometry().segment_bytes() as usize * 5 / 2
    }

    fn describe(&self, what: &str) -> impl Fn(Errno) -> String {
        move |errno| format!("{what} of {} fails: {errno}", self.object.gfid)
    }

    /// A number up to `most`, which often is a multiple of a row.
    fn choose_bytes(&self, most: usize) -> usize {
        let bytes = self.cluster.below(most + 1);
        if self.cluster.is_one_in(2) { bytes - bytes % self.row_bytes() } else { bytes }
    }

    /// A part of a row, a few rows, or more than a segment.
    fn choose_length(&self) -> usize {
        let most = self.cluster.rng().pick(&[100, self.row_bytes(), 3 * self.row_bytes(), self.size_max() / 2]);
        self.choose_bytes(most).max(1)
    }

    fn write_of(&self, offset: usize, length: usize) -> Change {
        Change::Write { offset, data: pattern(self.cluster.rng().next(), length) }
    }

    fn choose_change(&self) -> Change {
        let (size, length) = (self.model.newest().len(), self.choose_length());
        let (offset, room) = (self.choose_bytes(self.size_max() - length), self.size_max() - size);
        match self.cluster.below(12) {
            0 => Change::Resize(self.choose_bytes(size)),
            1 => Change::Resize(size - self.choose_bytes(size.min(2 * self.row_bytes()))),
            2 => Change::Resize(size + self.choose_bytes(room.min(2 * self.row_bytes()))),
            3 | 4 => Change::Punch { offset, length },
            5 | 6 if room > 0 => self.write_of(size, length.min(room)),
            7 if room > 0 => self.write_of(size, room),
            _ => self.write_of(offset, length),
        }
    }

    /// One operation of the writer.
    pub async fn step(&self, client: &Client, mount: &Mount) -> Result<(), String> {
        match self.cluster.below(12) {
            0..3 => self.pause(client).await,
            3 => self.sync(client).await,
            4..7 => self.change_through(mount, client, self.choose_change()).await,
            _ => self.change(client, self.choose_change()).await,
        }
    }

    async fn change(&self, client: &Client, change: Change) -> Result<(), String> {
        let (object, size, sync) = (self.object, self.model.newest().len(), self.cluster.is_one_in(5));
        self.model.begin(&change);
        let answered = match &change {
            Change::Write { offset, data } => {
                // After a power loss on all replicas, an append may run twice or at another offset.
                let append = *offset == size && !self.cluster.scenario.loses_power();
                let (data, flags) = (Bytes::copy_from_slice(data), WriteFlags { append, sync, kill_priv: false });
                client.call(Fop::Write { object, offset: if append { 0 } else { *offset as u64 }, data, flags }).await
            }
            Change::Resize(size) => client.call(truncate(object, *size as u64)).await,
            Change::Punch { offset, length } => self.punch(client, *offset as u64, *length as u64).await,
        };
        let verifier = answered.map_err(self.describe("a change"))?.verifier;
        if sync && matches!(change, Change::Write { .. }) {
            self.model.sync_only(&change);
        }
        self.confirm(client, verifier).await
    }

    /// A brick may punch only a part of the range at once.
    async fn punch(&self, client: &Client, mut offset: u64, mut length: u64) -> Result<Answered, Errno> {
        let (object, mode) = (self.object, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE);
        loop {
            let answered = client.call(Fop::Fallocate { object, mode, offset, length }).await?;
            match answered.reply.result {
                Ok(Answer::Written { count, .. }) if (1..length).contains(&count.into()) => {
                    (offset, length) = (offset + u64::from(count), length - u64::from(count));
                }
                _ => return Ok(answered),
            }
        }
    }

    async fn change_through(&self, mount: &Mount, client: &Client, change: Change) -> Result<(), String> {
        let (object, syncs) = (self.object, self.cluster.is_one_in(3));
        self.model.begin(&change);
        let changed = async {
            let file = mount.open(object, libc::O_RDWR).await?;
            let mut result = match &change {
                Change::Write { offset, data } => mount.write(file, *offset as u64, data).await,
                Change::Resize(size) => mount.change(truncate(object, *size as u64)).await,
                Change::Punch { offset, length } => mount.punch(file, *offset as u64, *length as u64).await,
            };
            if syncs && result.is_ok() {
                result = mount.fsync(file).await;
            }
            result.and(mount.close(file).await)
        };
        match changed.await {
            Ok(()) => {}
            Err(errno) if is_excused(self.cluster, errno) => return self.check(client).await,
            Err(errno) => return Err(self.describe("a mount's change")(errno)),
        }
        let verifier = client.call(Fop::GetAttr { object }).await.map_err(self.describe("a stat"))?.verifier;
        let is_durable = syncs && self.base.get() == Some(verifier);
        self.confirm(client, verifier).await?;
        if is_durable {
            self.model.sync(verifier);
        }
        Ok(())
    }

    /// After a power loss, the writer has to find out what is left.
    async fn confirm(&self, client: &Client, verifier: Verifier) -> Result<(), String> {
        if self.base.get() != Some(verifier) {
            return self.check(client).await;
        }
        self.model.confirm(verifier);
        Ok(())
    }

    async fn sync(&self, client: &Client) -> Result<(), String> {
        let verifier = client.call(fsync(self.object)).await.map_err(self.describe("an fsync"))?.verifier;
        self.model.sync(verifier);
        self.confirm(client, verifier).await
    }

    /// Leaves the file alone, and requires that it looks the same afterwards. Another replica may have other times and holes.
    async fn pause(&self, client: &Client) -> Result<(), String> {
        let (cluster, home) = (self.cluster, self.object.home);
        let circumstances = || {
            let epoch = cluster.manager.map().1.sets[usize::from(home.0)].epoch;
            (epoch, client.primary_of(home), cluster.counted(Event::PowerLoss))
        };
        let (began, (before, verifier)) = (circumstances(), self.look(client).await?);
        sleep(cluster.up_to(LONGEST_PAUSE_MS)).await;
        let after = self.look(client).await?;
        if began == circumstances() && verifier == after.1 && before != after.0 {
            return Err(format!("{IDLE_FILE_CHANGES}: {} was {before:?}, and is {:?}", self.object.gfid, after.0));
        }
        if cluster.is_one_in(2) { self.check(client).await } else { self.confirm(client, after.1).await }
    }

    /// Checks the size, and that no hole hides data.
    async fn look(&self, client: &Client) -> Result<(Appearance, Verifier), String> {
        let (seen, verifier) = Appearance::of(client, self.object).await.map_err(self.describe("a seek"))?;
        let content = self.model.newest();
        let part = |hole: &Range<u64>| content.iter().take(hole.end as usize).skip(hole.start as usize);
        let is_right = seen.size == content.len() as u64 && seen.holes.iter().flat_map(part).all(|byte| *byte == 0);
        if self.base.get() == Some(verifier) && !is_right {
            return Err(format!("{} has a wrong size, or data in a hole: {seen:?}", self.object.gfid));
        }
        Ok((seen, verifier))
    }

    async fn read_range(&self, client: &Client, at: (usize, usize)) -> Result<(Bytes, Verifier), String> {
        let before = self.model.begin_read();
        let Answered { reply, verifier } =
            client.call(read(self.object, at.0 as u64, at.1 as u32)).await.map_err(self.describe("a read"))?;
        let Ok(Answer::Data(data)) = reply.result else { return Err(self.describe("a read")(Errno::EPROTO)) };
        self.model.check(before, Some(verifier), at, &data).map_err(|it| format!("{}: {it}", self.object.gfid))?;
        Ok((data, verifier))
    }

    /// Reads the whole file while nobody changes it.
    pub async fn check(&self, client: &Client) -> Result<(), String> {
        let lacked_cell = needs_decoding(self.cluster, self.object);
        let (data, verifier) = self.read_range(client, (0, self.size_max() + 1)).await?;
        self.cluster.count(Event::RowDecoded, u64::from(lacked_cell && needs_decoding(self.cluster, self.object)));
        self.model.continue_from(&data, verifier);
        self.base.set(Some(verifier));
        Ok(())
    }

    /// Changes a byte of every row, which thaws all of them, and reads the file back.
    pub async fn touch_every_row(&self, client: &Client) -> Result<(), String> {
        for offset in (0..self.model.newest().len()).step_by(self.row_bytes()) {
            self.model.begin(&Change::Write { offset, data: vec![2] });
            let answered = client.call(write(self.object, offset as u64, &[2])).await;
            self.confirm(client, answered.map_err(self.describe("a write"))?.verifier).await?;
        }
        self.check(client).await
    }

    /// One operation of a reader.
    pub async fn read(&self, client: &Client, mount: &Mount) -> Result<(), String> {
        let at = (self.choose_bytes(self.size_max()), self.choose_length());
        if self.cluster.is_one_in(2) {
            return self.read_range(client, at).await.map(drop);
        }
        let (before, flags) = (self.model.begin_read(), self.cluster.rng().pick(&[0, libc::O_DIRECT]));
        let read = async {
            // This fetches the lease with which a read can go to a backup.
            mount.stat(self.object).await?;
            let file = mount.open(self.object, libc::O_RDONLY | flags).await?;
            let data = mount.read_at(file, at.0 as u64, at.1 as u32).await;
            mount.close(file).await.and(data)
        };
        let data = read.await.map_err(self.describe("a mount's read"))?;
        self.model.check(before, None, at, &data).map_err(|it| format!("{} on a mount: {it}", self.object.gfid))
    }
}
