//! Chooses the right content of a piece from what the replicas have. It does no I/O.

use super::refilled::Offered;
use brickfs_common::ids::BrickId;
use brickfs_common::replicate::position::Position;
use brickfs_replication::heal::vote::{Ballot, winners};
use brickfs_store::checksums::{PIECE_BYTES, Sum, sum_of};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Adjacent pieces with their good data, which is shorter at the end of the file.
pub(super) type Run = (Range<u64>, Vec<u8>);

/// What a replica has of one piece. The last four occur from cluster version 9 on.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Piece {
    /// Without `is_verified` it has no checksum yet.
    Good { data: Bytes, is_verified: bool },
    /// With the checksum that it should have.
    Damaged(Option<Sum>),
    /// The file cannot be opened.
    Missing,
    /// See `Verdict::Unconfirmed`.
    Unconfirmed(Bytes),
    /// See `Verdict::Provisional`.
    Provisional(Bytes),
    /// It is marked, and a crash has left its checksum in doubt.
    Doubted(Option<Sum>),
    /// The same for an intact copy of an unconfirmed piece. It cannot confirm that, but can take its place.
    Copied(Bytes, Option<Sum>),
}

impl Piece {
    pub fn needs_repair(&self) -> bool {
        !matches!(self, Piece::Good { .. } | Piece::Missing)
    }

    /// Its content, unless that is marked as damaged.
    pub fn data(&self) -> Option<&Bytes> {
        match self {
            Piece::Good { data, .. } | Piece::Unconfirmed(data) | Piece::Provisional(data) => Some(data),
            Piece::Damaged(_) | Piece::Missing | Piece::Doubted(_) | Piece::Copied(..) => None,
        }
    }

    /// Its content, if nothing speaks for or against that.
    fn unproven(&self) -> Option<&Bytes> {
        match self {
            Piece::Unconfirmed(data) | Piece::Good { data, is_verified: false } => Some(data),
            _ => None,
        }
    }
}

/// The result for a chunk.
#[derive(Default)]
pub(super) struct Choice {
    pub runs: Vec<Run>,
    /// The offsets of the pieces among them that nothing confirms.
    pub unverified: Vec<u64>,
    /// A piece is left that would be accepted if no replica were absent.
    pub awaits_absent: bool,
}

/// Decides the pieces that some replica cannot serve. `start` is the offset of the first, and the primary's copy comes first.
pub(super) fn choose(start: u64, copies: &[(BrickId, Vec<Piece>)], has_asked_all: bool, offered: &Offered) -> Choice {
    let mut choice = Choice::default();
    for index in 0..copies.iter().map(|(_, copy)| copy.len()).min().unwrap_or(0) {
        let pieces: Vec<(BrickId, &Piece)> = copies.iter().map(|(brick, copy)| (*brick, &copy[index])).collect();
        if !pieces.iter().any(|(_, piece)| piece.needs_repair()) {
            continue;
        }
        let offset = start + index as u64 * PIECE_BYTES;
        match (verified(&pieces).or_else(|| confirmed(&pieces)), last_resort(&pieces)) {
            (Some(data), _) => add(&mut choice.runs, offset, data),
            (None, Some(_)) if offered.pieces.contains_key(&offset) => {
                add(&mut choice.runs, offset, &offered.pieces[&offset]);
            }
            (None, Some(data)) if has_asked_all && !offered.is_incomplete => {
                choice.unverified.push(offset);
                add(&mut choice.runs, offset, data);
            }
            (None, unverified) => choice.awaits_absent |= unverified.is_some(),
        }
    }
    choice
}

fn add(runs: &mut Vec<Run>, offset: u64, data: &[u8]) {
    match runs.last_mut().filter(|(range, _)| range.end == offset) {
        Some((range, run)) => {
            if !data.is_empty() {
                // A write beyond the chunk may have extended the file on only some replicas so far.
                run.resize((offset - range.start) as usize, 0);
                run.extend_from_slice(data);
            }
            range.end += PIECE_BYTES;
        }
        None => runs.push((offset..offset + PIECE_BYTES, data.to_vec())),
    }
}

fn trimmed(data: &[u8]) -> &[u8] {
    &data[..data.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
}

/// The version that matches the checksum of a damaged copy, or else the one that most verified copies have. Other served
/// copies count only if no replica has a checksum.
fn verified<'a>(pieces: &[(BrickId, &'a Piece)]) -> Option<&'a Bytes> {
    let is_expected = |data: &Bytes| pieces.iter().any(|(_, piece)| **piece == Piece::Damaged(Some(sum_of(data))));
    if let Some(data) = pieces.iter().filter_map(|(_, piece)| piece.data()).find(|data| is_expected(data)) {
        return Some(data);
    }
    let has_checksum =
        pieces.iter().any(|(_, it)| matches!(it, Piece::Good { is_verified: true, .. } | Piece::Damaged(Some(_))));
    let mut sources = pieces.iter().filter_map(|(brick, piece)| match *piece {
        Piece::Good { data, is_verified } if *is_verified || !has_checksum || data.is_empty() => Some((*brick, data)),
        _ => None,
    });
    let right = winners(sources.clone().map(|(brick, data)| (brick, Ballot::Has(Position::default(), trimmed(data)))));
    sources.find(|(brick, _)| right.contains(brick)).map(|(_, data)| data)
}

/// A version of a piece in doubt that a checksum or a second disk confirms. Every primary chooses the same.
fn confirmed<'a>(pieces: &[(BrickId, &'a Piece)]) -> Option<&'a Bytes> {
    let all = || pieces.iter().map(|(_, piece)| *piece);
    if all().any(|it| matches!(it, Piece::Good { is_verified: true, .. } | Piece::Damaged(Some(_)))) {
        return None;
    }
    let provisional = all().filter_map(|it| if let Piece::Provisional(data) = it { Some(data) } else { None });
    let unproven = || all().filter_map(Piece::unproven);
    let has_witness = |data: &&Bytes| {
        unproven().filter(|other| trimmed(other) == trimmed(data)).count() > 1
            || all()
                .any(|other| matches!(other, Piece::Doubted(sum) | Piece::Copied(_, sum) if *sum == Some(sum_of(data))))
    };
    provisional.max().or_else(|| unproven().filter(has_witness).max())
}

/// An unconfirmed version, unless a replica that has no doubts knows better.
fn last_resort<'a>(pieces: &[(BrickId, &'a Piece)]) -> Option<&'a Bytes> {
    let are_in_doubt =
        pieces.iter().all(|(_, piece)| matches!(piece, Piece::Unconfirmed(_) | Piece::Doubted(_) | Piece::Copied(..)));
    let copied = pieces.iter().find_map(|(_, it)| if let Piece::Copied(data, _) = *it { Some(data) } else { None });
    pieces.iter().find_map(|(_, piece)| piece.unproven()).or(copied).filter(|_| are_in_doubt)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One character for each replica's piece: a capital is verified, `!` is damaged, `=` too but should be `A`, and `-` is
    /// missing. A digit is unconfirmed, `+` is provisional, `?` is marked in doubt, and `~` is a copy of `1`.
    fn choice(pieces: &str, has_asked_all: bool) -> Choice {
        let piece = |letter: u8| match letter {
            b'!' => Piece::Damaged(None),
            b'=' => Piece::Damaged(Some(sum_of(b"A"))),
            b'-' => Piece::Missing,
            b'?' => Piece::Doubted(None),
            b'~' => Piece::Copied(vec![b'1'].into(), None),
            b'+' => Piece::Provisional(vec![letter].into()),
            b'0'..=b'9' => Piece::Unconfirmed(vec![letter].into()),
            _ => Piece::Good { data: vec![letter].into(), is_verified: letter.is_ascii_uppercase() },
        };
        let copies: Vec<_> =
            pieces.bytes().zip(0..).map(|(it, index)| (BrickId([index; 16]), vec![piece(it)])).collect();
        choose(0, &copies, has_asked_all, &Offered::default())
    }

    fn chosen(pieces: &str) -> Option<u8> {
        choice(pieces, false).runs.pop().map(|(_, data)| data[0])
    }

    #[test]
    fn one_good_copy_suffices_unless_an_equally_good_one_contradicts_it() {
        assert_eq!(["!A", "A!!", "!bbA", "!-A", "!BAA"].map(chosen), [Some(b'A'); 5]);
        assert_eq!(chosen("!a"), Some(b'a'));
        assert_eq!(["!!", "!-", "!AB", "AA"].map(chosen), [None; 4]);
    }

    #[test]
    fn the_checksum_of_the_damaged_copy_breaks_ties_and_rejects_unverified_sources() {
        assert_eq!(["=BA", "=b", "=B"].map(chosen), [Some(b'A'), None, Some(b'B')]);
    }

    #[test]
    fn an_unconfirmed_piece_loses_against_a_checksum_and_wins_with_a_second_disk() {
        assert_eq!(["11A", "+A", "11+", "211"].map(chosen), b"AA+1".map(Some));
        assert_eq!(["1", "12", "1?", "11="].map(chosen), [None; 4]);
    }

    #[test]
    fn a_piece_is_accepted_unverified_only_if_nobody_can_know_better() {
        for pieces in ["1", "12", "?1", "1~", "~~", "?~"] {
            assert_eq!((choice(pieces, true).unverified, choice(pieces, false).awaits_absent), (vec![0], true));
        }
        assert!(["1=", "1!", "1-", "??", "~!"].iter().all(|pieces| choice(pieces, true).runs.is_empty()));
    }
}
