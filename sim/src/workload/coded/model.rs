//! The contents that a file with one writer may have.
//!
//! Each change makes a version of the whole file, and `Floor` says which is the oldest that a read may meet. A power loss can
//! leave a mixture of versions, so a read is right if each of its bytes, and its length, fit one of them.

use crate::client::Verifier;
use crate::cluster::Cluster;
use crate::rng::Rng;
use crate::workload::floor::Floor;
use std::cell::RefCell;
use std::rc::Rc;

pub const WRONG_DATA: &str = "a read of a coded file returns wrong data";

/// Random bytes without zeros, which can be told from holes and from the bytes of any other write or offset.
pub fn pattern(seed: u64, length: usize) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    std::iter::repeat_with(|| (rng.next() | 0x0101_0101_0101_0101).to_le_bytes()).flatten().take(length).collect()
}

/// A change of a file's data.
pub enum Change {
    Write { offset: usize, data: Vec<u8> },
    Resize(usize),
    Punch { offset: usize, length: usize },
}

impl Change {
    fn applied_to(&self, content: &[u8]) -> Rc<[u8]> {
        let mut content = content.to_vec();
        match self {
            Change::Write { offset, data } => {
                content.resize(content.len().max(offset + data.len()), 0);
                content[*offset..][..data.len()].copy_from_slice(data);
            }
            Change::Resize(size) => content.resize(*size, 0),
            Change::Punch { offset, length } => content.iter_mut().skip(*offset).take(*length).for_each(|it| *it = 0),
        }
        content.into()
    }
}

/// What was known when a read began.
#[derive(Clone)]
pub struct Known {
    versions: Vec<Rc<[u8]>>,
    floor: Floor,
}

/// See the file's header.
pub struct Model<'a> {
    cluster: &'a Cluster,
    known: RefCell<Known>,
}

impl<'a> Model<'a> {
    /// The model of an empty file that is synced.
    pub fn new(cluster: &'a Cluster) -> Model<'a> {
        Model { cluster, known: RefCell::new(Known { versions: vec![Rc::default()], floor: Floor::default() }) }
    }

    pub fn newest(&self) -> Rc<[u8]> {
        self.known.borrow().versions.last().expect("there is a version").clone()
    }

    /// Call it before the change is sent.
    pub fn begin(&self, change: &Change) {
        let version = change.applied_to(&self.newest());
        self.known.borrow_mut().versions.push(version);
    }

    /// The writer has read the whole file, and goes on from there.
    pub fn continue_from(&self, content: &[u8], verifier: Verifier) {
        self.known.borrow_mut().versions.push(content.into());
        self.confirm(verifier);
    }

    /// A server with this verifier has exactly the newest version.
    pub fn confirm(&self, verifier: Verifier) {
        let Known { versions, floor } = &mut *self.known.borrow_mut();
        floor.confirm(versions.len() - 1, verifier);
    }

    /// An fsync has been answered with this verifier.
    pub fn sync(&self, verifier: Verifier) {
        let floor = &mut self.known.borrow_mut().floor;
        floor.durable = floor.at(self.cluster, verifier);
    }

    /// A write with O_SYNC has been answered. It promises nothing about the rest of the file.
    pub fn sync_only(&self, write: &Change) {
        let Known { versions, floor } = &mut *self.known.borrow_mut();
        versions[floor.durable..].iter_mut().for_each(|version| *version = write.applied_to(version));
    }

    pub fn begin_read(&self) -> Known {
        self.known.borrow().clone()
    }

    /// Checks the result of a read. A mount does not show the verifier.
    pub fn check(
        &self,
        before: Known,
        verifier: Option<Verifier>,
        (offset, size): (usize, usize),
        data: &[u8],
    ) -> Result<(), String> {
        let Known { mut versions, floor } = before;
        let oldest = match verifier {
            Some(verifier) => floor.at(self.cluster, verifier),
            None if self.cluster.manager.any_may_lose() => floor.durable,
            None => floor.confirmed.iter().map(|(version, _)| *version).fold(floor.durable, usize::max),
        };
        versions.extend_from_slice(&self.known.borrow().versions[versions.len()..]);
        let parts = Vec::from_iter(versions.iter().map(|it| &it[offset.min(it.len())..(offset + size).min(it.len())]));
        let allowed = &parts[oldest..];
        if allowed.contains(&data) {
            return Ok(());
        }
        let context = format!("{WRONG_DATA}: the versions {oldest}..{} are allowed, {verifier:?}", versions.len());
        let lengths = Vec::from_iter(allowed.iter().map(|part| part.len()));
        if lengths.iter().all(|it| *it < data.len()) || lengths.iter().all(|it| *it > data.len()) {
            return Err(format!("{context}, but it has {} bytes from {offset} instead of {lengths:?}", data.len()));
        }
        let fits = |part: &[u8], at: usize| part.get(at).copied().unwrap_or(0) == data[at];
        let Some(at) = (0..data.len()).find(|at| !allowed.iter().any(|part| fits(part, *at))) else { return Ok(()) };
        let last = parts.iter().rposition(|part| fits(part, at));
        Err(format!("{context}, but the byte at {} is {}, as last in version {last:?}", offset + at, data[at]))
    }
}
