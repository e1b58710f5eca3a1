//! The brick of the simulation: objects by gfid, names apart from them. Each register remembers which operation changed
//! it last, so that every value is written once and who reads it tells when it was written.

use super::decide::Register;
use crate::change_index::BLOCK_BYTES;
use crate::key::{Key, TO_END};
use crate::position::Position;
use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;

/// Blocks of a file; appended records lie behind `APPENDED`.
pub const BLOCKS: usize = 4;
const APPENDED: u64 = 1 << 40;
/// First byte of the ids of directories.
const DIRS: u8 = 200;
/// Objects that are listed at once.
const LISTED: usize = 5;

/// A name: directory and number.
pub type Place = (u8, u8);

/// Names the operation that changed something last.
pub type OpId = u64;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Object {
    pub is_alive: bool,
    /// What made or removed it.
    pub op: OpId,
    pub size: u64,
    pub touched: Position,
    pub blocks: [OpId; BLOCKS],
    pub list: Vec<OpId>,
}

/// An effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fx {
    Create { place: Place, gfid: Gfid },
    Unlink { place: Place, gfid: Gfid },
    Rename { from: Place, to: Place, gfid: Gfid, replaced: Option<Gfid> },
    Write { gfid: Gfid, first: u64, count: u64 },
    Append { gfid: Gfid, index: u64 },
    Truncate { gfid: Gfid, blocks: u64 },
}

/// What is on a brick.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct State {
    pub names: BTreeMap<Place, (Option<Gfid>, OpId)>,
    pub objects: BTreeMap<Gfid, Object>,
}

/// What a heal carries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Content {
    Name(Option<(Option<Gfid>, OpId)>),
    Object(Option<Object>),
    Data { blocks: Vec<(u64, OpId)>, list: Vec<(u64, OpId)> },
}

pub fn dir(number: u8) -> Gfid {
    Gfid([DIRS + number; 16])
}

pub fn entry(place: Place) -> Key {
    Key::Entry { parent: dir(place.0), name: vec![place.1] }
}

fn place_of(key: &Key) -> Option<Place> {
    match key {
        Key::Entry { parent, name } => Some((parent.0[0] - DIRS, name[0])),
        _ => None,
    }
}

fn all_data(gfid: &Gfid) -> Key {
    Key::Data { gfid: *gfid, start: 0, end: TO_END }
}

pub fn blocks_key(gfid: Gfid, first: u64, count: u64) -> Key {
    Key::Data { gfid, start: first * BLOCK_BYTES, end: (first + count) * BLOCK_BYTES }
}

pub fn list_key(gfid: Gfid) -> Key {
    Key::Data { gfid, start: APPENDED, end: TO_END }
}

impl Fx {
    pub fn keys(&self) -> Vec<Key> {
        let object = |gfid: &Gfid| Key::Object { gfid: *gfid };
        let touch = |gfid: Gfid| Key::Touch { gfid };
        match self {
            Fx::Create { place, gfid } => vec![entry(*place), object(gfid), touch(dir(place.0))],
            // Its data go with it: who did it alone has to get them back.
            Fx::Unlink { place, gfid } => vec![entry(*place), object(gfid), touch(dir(place.0)), all_data(gfid)],
            Fx::Rename { from, to, gfid, replaced } => {
                let mut keys = vec![entry(*from), entry(*to), object(gfid), touch(dir(from.0)), touch(dir(to.0))];
                keys.extend(replaced.iter().flat_map(|gfid| [object(gfid), all_data(gfid)]));
                keys
            }
            Fx::Write { gfid, first, count } => vec![blocks_key(*gfid, *first, *count), touch(*gfid)],
            Fx::Append { gfid, index } => {
                let start = APPENDED + index * BLOCK_BYTES;
                vec![Key::Data { gfid: *gfid, start, end: start + BLOCK_BYTES }, touch(*gfid)]
            }
            Fx::Truncate { gfid, blocks } => {
                vec![object(gfid), Key::Data { gfid: *gfid, start: blocks * BLOCK_BYTES, end: TO_END }]
            }
        }
    }
}

impl Fx {
    /// What it does not touch and stands on: the end of the list.
    pub fn stands_on(&self) -> Vec<Key> {
        match self {
            Fx::Append { gfid, index } if *index > 0 => {
                let end = APPENDED + index * BLOCK_BYTES;
                vec![Key::Data { gfid: *gfid, start: end - 1, end }]
            }
            _ => Vec::new(),
        }
    }
}

impl State {
    /// Carries an effect out; an error says what was not as it has to be.
    pub fn apply(&mut self, fx: &Fx, op: OpId, at: Position) -> Result<(), String> {
        let wrong = |what: &str| Err(format!("{fx:?} of {op} at {at}: {what}"));
        match fx {
            Fx::Create { place, gfid } => {
                if self.name(*place).0.is_some() || self.objects.contains_key(gfid) {
                    return wrong(&format!("it is there: {:?} {:?}", self.name(*place), self.objects.get(gfid)));
                }
                let object =
                    Object { is_alive: true, op, size: 0, touched: at, blocks: [op; BLOCKS], list: Vec::new() };
                self.objects.insert(*gfid, object);
                self.names.insert(*place, (Some(*gfid), op));
                self.touch(dir(place.0), at);
            }
            Fx::Unlink { place, gfid } => {
                if self.name(*place).0 != Some(*gfid) {
                    return wrong("the name is another's");
                }
                self.names.insert(*place, (None, op));
                self.kill(gfid, op);
                self.touch(dir(place.0), at);
            }
            Fx::Rename { from, to, gfid, replaced } => {
                if self.name(*from).0 != Some(*gfid) || self.name(*to).0 != *replaced {
                    return wrong("a name is another's");
                }
                self.names.insert(*from, (None, op));
                self.names.insert(*to, (Some(*gfid), op));
                replaced.iter().for_each(|gfid| self.kill(gfid, op));
                self.touch(dir(from.0), at);
                self.touch(dir(to.0), at);
            }
            Fx::Write { gfid, first, count } => {
                let Some(object) = self.alive(gfid) else { return wrong("no such file") };
                (*first..first + count).for_each(|block| object.blocks[block as usize] = op);
                object.size = object.size.max(first + count);
                self.touch(*gfid, at);
            }
            Fx::Append { gfid, index } => {
                let Some(object) = self.alive(gfid) else { return wrong("no such file") };
                set_item(&mut object.list, *index, op);
                self.touch(*gfid, at);
            }
            Fx::Truncate { gfid, blocks } => {
                let Some(object) = self.alive(gfid) else { return wrong("no such file") };
                object.size = *blocks;
                object.blocks[*blocks as usize..].fill(op);
                self.touch(*gfid, at);
            }
        }
        Ok(())
    }

    pub fn name(&self, place: Place) -> (Option<Gfid>, OpId) {
        self.names.get(&place).copied().unwrap_or_default()
    }

    /// Which operation's value a register has, 0: none; `None`: its file is gone.
    pub fn last_writer(&self, register: &Register) -> Option<OpId> {
        match register {
            Register::Name(place) => Some(self.name(*place).1),
            Register::Object(gfid) => Some(self.objects.get(gfid)?.op),
            Register::Block(gfid, block) => {
                let object = self.objects.get(gfid).filter(|object| object.is_alive)?;
                Some(object.blocks[*block as usize])
            }
        }
    }

    pub fn alive(&mut self, gfid: &Gfid) -> Option<&mut Object> {
        self.objects.get_mut(gfid).filter(|object| object.is_alive)
    }

    fn kill(&mut self, gfid: &Gfid, op: OpId) {
        if let Some(object) = self.objects.get_mut(gfid) {
            *object = dead(op, object.touched);
        }
    }

    fn touch(&mut self, gfid: Gfid, at: Position) {
        let new = || Object { is_alive: true, op: 0, size: 0, touched: at, blocks: [0; BLOCKS], list: Vec::new() };
        let object = self.objects.entry(gfid).or_insert_with(new);
        object.touched = object.touched.max(at);
    }

    /// What is here of a key.
    pub fn read(&self, key: &Key) -> Content {
        match key {
            Key::Entry { .. } => Content::Name(place_of(key).and_then(|place| self.names.get(&place).copied())),
            Key::Object { gfid } | Key::Touch { gfid } => Content::Object(self.objects.get(gfid).cloned()),
            Key::Data { gfid, start, end } => {
                let Some(object) = self.objects.get(gfid) else {
                    return Content::Data { blocks: Vec::new(), list: Vec::new() };
                };
                let is_in = |at: u64| at < *end && *start < at.saturating_add(BLOCK_BYTES);
                let blocks = (0..BLOCKS as u64).filter(|i| is_in(i * BLOCK_BYTES));
                // Behind its end there is nothing, which is said too.
                let list = (0..object.list.len() as u64 + 8).filter(|i| is_in(APPENDED + i * BLOCK_BYTES));
                let item = |i: u64| object.list.get(i as usize).copied().unwrap_or_default();
                Content::Data {
                    blocks: blocks.map(|i| (i, object.blocks[i as usize])).collect(),
                    list: list.map(|i| (i, item(i))).collect(),
                }
            }
        }
    }

    /// Takes over what another brick has of a key.
    pub fn take_over(&mut self, key: &Key, content: &Content) {
        match (key, content) {
            (Key::Entry { .. }, Content::Name(name)) => {
                let Some(place) = place_of(key) else { return };
                match name {
                    Some(name) => drop(self.names.insert(place, *name)),
                    None => drop(self.names.remove(&place)),
                }
            }
            (Key::Object { gfid } | Key::Touch { gfid }, Content::Object(None)) => drop(self.objects.remove(gfid)),
            (Key::Object { gfid } | Key::Touch { gfid }, Content::Object(Some(object))) => {
                let fresh = || Object { blocks: [object.op; BLOCKS], list: Vec::new(), ..object.clone() };
                let mine = self.objects.entry(*gfid).or_insert_with(fresh);
                if mine.is_alive != object.is_alive || mine.op != object.op {
                    *mine = fresh();
                }
                // Its data are keys of their own.
                (mine.size, mine.touched) = (object.size, object.touched);
            }
            (Key::Data { gfid, .. }, Content::Data { blocks, list }) => {
                let Some(object) = self.alive(gfid) else { return };
                blocks.iter().for_each(|(i, op)| object.blocks[*i as usize] = *op);
                list.iter().for_each(|(i, op)| set_item(&mut object.list, *i, *op));
            }
            _ => unreachable!("a heal of another key"),
        }
    }

    /// Takes a name out of the way; its file lives on by its handle.
    pub fn take_out(&mut self, key: &Key) {
        place_of(key).map(|place| self.names.remove(&place));
    }

    /// Every key that is here.
    pub fn keys(&self) -> Vec<Key> {
        self.names.keys().map(|place| entry(*place)).chain(self.objects.keys().flat_map(whole)).collect()
    }

    /// The keys of a few objects, and where the next ones begin. All names come with the first ones.
    pub fn keys_from(&self, from: Gfid) -> (Vec<Key>, Option<Gfid>) {
        let names = self.names.keys().filter(|_| from == Gfid([0; 16])).map(|place| entry(*place));
        let mut objects = self.objects.range(from..).map(|(gfid, _)| gfid);
        let keys = names.chain(objects.by_ref().take(LISTED).flat_map(whole)).collect();
        (keys, objects.next().copied())
    }
}

/// The keys of an object; a directory has no data.
fn whole(gfid: &Gfid) -> impl Iterator<Item = Key> {
    let is_dir = gfid.0[0] >= DIRS;
    std::iter::once(Key::Object { gfid: *gfid }).chain((!is_dir).then(|| all_data(gfid)))
}

fn dead(op: OpId, touched: Position) -> Object {
    Object { is_alive: false, op, size: 0, touched, blocks: [op; BLOCKS], list: Vec::new() }
}

fn set_item(list: &mut Vec<OpId>, index: u64, op: OpId) {
    if list.len() <= index as usize {
        list.resize(index as usize + 1, 0);
    }
    list[index as usize] = op;
    while list.last() == Some(&0) {
        list.pop();
    }
}
