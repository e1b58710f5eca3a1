//! `read-check`: what each replica has of a file, as far as a read depends on it. `vote` decides which are right.
//!
//! Modification times are no proof: a heal beside writes may leave another one. Where they alone differ the data decide.

use super::verdict::{Aspect, NONE};
use super::vote::{Ballot, winners};
use crate::position::Position;
use brickfs_common::attr::Timestamp;
use brickfs_common::ids::BrickId;
use serde::{Deserialize, Serialize};

/// What a member has of a file, at one place of the order of effects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Seen {
    /// No such file.
    Nothing,
    /// Something that cannot be read.
    Damaged,
    /// The file.
    File(FileSeen),
}

/// A file, and a part of its data.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileSeen {
    /// The last effect that changed its attributes or names.
    pub effect: Position,
    /// Its size in bytes.
    pub size: u64,
    /// When it was written last.
    pub mtime: Timestamp,
    /// Digest of the bytes that were asked for (128 bits, PROTOCOL 39).
    pub data: u128,
}

impl Seen {
    /// The file, if it can be read.
    pub fn file(&self) -> Option<&FileSeen> {
        match self {
            Seen::File(file) => Some(file),
            Seen::Nothing | Seen::Damaged => None,
        }
    }
}

impl FileSeen {
    /// What a program reads of it.
    fn contents(&self) -> (u64, u128) {
        (self.size, self.data)
    }

    /// What is not in its data.
    fn outside(&self) -> (Position, u64) {
        (self.effect, self.size)
    }
}

/// A member with what it has.
pub type Told = (BrickId, Seen);

/// Who is right.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// All have the same.
    Equal {
        /// Their modification times too.
        has_same_mtime: bool,
    },
    /// These; the others are to be healed.
    Right(Vec<BrickId>),
    /// Nobody can say.
    Undecided,
}

/// Judges what the members in sync have of a file.
pub fn judge(told: &[Told]) -> Verdict {
    let count_missing = told.iter().filter(|(_, seen)| *seen == Seen::Nothing).count();
    if told.len() < 2 || count_missing == told.len() {
        return Verdict::Equal { has_same_mtime: true };
    }
    let files = told.iter().filter_map(|(brick, seen)| Some((*brick, *seen.file()?)));
    let files: Vec<(BrickId, FileSeen)> = files.collect();
    let all_have = |is_same: fn(&FileSeen, &FileSeen) -> bool| {
        files.len() == told.len() && files.windows(2).all(|pair| is_same(&pair[0].1, &pair[1].1))
    };
    if all_have(|one, other| (one.effect, one.contents()) == (other.effect, other.contents())) {
        return Verdict::Equal { has_same_mtime: all_have(|one, other| one.mtime == other.mtime) };
    }
    let right = winners(told.iter().map(|(brick, seen)| match seen {
        Seen::Damaged => (*brick, Ballot::Unreadable),
        Seen::Nothing => (*brick, Ballot::Absent),
        Seen::File(file) => (*brick, Ballot::Has(file.effect, file.contents())),
    }));
    if right.is_empty() { Verdict::Undecided } else { Verdict::Right(right) }
}

/// Whether all have the file, and differ in nothing but its data and times.
pub fn differ_inside(told: &[Told]) -> bool {
    let outside = |(_, seen): &Told| seen.file().map(FileSeen::outside);
    told.iter().all(|one| outside(one).is_some() && outside(one) == outside(&told[0]))
}

/// What they have in words, for who has to decide.
pub fn describe(told: &[Told]) -> Aspect {
    let words = |seen: &Seen| match seen {
        Seen::Nothing => NONE.to_owned(),
        Seen::Damaged => "something that cannot be read".to_owned(),
        Seen::File(FileSeen { effect, size, mtime, data }) => {
            format!("{size} bytes, data {data:032x}, written at {}.{:09}, effect {effect}", mtime.sec, mtime.nsec)
        }
    };
    let values = told.iter().map(|(brick, seen)| (*brick, words(seen)));
    Aspect { what: "contents".to_owned(), values: values.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: BrickId = BrickId([1; 16]);
    const B: BrickId = BrickId([2; 16]);
    const C: BrickId = BrickId([3; 16]);
    const D: BrickId = BrickId([4; 16]);

    fn seen(seq: u64, data: u128) -> FileSeen {
        FileSeen { effect: Position { epoch: 1, seq }, size: 5, mtime: Timestamp { sec: 1, nsec: 0 }, data }
    }

    fn file(seq: u64, data: u128) -> Seen {
        Seen::File(seen(seq, data))
    }

    #[test]
    fn the_newest_effect_counts_and_among_equal_ones_more_than_half() {
        assert_eq!(judge(&[(A, file(7, 1)), (B, file(6, 2))]), Verdict::Right(vec![A]));
        assert_eq!(judge(&[(A, file(7, 1)), (B, file(6, 1))]), Verdict::Right(vec![A]));
        assert_eq!(judge(&[(A, file(7, 1)), (B, file(7, 2)), (C, file(7, 2))]), Verdict::Right(vec![B, C]));
        assert_eq!(judge(&[(A, file(7, 1)), (B, file(7, 1)), (C, file(6, 2))]), Verdict::Right(vec![A, B]));
        assert_eq!(judge(&[(A, file(7, 1)), (B, file(7, 2)), (C, file(6, 2))]), Verdict::Undecided);
        assert_eq!(judge(&[(A, file(7, 1)), (B, file(7, 2))]), Verdict::Undecided);
    }

    #[test] // R7
    fn a_high_number_outvotes_nobody() {
        assert_eq!(judge(&[(A, file(6, 1)), (B, file(6, 1)), (C, file(7, 2))]), Verdict::Undecided);
        let two = [(A, file(6, 1)), (B, file(6, 1)), (C, file(7, 2)), (D, file(7, 2))];
        assert_eq!(judge(&two), Verdict::Right(vec![C, D]));
    }

    #[test]
    fn a_missing_file_is_restored_unless_most_replicas_lack_it_and_a_damaged_one_has_no_vote() {
        assert_eq!(judge(&[(A, Seen::Nothing), (B, file(7, 2))]), Verdict::Right(vec![B]));
        assert_eq!(judge(&[(A, Seen::Nothing), (B, file(7, 2)), (C, file(7, 2))]), Verdict::Right(vec![B, C]));
        assert_eq!(judge(&[(A, Seen::Nothing), (B, Seen::Nothing), (C, file(7, 2))]), Verdict::Undecided);
        assert_eq!(judge(&[(A, Seen::Damaged), (B, file(7, 2))]), Verdict::Right(vec![B]));
        assert_eq!(judge(&[(A, Seen::Damaged), (B, Seen::Damaged)]), Verdict::Undecided);
    }

    #[test]
    fn what_is_written_at_another_time_is_no_difference_by_itself() {
        let later = Seen::File(FileSeen { mtime: Timestamp { sec: 2, nsec: 0 }, ..seen(7, 1) });
        assert_eq!(judge(&[(A, file(7, 1)), (B, later)]), Verdict::Equal { has_same_mtime: false });
        let longer = Seen::File(FileSeen { size: 6, ..seen(7, 1) });
        assert_eq!(judge(&[(A, file(7, 1)), (B, longer)]), Verdict::Undecided);
        let (one, none) = (file(7, 1), Seen::Nothing);
        for alike in [vec![], vec![(A, Seen::Damaged)], vec![(A, none), (B, none)], vec![(A, one), (B, one)]] {
            assert_eq!(judge(&alike), Verdict::Equal { has_same_mtime: true });
        }
        assert!(differ_inside(&[(A, one), (B, file(7, 2))]) && !differ_inside(&[(A, one), (B, longer)]));
        assert!(!differ_inside(&[(A, one), (B, none)]) && !differ_inside(&[(A, none), (B, none)]));
    }

    #[test]
    fn who_decides_sees_what_each_member_has() {
        let Aspect { what, values } = describe(&[(A, file(7, 1)), (B, Seen::Nothing)]);
        assert_eq!((what.as_str(), values[1].clone()), ("contents", (B, NONE.to_owned())));
        assert!(values[0].1.starts_with("5 bytes, data 00") && values[0].1.ends_with("effect 1.7"), "{values:?}");
    }
}
