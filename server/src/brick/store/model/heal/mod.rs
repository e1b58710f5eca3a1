//! Healing in the model store, call by call as in `posix::copies`. `objects` and `names` take over keys, and `scan` lists
//! them. Of the comparisons, only those before a move are modelled.

mod names;
mod objects;
mod scan;

use super::ModelStore;
use super::content::Change;
use crate::brick::records::effect::Claim;
use crate::brick::records::meta::Meta;
use crate::brick::store::BrickStore as _;
use crate::brick::store::files::{DataFile as _, OpenFile};
use crate::brick::store::heal::{HealStore, OpenDir, Scan, Scanner};
use crate::brick::store::model::files;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::heal::read_check::FileSeen;
use brickfs_common::heal::verdict::{KeyState, NOTHING};
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::key::Key;
use bytes::Bytes;
use objects::{ObjectState, TxState};
use serde::{Deserialize, Serialize};

/// Bytes in one piece of data. It is small, so that the simulator's files take several pieces.
const PIECE_BYTES: usize = 48;

/// What a brick has of a key.
#[derive(Debug, Serialize, Deserialize)]
enum State {
    /// An object, or else the records of a transaction. Empty records mean that the brick has claims in this directory.
    Object(Option<Box<ObjectState>>, Option<TxState>),
    Entry(Option<(Gfid, Kind)>, Option<Claim>),
    /// The mtime and the bytes by offset. `None` if there is no such file.
    Data(Option<(Timestamp, Vec<(u64, u8)>)>),
}

fn decode(content: &[u8]) -> Result<State, Errno> {
    postcard::from_bytes(content).map_err(|_| Errno::EPROTO)
}

/// Groups bytes into runs of consecutive offsets.
pub(super) fn extents(bytes: &[(u64, u8)]) -> impl Iterator<Item = (u64, Vec<u8>)> {
    bytes.chunk_by(|a, b| a.0 + 1 == b.0).map(|run| (run[0].0, run.iter().map(|(_, byte)| *byte).collect()))
}

fn is_regular_file(store: &mut ModelStore, gfid: &Gfid) -> bool {
    store.meta(gfid).is_ok_and(|meta| meta.kind == Kind::File)
}

/// Returns where the piece ends, and its state.
fn read_data(store: &mut ModelStore, gfid: &Gfid, start: u64, end: u64) -> Result<(u64, State), Errno> {
    if !is_regular_file(store, gfid) {
        return Ok((end, State::Data(None)));
    }
    let file = files::open(store, gfid)?;
    let mut bytes: Vec<(u64, u8)> =
        file.content(|content| content.bytes.range(start..end).take(PIECE_BYTES + 1).map(|(a, b)| (*a, *b)).collect());
    let next = (bytes.len() > PIECE_BYTES).then(|| bytes.pop()).flatten();
    Ok((next.map_or(end, |(at, _)| at), State::Data(Some((file.mtime()?, bytes)))))
}

fn take_data(
    store: &mut ModelStore,
    gfid: &Gfid,
    range: (u64, u64),
    mtime: Timestamp,
    bytes: &[(u64, u8)],
) -> Result<(), Errno> {
    if !is_regular_file(store, gfid) {
        return refuse(store, format!("file {gfid} has data on the primary but is missing here"));
    }
    let file = files::open(store, gfid)?;
    let punch = |start, end| match file.content(|content| content.bytes.range(start..end).next().is_some()) {
        true => file.change(Change::Punch(start, end)),
        false => Ok(()),
    };
    let mut at = range.0;
    for (offset, data) in extents(bytes) {
        punch(at, offset)?;
        file.write(offset, &data).map_err(|short| short.error)?;
        at = offset + data.len() as u64;
    }
    punch(at, range.1)?;
    file.set_mtime(mtime)
}

/// What replicas must agree on before a move. `None` if there is no such name or object.
fn describe(store: &mut ModelStore, key: &Key) -> Result<Option<String>, Errno> {
    Ok(match key {
        Key::Entry { parent, name } => {
            let claim = store.claim(parent, name)?;
            store.peek_name(parent, name)?.map(|gfid| format!("{gfid} {claim:?}"))
        }
        Key::Object { gfid } | Key::Touch { gfid } => {
            let Some(ObjectState { image, is_orphan, place, .. }) = store.read_object(gfid)? else { return Ok(None) };
            let Meta { kind, flags, home, btime, .. } = Meta::decode(&image.record).map_err(|_| Errno::EIO)?;
            let attributes = (image.perm, image.uid, image.gid, image.size, image.xattrs);
            Some(format!("{:?}", (kind, flags, home, btime, attributes, is_orphan, place)))
        }
        Key::Data { gfid, .. } if !is_regular_file(store, gfid) => None,
        Key::Data { gfid, start, end } => Some(files::open(store, gfid)?.content(|content| {
            format!("{:?}", content.bytes.range(start..end).filter(|(_, byte)| **byte != 0).collect::<Vec<_>>())
        })),
    })
}

fn refuse(store: &mut ModelStore, damage: String) -> Result<(), Errno> {
    store.report_damage(damage);
    Err(Errno::EIO)
}

impl HealStore for ModelStore {
    fn read_key(&mut self, key: &Key, _max_bytes: usize) -> Result<(Key, Bytes), Errno> {
        let (key, state) = match key {
            Key::Entry { parent, name } => {
                let object = self.entry(parent, name)?.map(|meta| (meta.gfid, meta.kind));
                (key.clone(), State::Entry(object, self.claim(parent, name)?))
            }
            Key::Object { gfid } | Key::Touch { gfid } => {
                let object = self.read_object(gfid)?.map(Box::new);
                let tx = Some(self.read_tx(gfid)).filter(|tx| *tx != TxState::default());
                let has_claims = object.is_none() && self.has_claims(gfid)?;
                (key.clone(), State::Object(object, tx.or(has_claims.then(TxState::default))))
            }
            Key::Data { gfid, start, end } => {
                let (end, state) = read_data(self, gfid, *start, *end)?;
                (Key::Data { gfid: *gfid, start: *start, end }, state)
            }
        };
        Ok((key, postcard::to_allocvec(&state).map_err(|_| Errno::EIO)?.into()))
    }

    fn take_over(&mut self, key: &Key, content: &[u8]) -> Result<(), Errno> {
        let state = decode(content)?;
        tracing::debug!(set = %self.set, "heals {key:?}: {state:?}");
        match (key, state) {
            (Key::Entry { parent, name }, State::Entry(object, claim)) => self.take_entry(parent, name, object, claim),
            (Key::Object { gfid } | Key::Touch { gfid }, State::Object(object, tx)) => {
                match object {
                    Some(object) => self.put_object(&object)?,
                    None => self.drop_object(gfid, tx.is_some())?,
                }
                self.take_tx(gfid, tx.unwrap_or_default())
            }
            (Key::Data { gfid, start, end }, State::Data(data)) => {
                data.map_or(Ok(()), |(mtime, bytes)| take_data(self, gfid, (*start, *end), mtime, &bytes))
            }
            _ => Err(Errno::EPROTO),
        }
    }

    fn take_out(&mut self, keys: &[Key]) -> Result<(), Errno> {
        tracing::debug!(set = %self.set, "takes out {keys:?}");
        keys.iter().try_for_each(|key| match key {
            Key::Entry { parent, name } => self.take_entry(parent, name, None, None),
            _ => Ok(()),
        })
    }

    fn says_gone(&self, content: &[u8]) -> bool {
        matches!(decode(content), Ok(State::Object(None, _)))
    }

    fn says_parked(&self, content: &[u8]) -> bool {
        matches!(decode(content), Ok(State::Object(Some(object), _)) if !object.parked.is_empty())
    }

    fn object_in(&self, content: &[u8]) -> Option<(Gfid, Kind)> {
        match decode(content).ok()? {
            State::Entry(object, _) => object,
            State::Object(object, _) => Meta::decode(&object?.image.record).ok().map(|meta| (meta.gfid, meta.kind)),
            State::Data(_) => None,
        }
    }

    fn peek_name(&mut self, parent: &Gfid, name: &[u8]) -> Result<Option<Gfid>, Errno> {
        Ok(self.fs(|fs| fs.entries.get(&(*parent, name.to_vec())).copied()))
    }

    fn lacks_object(&mut self, gfid: &Gfid) -> bool {
        self.reach(gfid).is_ok_and(|here| here.is_none_or(|inode| inode.meta.is_placeholder()))
    }

    fn lacks_data(&mut self, gfid: &Gfid, content: &[u8]) -> bool {
        matches!(decode(content), Ok(State::Object(Some(object), _)) if object.image.size > 0)
            && !files::open(self, gfid).is_ok_and(|file| file.content(|content| !content.bytes.is_empty()))
    }

    fn scan_changed_since(&mut self, time: Timestamp) -> Result<Scan, Errno> {
        Ok(Scan { keys: scan::changed_since(self, time)?, is_cut: false })
    }

    fn dir_to_list(&mut self, _gfid: &Gfid) -> Result<OpenDir, Errno> {
        Ok(None)
    }

    fn scanner(&self) -> Result<Box<dyn Scanner>, Errno> {
        Ok(Box::new(scan::ModelScanner { disks: self.disks.clone(), set: self.set }))
    }

    fn size_of(&self, gfid: &Gfid) -> u64 {
        self.fs(|fs| fs.inodes.get(gfid).map_or(0, |inode| inode.size))
    }

    fn path_in_volume(&mut self, parent: &Gfid, name: &[u8]) -> String {
        self.shown_path(parent, name)
    }

    fn path_of_dir(&mut self, _gfid: &Gfid) -> Option<String> {
        None
    }

    fn digest(&mut self, _key: &Key) -> Result<u128, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn describe(&mut self, key: &Key) -> KeyState {
        let described = describe(self, key);
        let is_damaged = described.is_err();
        let value = described.ok().flatten().unwrap_or_else(|| NOTHING.to_owned());
        KeyState { aspects: vec![("state".to_owned(), value)], is_damaged }
    }

    fn inspect_file(&mut self, _gfid: &Gfid) -> Result<Option<(FileSeen, OpenFile)>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn outline(&mut self, _gfid: &Gfid) -> (u128, Option<Kind>, OpenDir) {
        Default::default()
    }
}
