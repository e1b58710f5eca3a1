//! The messages of `-o writeback` on the wire.

use super::attr::{gfid, time};
use crate::v1;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::writeback::{Failures, Queued, Status, Tag};
use bytes::Bytes;

impl From<Queued> for v1::Queued {
    fn from(Queued { time, gfid, ctime_max }: Queued) -> Self {
        let wire = |Timestamp { sec, nsec }| v1::Time { now: false, sec, nsec };
        Self { time: Some(wire(time)), gfid: Bytes::copy_from_slice(&gfid.0), ctime_max: ctime_max.map(wire) }
    }
}

impl TryFrom<v1::Queued> for Queued {
    type Error = Errno;
    fn try_from(wire: v1::Queued) -> Result<Queued, Errno> {
        let read = |wire: v1::Time| time(wire.sec, wire.nsec);
        let (time, ctime_max) = (read(wire.time.ok_or(Errno::EINVAL)?)?, wire.ctime_max.map(read).transpose()?);
        Ok(Queued { time, gfid: gfid(&wire.gfid)?, ctime_max })
    }
}

impl From<Status> for v1::WritebackStatus {
    fn from(Status { tag, failures }: Status) -> Self {
        Self { tag: tag.map_or(0, |tag| tag.0), failures: failures.count, first_failure: failures.first }
    }
}

impl From<v1::WritebackStatus> for Status {
    fn from(wire: v1::WritebackStatus) -> Self {
        let failures = Failures::new(wire.failures, &wire.first_failure);
        Self { tag: (wire.tag != 0).then_some(Tag(wire.tag)), failures }
    }
}
