//! Counts what a replica that is away has missed, from the primary's change index.
//!
//! The rows of the index overlap, and stay after their data is deleted. The count takes each byte once, and leaves out what a
//! later truncation or deletion has removed.

use crate::change_index::BLOCK_BYTES;
use crate::noted::{END_BLOCK, Noted};
use crate::progress::{FILES_SAMPLED, Left, TAILS_MAX, Written};
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::position::Position;

/// Most truncations of one file that are remembered. Leaving some out only makes the count too high.
const CUTS_MAX: usize = 4;

/// The rows of one file, in blocks.
struct File {
    gfid: Gfid,
    /// Where it was truncated and when. The first is the lowest.
    cuts: Vec<(u64, Position)>,
    blocks: u64,
    /// The lowest and the highest block of the ranges that were counted.
    span: Option<(u64, u64)>,
}

impl File {
    /// Ranges arrive with the highest end first, so a range can overlap only the lowest counted ones.
    fn add(&mut self, first: u64, end: u64, position: Position) {
        if end == END_BLOCK {
            self.cuts.extend((self.cuts.len() < CUTS_MAX).then_some((first, position)));
        } else if !self.cuts.iter().any(|(cut, at)| *cut <= first && *at > position) {
            let (lowest, highest) = self.span.unwrap_or((end, end));
            self.blocks += end.min(lowest).saturating_sub(first);
            self.span = Some((lowest.min(first), highest));
        }
    }

    fn count_in(self, left: &mut Left, merged_at: Position) {
        let bytes = self.blocks.saturating_mul(BLOCK_BYTES);
        if let Some((_, highest)) = self.span {
            let written = Written { gfid: self.gfid, bytes, end: highest.saturating_mul(BLOCK_BYTES) };
            (left.bytes, left.written_count) = (left.bytes.saturating_add(bytes), left.written_count + 1);
            left.written.extend((left.written.len() < FILES_SAMPLED).then_some(written));
        }
        // Whatever was written after a truncation has rows of its own, unless they were merged into the truncation's.
        let may_hold_data =
            |(cut, at): &&(u64, Position)| *at <= merged_at || self.span.is_none_or(|(_, end)| end <= *cut);
        if let Some((cut, _)) = self.cuts.first().filter(may_hold_data) {
            left.tails_count += 1;
            left.tails.extend((left.tails.len() < TAILS_MAX).then_some((self.gfid, cut * BLOCK_BYTES)));
        }
    }
}

/// Counts rows of the index, which must come in descending order. Those up to `merged_at` may have absorbed others.
pub(crate) fn count<'a>(rows: impl Iterator<Item = (&'a Noted, &'a Position)>, merged_at: Position) -> Left {
    let (mut left, mut file) = (Left::default(), None::<File>);
    for (noted, position) in rows {
        match *noted {
            Noted::Entry(..) => left.names += 1,
            Noted::Object(_) => left.objects += 1,
            Noted::Range { gfid, end, count } => {
                left.ranges += 1;
                if let Some(done) = file.take_if(|file| file.gfid != gfid) {
                    done.count_in(&mut left, merged_at);
                }
                let new = || File { gfid, cuts: Vec::new(), blocks: 0, span: None };
                file.get_or_insert_with(new).add(end - count, end, *position);
            }
        }
    }
    file.into_iter().for_each(|file| file.count_in(&mut left, merged_at));
    left
}

#[cfg(test)]
mod tests {
    use super::super::estimate::{FileSize, compute_remaining};
    use crate::change_index::{ChangeIndex, Limits};
    use crate::key::{Key, TO_END};
    use brickfs_common::ids::Gfid;
    use brickfs_common::replicate::position::Position;

    const MIB: u64 = 1 << 20;

    /// The backlog after the same changes of each of so many files, which then have this size without holes.
    fn backlog(files: u16, changes: &[(u64, u64)], size: u64) -> u64 {
        let (mut index, mut position) = (ChangeIndex::default(), Position::default());
        for number in 0..files {
            let gfid = Gfid(u128::from(number).to_be_bytes());
            for &(start, end) in changes {
                position.seq += 1;
                index.note(position, &[Key::Data { gfid, start, end }]);
            }
        }
        compute_remaining(&index.missed_since(Position::default()), |_| FileSize { size, allocated: size }).bytes
    }

    #[test]
    fn small_files_count_with_their_sizes() {
        assert_eq!(backlog(10_000, &[(0, 100)], 100), 1_000_000);
        assert_eq!(backlog(10_000, &[(0, TO_END), (0, 100)], 100), 1_000_000);
    }

    #[test]
    fn data_that_was_written_twice_counts_once() {
        assert_eq!(backlog(1, &[(0, 2 * MIB), (MIB, 3 * MIB), (MIB, MIB + 1), (5 * MIB, 6 * MIB)], 9 * MIB), 4 * MIB);
        assert_eq!(backlog(1, &[(0, 9 * MIB), (0, TO_END), (0, MIB)], MIB), MIB);
    }

    #[test]
    fn a_punched_hole_counts_nothing() {
        let (mut index, gfid) = (ChangeIndex::default(), Gfid([1; 16]));
        index.note(Position { seq: 1, ..Position::default() }, &[Key::Data { gfid, start: 0, end: 500 * MIB }]);
        let size = FileSize { size: 500 * MIB, allocated: MIB };
        assert_eq!(compute_remaining(&index.missed_since(Position::default()), |_| size).bytes, MIB);
    }

    #[test]
    fn writes_that_were_merged_into_a_truncation_count() {
        let (mut index, gfid) = (ChangeIndex::default().with_limits(Limits::SMALL), Gfid([1; 16]));
        let writes = (0..200).map(|n| (n * MIB, (n + 1) * MIB));
        for ((start, end), seq) in [(0, TO_END)].into_iter().chain(writes).zip(1..) {
            index.note(Position { seq, ..Position::default() }, &[Key::Data { gfid, start, end }]);
        }
        let size = FileSize { size: 200 * MIB, allocated: 200 * MIB };
        let bytes = compute_remaining(&index.missed_since(Position::default()), |_| size).bytes;
        assert!((200..=270).contains(&(bytes / MIB)), "{bytes}");
    }

    #[test]
    fn deleted_files_and_holes_count_nothing() {
        assert_eq!(backlog(10_000, &[(0, MIB), (0, TO_END)], 0), 0);
        assert_eq!(backlog(1, &[(0, TO_END), (500 * MIB, 501 * MIB)], 1_000 * MIB), MIB);
    }
}
