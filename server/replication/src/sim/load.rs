//! What travels: a client's calls, what the bytes of messages stand for, and what leaves a node.

use super::decide::{Answer, Op};
use super::disk::{Files, Kept, Synced};
use super::store::{Content, Fx, OpId};
use crate::forwarding::Limits;
use crate::message::{Flusher, Message, Request};
use crate::position::Position;
use brickfs_common::ids::{BrickId, ClientId};
use brickfs_common::membership::transition::SetChange;
use bytes::Bytes;
use std::cell::RefCell;
use std::rc::Rc;

/// What the bytes of messages stand for.
pub enum Load {
    Fx(Fx, OpId, Kept),
    Content(Content),
    Results(Vec<(Request, Kept)>),
    Compared(Vec<Content>),
}

/// The contents of all messages of a history, named by number.
#[derive(Clone, Default)]
pub struct Loads(Rc<RefCell<Vec<Rc<Load>>>>);

impl Loads {
    pub fn put(&self, load: Load) -> Bytes {
        let mut loads = self.0.borrow_mut();
        loads.push(Rc::new(load));
        Bytes::copy_from_slice(&(loads.len() as u64 - 1).to_le_bytes())
    }

    /// The same, as large as bulk data.
    pub fn put_bulk(&self, load: Load) -> Bytes {
        let mut bytes = self.put(load).to_vec();
        bytes.resize(Limits::SMALL.effect_bytes, 0);
        bytes.into()
    }

    pub fn get(&self, bytes: &[u8]) -> Rc<Load> {
        let number = u64::from_le_bytes(*bytes.first_chunk().expect("eight bytes"));
        self.0.borrow()[number as usize].clone()
    }
}

/// A client's call.
#[derive(Clone, Debug)]
pub struct Call {
    pub client: u64,
    pub number: u64,
    pub op: Op,
}

impl Call {
    pub fn request(&self) -> Request {
        Request { client: ClientId(u128::from(self.client).to_be_bytes()), number: self.number }
    }

    pub fn op_id(&self) -> OpId {
        (self.client + 1) * 1_000_000 + self.number
    }
}

/// What leaves a node.
pub enum Out {
    Peer(BrickId, Message),
    Manager {
        epoch: u64,
        change: SetChange,
    },
    Client(Call, Answer),
    NotPrimary(Call, BrickId),
    /// A sync will be done later.
    Sync {
        asked: Flusher,
        objects: Synced,
    },
    /// A flush will be done later.
    Flush {
        asked: Flusher,
        mark: Position,
        files: Box<Files>,
    },
}
