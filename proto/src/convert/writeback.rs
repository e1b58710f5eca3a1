//! The messages of `-o writeback` on the wire.

use super::attr::{gfid, time};
use crate::v1;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::writeback::{EXCLUSIVE_MAX, Failures, Queued, Status, Tag};
use bytes::Bytes;

impl From<Queued> for v1::Queued {
    fn from(Queued { time, gfid, ctime_max, is_answered }: Queued) -> Self {
        let wire = |Timestamp { sec, nsec }| v1::Time { now: false, sec, nsec };
        Self {
            time: Some(wire(time)),
            gfid: Bytes::copy_from_slice(&gfid.0),
            ctime_max: ctime_max.map(wire),
            is_answered,
        }
    }
}

impl TryFrom<v1::Queued> for Queued {
    type Error = Errno;
    fn try_from(wire: v1::Queued) -> Result<Queued, Errno> {
        let read = |wire: v1::Time| time(wire.sec, wire.nsec);
        let (time, ctime_max) = (read(wire.time.ok_or(Errno::EINVAL)?)?, wire.ctime_max.map(read).transpose()?);
        Ok(Queued { time, gfid: gfid(&wire.gfid)?, ctime_max, is_answered: wire.is_answered })
    }
}

impl From<Status> for v1::WritebackStatus {
    fn from(Status { tag, failures, exclusive }: Status) -> Self {
        let exclusive: Vec<u8> = exclusive.iter().flat_map(|directory| directory.0).collect();
        Self {
            tag: tag.map_or(0, |tag| tag.0),
            failures: failures.count,
            first_failure: failures.first,
            exclusive: exclusive.into(),
        }
    }
}

impl From<v1::WritebackStatus> for Status {
    fn from(wire: v1::WritebackStatus) -> Self {
        let failures = Failures::new(wire.failures, &wire.first_failure);
        let exclusive = wire.exclusive.chunks(16).take(EXCLUSIVE_MAX).filter_map(|bytes| gfid(bytes).ok()).collect();
        Self { tag: (wire.tag != 0).then_some(Tag(wire.tag)), failures, exclusive }
    }
}
