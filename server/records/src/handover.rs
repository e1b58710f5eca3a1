//! The records of a handover, in which an object gets another home: what is logged, stored and sent. They travel as
//! postcard, so the order of variants and fields is the format. `volume::rebalance` has the protocol.

use crate::effect::{Commitment, Item, Place};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{ClientId, Gfid, SetId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Names and values of extended attributes.
pub type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// Everything about an object except its names and its data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Image {
    /// Its encoded `Meta`.
    pub record: Vec<u8>,
    /// Permission bits.
    pub perm: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Size of a file.
    pub size: u64,
    /// Access time.
    pub atime: Timestamp,
    /// Modification time.
    pub mtime: Timestamp,
    /// Target of a symbolic link.
    pub target: Vec<u8>,
    /// Extended attributes, ACLs included, without those of BrickFS itself.
    pub xattrs: Xattrs,
}

/// The data in a range of a file. What lies between the extents is a hole.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Piece {
    /// First byte.
    pub start: u64,
    /// The byte after the last.
    pub end: u64,
    /// Offsets and data, ascending.
    pub extents: Vec<(u64, Bytes)>,
}

impl Piece {
    /// Bytes of data.
    pub fn data_bytes(&self) -> u64 {
        self.extents.iter().map(|(_, data)| data.len() as u64).sum()
    }
}

/// Reads the next piece of the range `start..end` of one file. It may sleep on the disk, and needs no lock.
pub type PieceReader = Box<dyn Fn(u64, u64) -> Result<Piece, Errno> + Send + Sync>;

/// What a handover means for one participant.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Role {
    /// The destination is receiving the file. This is held in memory only.
    Receiving,
    /// The destination becomes the home.
    Arrive(Arrival),
    /// A set that has a copy of the directory notes its new home.
    Redirect(SetId),
}

/// What the destination needs in order to become the home.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Arrival {
    /// What the object is.
    pub kind: Kind,
    /// Its names, as far as they fit into one record. A file that is unlinked but open has none.
    pub places: Vec<Place>,
    /// The clients that have it open. They must learn of the new home before anybody uses it there.
    pub holders: Vec<ClientId>,
    /// Its modification time.
    pub mtime: Timestamp,
}

/// One step of a handover on a brick. Each can be applied twice.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[allow(missing_docs)] // the fields are described with their variants
pub enum HandoverStep {
    /// Creates an empty orphan whose record still names `from` as its home, which hides it from clients.
    Stage { gfid: Gfid, kind: Kind, from: SetId, target: Vec<u8> },
    /// Gives a staged file, or the copy of a directory, the attributes of the original.
    Settle { gfid: Gfid, image: Box<Image> },
    /// Links a staged file to its names, and makes this set the home of the file or directory.
    Arrive { gfid: Gfid, places: Vec<Place> },
    /// Removes a file that has another home now.
    Depart { gfid: Gfid, places: Vec<Place> },
    /// Makes a directory a copy of the one at `home`.
    Redirect { gfid: Gfid, home: SetId },
    /// Sets a directory's modification time, and the number of its subdirectories that are homed here.
    Restore { gfid: Gfid, mtime: Option<Timestamp>, subdirs: Option<u32> },
    /// Gives a staged file some of the names that do not fit into `Arrive`. Needs cluster version 7, as do the next two.
    AddNames { gfid: Gfid, places: Vec<Place> },
    /// Removes those names from the original.
    DropNames { gfid: Gfid, places: Vec<Place> },
    /// Sets extended attributes that did not fit into `Settle`.
    AddXattrs { gfid: Gfid, xattrs: Xattrs },
}

impl HandoverStep {
    /// The object that the step changes.
    pub fn gfid(&self) -> Gfid {
        match self {
            HandoverStep::Stage { gfid, .. }
            | HandoverStep::Settle { gfid, .. }
            | HandoverStep::Arrive { gfid, .. }
            | HandoverStep::Depart { gfid, .. }
            | HandoverStep::Redirect { gfid, .. }
            | HandoverStep::AddNames { gfid, .. }
            | HandoverStep::DropNames { gfid, .. }
            | HandoverStep::AddXattrs { gfid, .. }
            | HandoverStep::Restore { gfid, .. } => *gfid,
        }
    }

    /// Whether the restart of a lone brick applies the step again if it was the last in the log. Staging is not repeated,
    /// because its handover was aborted by the restart.
    pub fn is_redone(&self) -> bool {
        !matches!(self, HandoverStep::Stage { .. } | HandoverStep::Settle { .. } | HandoverStep::AddXattrs { .. })
    }
}

impl Item {
    /// The object that this item brings to its set.
    pub fn arrival(&self) -> Option<(Gfid, &Arrival)> {
        match self {
            Item::Handover { gfid, role: Role::Arrive(arrival) } => Some((Gfid(*gfid), arrival)),
            _ => None,
        }
    }
}

impl Commitment {
    /// The destination and the object, if this is the commit of a handover.
    pub fn handover(&self) -> Option<(SetId, Gfid, &Arrival)> {
        let items = self.participants.iter().flat_map(|(set, items)| items.iter().map(|item| (*set, item)));
        items.filter_map(|(set, item)| item.arrival().map(|(gfid, arrival)| (set, gfid, arrival))).next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effect::Step;

    fn hex(value: &impl Serialize) -> String {
        postcard::to_vec(value).unwrap().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn handover_records_keep_their_golden_bytes() {
        let (gfid, id) = (Gfid([0xa; 16]), "0a".repeat(16));
        let time = Timestamp { sec: 1, nsec: 2 };
        let places = vec![Place { parent: gfid.0, name: b"n".to_vec() }];
        let (record, target, xattrs) = (vec![9], vec![8], vec![(vec![7], vec![6])]);
        let image = Image { record, perm: 1, uid: 2, gid: 3, size: 4, atime: time, mtime: time, target, xattrs };
        let steps = [
            (HandoverStep::Stage { gfid, kind: Kind::Symlink, from: SetId(3), target: vec![8] }, "02030108".to_owned()),
            (HandoverStep::Settle { gfid, image: Box::new(image) }, "0109010203040202020201080101070106".to_owned()),
            (HandoverStep::Arrive { gfid, places: places.clone() }, format!("01{id}016e")),
            (HandoverStep::Depart { gfid, places: places.clone() }, format!("01{id}016e")),
            (HandoverStep::Redirect { gfid, home: SetId(3) }, "03".to_owned()),
            (HandoverStep::Restore { gfid, mtime: Some(time), subdirs: Some(5) }, "0102020105".to_owned()),
            (HandoverStep::AddNames { gfid, places: places.clone() }, format!("01{id}016e")),
            (HandoverStep::DropNames { gfid, places: places.clone() }, format!("01{id}016e")),
            (HandoverStep::AddXattrs { gfid, xattrs: vec![(vec![7], vec![6])] }, "0101070106".to_owned()),
        ];
        for (number, (step, rest)) in steps.into_iter().enumerate() {
            assert_eq!(hex(&Step::Handover(step)), format!("18{number:02x}{id}{rest}"));
        }
        let arrival = Arrival { kind: Kind::Symlink, places, holders: vec![ClientId(gfid.0)], mtime: time };
        let item = |role| hex(&Item::Handover { gfid: gfid.0, role });
        assert_eq!(item(Role::Arrive(arrival)), format!("04{id}010201{id}016e01{id}0202"));
        assert_eq!(item(Role::Redirect(SetId(3))), format!("04{id}0203"));
    }
}
