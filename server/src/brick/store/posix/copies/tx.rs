//! What a brick keeps of a transaction: records below `pending` and `commits`. What is parked belongs to its objects.

use super::PosixStore;
use crate::brick::store::posix::apply::unless;
use crate::brick::store::posix::record_files::read_record;
use crate::brick::store::posix::records::{read_commit, read_pending};
use crate::brick::store::posix::transactions::{FINISHED, FLUSHED, pending_name};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, TxId};
use rustix::fs::AtFlags;
use rustix::io::Errno as Sys;
use serde::{Deserialize, Serialize};
use std::os::fd::AsFd as _;

/// What is kept of a transaction, in the words of the symlinks that keep it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TxState {
    pub parts: Vec<Vec<u8>>,
    pub is_finished: bool,
    pub commit: Option<Vec<u8>>,
    pub is_flushed: bool,
}

impl PosixStore {
    pub(super) fn read_tx(&self, gfid: &Gfid) -> Result<Option<TxState>, Errno> {
        let tx = TxId(gfid.0);
        let mut state = TxState::default();
        if let Some(text) = read_record(self.pending.as_fd(), format!("{}{FINISHED}", pending_name(&tx, 0)).as_bytes())?
        {
            (state.parts, state.is_finished) = (vec![text], true);
        }
        for part in state.parts.len() as u16..u16::MAX {
            let Some(text) = read_record(self.pending.as_fd(), pending_name(&tx, part).as_bytes())? else { break };
            state.parts.push(text);
        }
        state.commit = read_record(self.commits.as_fd(), tx.hex().as_bytes())?;
        if state.commit.is_none() {
            state.commit = read_record(self.commits.as_fd(), format!("{}{FLUSHED}", tx.hex()).as_bytes())?;
            state.is_flushed = state.commit.is_some();
        }
        Ok((state != TxState::default()).then_some(state))
    }

    pub(super) fn take_tx(&mut self, gfid: &Gfid, wanted: &TxState) -> Result<(), Errno> {
        let is_whole = wanted.parts.iter().all(|text| read_pending(text).is_some())
            && wanted.commit.iter().all(|text| read_commit(text).is_some())
            && wanted.parts.len() <= usize::from(u16::MAX);
        if !is_whole {
            return Err(Errno::EPROTO);
        }
        let tx = TxId(gfid.0);
        let here = self.read_tx(gfid)?.unwrap_or_default();
        if here == *wanted && here == TxState::default() {
            return Ok(());
        }
        let (first, finished) = (pending_name(&tx, 0), format!("{}{FINISHED}", pending_name(&tx, 0)));
        for (part, text) in wanted.parts.iter().enumerate() {
            let name = if part == 0 && wanted.is_finished { finished.clone() } else { pending_name(&tx, part as u16) };
            self.put_record(self.pending.as_fd(), &name, text)?;
        }
        for part in (wanted.parts.len()..here.parts.len()).rev() {
            unless(rustix::fs::unlinkat(&self.pending, pending_name(&tx, part as u16), AtFlags::empty()), Sys::NOENT)?;
        }
        let (plain, flushed) = (tx.hex(), format!("{}{FLUSHED}", tx.hex()));
        if let Some(text) = &wanted.commit {
            let name = if wanted.is_flushed { &flushed } else { &plain };
            self.put_record(self.commits.as_fd(), name, text)?;
        }
        let is_kept = |flag: bool, some: bool| some && flag;
        let (parts, commit) = (!wanted.parts.is_empty(), wanted.commit.is_some());
        for (dir, name, stays) in [
            (&self.pending, &first, is_kept(!wanted.is_finished, parts)),
            (&self.pending, &finished, is_kept(wanted.is_finished, parts)),
            (&self.commits, &plain, is_kept(!wanted.is_flushed, commit)),
            (&self.commits, &flushed, is_kept(wanted.is_flushed, commit)),
        ] {
            if !stays {
                unless(rustix::fs::unlinkat(dir, name.as_str(), AtFlags::empty()), Sys::NOENT)?;
            }
        }
        Ok(())
    }
}
