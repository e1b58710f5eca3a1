//! Several programs append numbered records to one file. Each record must be there once, where its reply said (R6).
//!
//! A power loss on all in-sync replicas may take records that were not synced, and may repeat those that had no reply yet.

use super::file::File;
use crate::client::Client;
use crate::cluster::{Cluster, Event};
use crate::manager::BLOCK_BYTES;
use crate::mount::Mount;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, ObjectRef, WriteFlags};
use std::cell::{Cell, RefCell};

const RECORD_BYTES: u64 = 4;
/// The first append begins this far before the end of a block, so that one of the first records straddles two blocks.
const LEAD_BYTES: u64 = 8 * RECORD_BYTES + 2;

/// No byte is zero, and a record cannot be mistaken for the halves of two others.
fn record(number: u16) -> [u8; RECORD_BYTES as usize] {
    let (high, low) = ((number / 100) as u8 + 1, (number % 100) as u8 + 1);
    [high, low, high | 0x80, low | 0x80]
}

#[derive(Debug)]
struct Appended {
    number: u16,
    /// A mount does not tell it.
    offset: Option<u64>,
    is_synced: bool,
}

/// See the file's header.
pub struct Appends<'a> {
    file: File<'a>,
    /// The size before the first append. If it lies in the first block, an append widens the file.
    start: u64,
    sent: Cell<u16>,
    appended: RefCell<Vec<Appended>>,
}

impl<'a> Appends<'a> {
    pub async fn set_up(cluster: &'a Cluster, client: &Client, object: ObjectRef) -> Result<Appends<'a>, Errno> {
        let file = File::new(cluster, object);
        let start = (1 + cluster.scenario.seed % 2) * BLOCK_BYTES - LEAD_BYTES;
        file.truncate(client, start).await?;
        file.sync(client, start).await?;
        Ok(Appends { file, start, sent: Cell::new(0), appended: RefCell::default() })
    }

    pub async fn append(&self, client: &Client) -> Result<(), String> {
        let (cluster, number) = (self.file.cluster, self.sent.replace(self.sent.get() + 1));
        let losses = cluster.counted(Event::PowerLoss);
        let (data, flags) = (record(number).to_vec().into(), WriteFlags { append: true, ..WriteFlags::default() });
        let result = client.call(Fop::Write { object: self.file.object, offset: 0, data, flags }).await;
        let offset = match result.and_then(|answered| answered.reply.result) {
            Ok(Answer::Written { offset, .. }) => offset,
            // The home of a striped file gives up an append whose client has not repeated it in time.
            Err(Errno::EIO) if cluster.scenario.stripe > 1 => return Ok(()),
            other => return Err(format!("append {number} is answered with {other:?}")),
        };
        let syncs = cluster.is_one_in(6);
        for offset in [offset, offset + RECORD_BYTES - 1].into_iter().filter(|_| syncs) {
            self.file.sync(client, offset).await.map_err(|errno| format!("an fsync fails: {errno}"))?;
        }
        let is_synced = syncs && cluster.counted(Event::PowerLoss) == losses;
        self.appended.borrow_mut().push(Appended { number, offset: Some(offset), is_synced });
        Ok(())
    }

    pub async fn append_through(&self, mount: &Mount) -> Result<(), String> {
        let (cluster, number) = (self.file.cluster, self.sent.replace(self.sent.get() + 1));
        let appended = async {
            let file = mount.open(self.file.object, libc::O_WRONLY | libc::O_APPEND).await?;
            let written = mount.write(file, 0, &record(number)).await;
            written.and(mount.close(file).await)
        };
        match appended.await {
            Ok(()) => self.appended.borrow_mut().push(Appended { number, offset: None, is_synced: false }),
            Err(Errno::EIO) if cluster.scenario.stripe > 1 || cluster.manager.any_may_lose() => {}
            // A set has been below its minimum size for long.
            Err(Errno::EROFS) => {}
            Err(errno) => return Err(format!("append {number} fails in a mount: {errno}")),
        }
        Ok(())
    }

    pub async fn check(&self, client: &Client) -> Result<(), String> {
        let mut data = Vec::new();
        for (offset, size) in [(self.start, LEAD_BYTES), (self.start + LEAD_BYTES, BLOCK_BYTES)] {
            data.resize((offset - self.start) as usize, 0);
            let read = self.file.read(client, offset, size as u32).await;
            data.extend(read.map_err(|errno| format!("the appended records cannot be read: {errno}"))?.0);
        }
        let may_lose = self.file.cluster.manager.any_may_lose();
        for appended in self.appended.borrow().iter() {
            let windows = (self.start..).zip(data.windows(RECORD_BYTES as usize));
            let found: Vec<u64> = windows.filter(|(_, it)| *it == record(appended.number)).map(|it| it.0).collect();
            let is_right = match may_lose {
                false => matches!(found[..], [offset] if appended.offset.is_none_or(|it| it == offset)),
                true => !appended.is_synced || appended.offset.is_some_and(|it| found.contains(&it)),
            };
            if !is_right {
                return Err(format!("an append did not run exactly once: {appended:?} is at {found:?}"));
            }
        }
        Ok(())
    }
}
