//! A heal that is under way: what of it is locked, and how much of what was read counts.
//!
//! ```text
//!   dirty        ├──────────────────────────────────────────▶ to the end of the file
//!   locked       ├─────┤                                       calls that change it wait
//!   read         ├───────────┤                                 as much as a message takes, or all that there is
//!   written          ·          ├──┤                           meanwhile: dropped by the member, so still dirty
//!   healed       ├───────────┤                                 up to the first byte that was written
//! ```
//!
//! So programs go on in a large file while it is copied, and nobody waits for longer than a piece takes.

use super::catch_up::{HealStep, PIECE_BYTES};
use super::key::{Key, overlap};
use super::stream::Resend;
use brickfs_common::ids::Gfid;
use std::collections::BTreeSet;

/// A heal that is under way.
#[derive(Clone, Debug)]
pub struct Healing {
    /// What.
    pub step: HealStep,
    /// Its keys; of data the first piece.
    held: Vec<Key>,
    /// Of data: from here on what was read may be an earlier state.
    sure_to: u64,
    /// When it was sent.
    pub resend: Resend,
    /// The driver has been asked to read it, and has not sent it yet.
    pub is_reading: bool,
    /// Whether digests were sent in place of the data. A resend does the same, because the replica acts once on a position.
    pub is_offer: Option<bool>,
    /// The primary has listed the directory for this heal, which a resend need not repeat.
    pub has_listed: bool,
    /// The directories in which the states that were sent place the healed directory or name. Each resend reads the state again.
    parents: BTreeSet<Gfid>,
}

impl Healing {
    /// A heal that begins: its keys are locked.
    pub fn new(step: HealStep) -> Healing {
        let held = step.keys().iter().map(first_piece).collect();
        Healing {
            step,
            held,
            sure_to: u64::MAX,
            resend: Resend::default(),
            is_reading: false,
            is_offer: None,
            has_listed: false,
            parents: BTreeSet::new(),
        }
    }

    /// The keys that it locks.
    pub fn held(&self) -> &[Key] {
        &self.held
    }

    /// Its state has been read and is sent. The first read of data decides how far the step reaches.
    pub fn note_sent(&mut self, read: Option<&Key>, now_ms: u64) {
        if let Some(range @ Key::Data { .. }) = read.filter(|_| self.resend.first_ms().is_none()) {
            (self.step, self.held) = (HealStep::Copy(range.clone()), vec![first_piece(range)]);
        }
        self.is_reading = false;
        self.resend.note_sent(now_ms);
    }

    /// Also locks the directory whose name this heal brings. An effect that removes or moves a directory does not have
    /// the old name among its keys. Without the lock it could overtake the heal, which would then give the name back.
    pub fn lock_directory(&mut self, gfid: Gfid) {
        let key = Key::Object { gfid };
        if !self.held.contains(&key) {
            self.held.push(key);
        }
    }

    /// The state that is being sent places a directory, a name or a claim in `parent`.
    pub fn note_parent(&mut self, parent: Gfid) {
        self.parents.insert(parent);
    }

    /// Whether an effect with these keys removes such a parent. The replica must not apply it, because the heal could
    /// arrive later and would create the parent, or a claim in it, again. The parent is locked from now on, so its own heal comes last.
    ///
    /// Locking it from the start would stall all changes in a directory while its many subdirectories are healed.
    pub fn lock_removed_parent(&mut self, keys: &[Key]) -> bool {
        let removed = keys.iter().filter_map(|key| match key {
            Key::Data { gfid, .. } if self.parents.contains(gfid) => Some(*gfid),
            _ => None,
        });
        let removed = Vec::from_iter(removed);
        removed.iter().for_each(|parent| self.lock_directory(*parent));
        !removed.is_empty()
    }

    /// Whether it locks one of these keys.
    pub fn locks(&self, keys: &[Key]) -> bool {
        overlap(&self.held, keys)
    }

    /// Whether it locks a key that is one of those.
    pub fn holds(&self, is_one: impl Fn(&Key) -> bool) -> bool {
        self.held.iter().any(is_one)
    }

    /// What it brings is read now. The member has not answered effects with these keys, which it applies; what it drops is
    /// in what is read. A second reading takes nothing back: it may be the first one that is taken over.
    pub fn begin_to_read<'a>(&mut self, applied: impl Iterator<Item = &'a [Key]>) {
        if self.resend.first_ms().is_none() {
            self.sure_to = u64::MAX;
        }
        applied.for_each(|keys| self.disturb(keys));
    }

    /// An effect with these keys is decided: what was read of them is an earlier state.
    pub fn disturb(&mut self, keys: &[Key]) {
        let HealStep::Copy(Key::Data { gfid, end, .. }) = &self.step else { return };
        for key in keys {
            match key {
                Key::Data { gfid: of, start, end: until } if of == gfid && start < end && *until > self.held_to() => {
                    self.sure_to = self.sure_to.min(*start);
                }
                // It may have been cut.
                Key::Object { gfid: of } if of == gfid => self.sure_to = 0,
                _ => (),
            }
        }
    }

    fn held_to(&self) -> u64 {
        match self.held.first() {
            Some(Key::Data { end, .. }) => *end,
            _ => u64::MAX,
        }
    }

    /// What of the keys that a member has taken over is as it is here. All that was locked is.
    pub fn healed(&self, keys: &[Key]) -> Vec<Key> {
        let counts = |key: &Key| match key {
            Key::Data { gfid, start, end } => {
                let sure_to = self.sure_to.max(self.held_to());
                Key::Data { gfid: *gfid, start: *start, end: (*end).min(sure_to) }
            }
            key => key.clone(),
        };
        keys.iter().map(counts).collect()
    }
}

/// Of a range the first piece.
pub fn first_piece(key: &Key) -> Key {
    match key {
        Key::Data { gfid, start, end } => {
            Key::Data { gfid: *gfid, start: *start, end: (*end).min(start.saturating_add(PIECE_BYTES)) }
        }
        key => key.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::TO_END;

    const F: Gfid = Gfid([1; 16]);

    fn data(start: u64, end: u64) -> Key {
        Key::Data { gfid: F, start, end }
    }

    #[test] // PROTOCOL 17
    fn of_a_file_that_is_copied_one_piece_is_locked() {
        let healing = Healing::new(HealStep::Copy(data(0, TO_END)));
        assert!(healing.locks(&[data(PIECE_BYTES - 1, PIECE_BYTES)]) && healing.locks(&[Key::Object { gfid: F }]));
        assert!(!healing.locks(&[data(PIECE_BYTES, TO_END), Key::Touch { gfid: F }]));
        assert_eq!(healing.healed(&[data(0, TO_END)]), [data(0, TO_END)]);
    }

    #[test] // PROTOCOL 17
    fn a_directory_cannot_be_removed_while_its_name_is_healed() {
        let name = Key::Entry { parent: Gfid::ROOT, name: b"d".to_vec() };
        let removal = [Key::Object { gfid: F }, data(0, TO_END)];
        let mut healing = Healing::new(HealStep::Copy(name.clone()));
        assert!(!healing.locks(&removal));
        healing.lock_directory(F);
        assert!(healing.locks(&removal));
        assert_eq!(healing.step.keys(), [name], "the directory itself is not healed");
    }

    #[test] // PROTOCOL 17
    fn what_is_written_behind_the_lock_stays_dirty() {
        let mut healing = Healing::new(HealStep::Copy(data(0, TO_END)));
        healing.disturb(&[data(9 * PIECE_BYTES, 10 * PIECE_BYTES), Key::Touch { gfid: F }]);
        assert_eq!(healing.healed(&[data(0, TO_END)]), [data(0, 9 * PIECE_BYTES)]);
        assert_eq!(healing.healed(&[data(0, 3 * PIECE_BYTES)]), [data(0, 3 * PIECE_BYTES)]);
        // One that reaches back into what is locked was sent before it was.
        healing.disturb(&[data(5, 2 * PIECE_BYTES)]);
        assert_eq!(healing.healed(&[data(0, TO_END)]), [data(0, PIECE_BYTES)]);
    }
}
