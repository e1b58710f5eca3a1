//! Decides whether a heal may delete a file that the primary lacks. The primary's disk may have lost it, so only a record
//! in the change index counts as proof.

use super::change_index::ChangeIndex;
use super::key::{Key, TO_END};
use super::position::Position;
use brickfs_common::ids::Gfid;
use serde::{Deserialize, Serialize};

/// What a primary knows of an object that it lacks. It travels as postcard, from cluster version 9.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Absence {
    /// Its last change has discarded it, or at least all its data.
    Deleted,
    /// Nothing has deleted it after this position.
    NotDeletedSince(Position),
    /// The primary cannot tell.
    Unknown,
}

/// Why a replica keeps a file that its heal removes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Doubt {
    /// It was probably deleted, or never synced.
    Unconfirmed,
    /// The primary has lost it.
    Lost,
}

impl Doubt {
    /// In the order in which the files give way to others.
    pub const ALL: [Doubt; 2] = [Doubt::Unconfirmed, Doubt::Lost];

    /// The directory below `.brickfs/aside`.
    pub fn name(self) -> &'static str {
        match self {
            Doubt::Unconfirmed => "unconfirmed",
            Doubt::Lost => "lost",
        }
    }
}

/// The replica's copy of such a file.
#[derive(Clone, Copy, Debug)]
pub struct LocalFile {
    /// Its creation, or a later change of its names or attributes. `None` if its record is unreadable.
    pub changed_at: Option<Position>,
    /// It is empty, and has not changed since its creation.
    pub is_blank: bool,
    /// It had a name when the heal began. A crash can leave a file without one on a single replica.
    pub had_name: bool,
}

impl Absence {
    /// Looks an object up in an index that has every deletion after `complete_since`.
    pub fn of(index: &ChangeIndex, gfid: Gfid, complete_since: Option<Position>) -> Absence {
        // A deletion has both keys. So have a truncation and the heal of a new file, but their writes follow.
        let discarded = index.last_change(&Key::Data { gfid, start: 0, end: TO_END });
        if discarded.is_none() {
            return complete_since.map_or(Absence::Unknown, Absence::NotDeletedSince);
        }
        let is_last =
            discarded == index.last_change(&Key::Object { gfid }) && discarded == index.last_data_change(gfid);
        if is_last { Absence::Deleted } else { Absence::Unknown }
    }

    /// The verdict of a replica with this acked mark. `None` if it may delete the file.
    pub fn judge(self, file: LocalFile, mark: Position, lost_power: bool) -> Option<Doubt> {
        let is_acked = file.changed_at.is_some_and(|position| position <= mark);
        match self {
            Absence::Deleted => None,
            Absence::NotDeletedSince(since) if since <= mark && is_acked && file.had_name => Some(Doubt::Lost),
            // A failover has voided its creation.
            Absence::NotDeletedSince(since) if since <= mark && !is_acked && file.is_blank && !lost_power => None,
            _ => Some(Doubt::Unconfirmed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncation_or_a_heal_that_data_has_followed_proves_no_deletion() {
        let (gfid, at) = (Gfid([1; 16]), |seq| Position { epoch: 1, seq });
        let data = |end| Key::Data { gfid, start: 0, end };
        for later in [data(5), data(TO_END), Key::Touch { gfid }] {
            let mut index = ChangeIndex::default();
            assert_eq!(Absence::of(&index, gfid, Some(at(0))), Absence::NotDeletedSince(at(0)));
            index.note(at(1), &[Key::Object { gfid }, data(TO_END)]);
            assert_eq!(Absence::of(&index, gfid, None), Absence::Deleted);
            index.note(at(2), &[later]);
            assert_eq!(Absence::of(&index, gfid, Some(at(0))), Absence::Unknown);
        }
    }
}
