//! I/O on a file that may be striped. A call goes to the file's home until the home says that the file is striped.

use crate::client::{Answered, Client, Verifier};
use crate::cluster::{Cluster, Event};
use crate::fops::{fsync, truncate};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, ObjectRef, WriteFlags};
use brickfs_common::stripes::{Stripes, is_partial};
use bytes::Bytes;
use std::cell::Cell;

/// A file of the workload. Its reads and positioned changes must lie within one block.
pub struct File<'a> {
    pub cluster: &'a Cluster,
    pub object: ObjectRef,
    stripes: Option<Stripes>,
    is_striped: Cell<bool>,
}

fn is_marked(answered: &Answered) -> bool {
    answered.reply.attr.as_ref().is_some_and(is_partial)
}

impl<'a> File<'a> {
    pub fn new(cluster: &'a Cluster, object: ObjectRef) -> File<'a> {
        File { cluster, object, stripes: cluster.manager.map().1.stripes, is_striped: Cell::new(false) }
    }

    /// The piece that holds an offset as far as the client knows, and the offset in it.
    pub fn locate(&self, offset: u64) -> (ObjectRef, u64) {
        let Some(stripes) = self.stripes.filter(|_| self.is_striped.get()) else { return (self.object, offset) };
        let piece = stripes.piece_at(offset);
        (stripes.piece(self.object, piece), stripes.share(piece, offset))
    }

    /// Runs a call on the piece that holds `offset`.
    async fn at(&self, client: &Client, offset: u64, fop: impl Fn(ObjectRef, u64) -> Fop) -> Result<Answered, Errno> {
        let (piece, local) = self.locate(offset);
        let result = client.call(fop(piece, local)).await;
        if result.as_ref().map_or_else(|errno| *errno == Errno::EREMOTE, is_marked) {
            self.is_striped.set(true);
        }
        match self.locate(offset) {
            (other, local) if other != piece => client.call(fop(other, local)).await,
            _ => result,
        }
    }

    /// Reads a range. What lies beyond the end of its piece is missing from the data.
    pub async fn read(&self, client: &Client, offset: u64, size: u32) -> Result<(Bytes, Verifier), Errno> {
        let read = |object, offset| Fop::Read { object, offset, size, wants_descriptor: false };
        let Answered { reply, verifier } = self.at(client, offset, read).await?;
        if let Ok(Answer::Data(data)) = reply.result { Ok((data, verifier)) } else { Err(Errno::EPROTO) }
    }

    pub async fn write(&self, client: &Client, offset: u64, data: &[u8], sync: bool) -> Result<Verifier, Errno> {
        let (data, flags) = (Bytes::copy_from_slice(data), WriteFlags { sync, ..WriteFlags::default() });
        let write = |object, offset| Fop::Write { object, offset, data: data.clone(), flags };
        let verifier = self.at(client, offset, write).await?.verifier;
        self.cluster.count(Event::StripedWrite, u64::from(self.locate(offset).0 != self.object));
        Ok(verifier)
    }

    pub async fn punch(&self, client: &Client, offset: u64, length: u64) -> Result<Verifier, Errno> {
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        Ok(self.at(client, offset, |object, offset| Fop::Fallocate { object, mode, offset, length }).await?.verifier)
    }

    pub async fn truncate(&self, client: &Client, size: u64) -> Result<Verifier, Errno> {
        Ok(client.call(truncate(self.object, size)).await?.verifier)
    }

    /// Syncs the head, and the piece that holds `offset`. Returns the verifier of that piece.
    pub async fn sync(&self, client: &Client, offset: u64) -> Result<Verifier, Errno> {
        if self.locate(offset).0 != self.object {
            client.call(fsync(self.object)).await?;
        }
        Ok(self.at(client, offset, |object, _| fsync(object)).await?.verifier)
    }
}
