//! Changes that wait because what they touch is being healed. Before they had their turn nobody locks it for the next heal:
//! else a file that is copied piece by piece would never be free for who wants all of it.

use super::key::{Key, overlap};
use super::message::Request;
use std::collections::BTreeMap;

/// So many are remembered; others take their chance.
const WANTED_MAX: usize = 256;
/// Who does not ask again for so long has gone.
const WANTED_MS: u64 = 1_000;

/// See the file's head.
#[derive(Debug, Default)]
pub struct Wanted {
    /// What each of them touches, and when it asked last.
    by: BTreeMap<Request, (Vec<Key>, u64)>,
}

impl Wanted {
    /// A change cannot be decided now.
    pub fn insert(&mut self, request: Request, keys: &[Key], now_ms: u64) {
        if self.by.len() < WANTED_MAX || self.by.contains_key(&request) {
            self.by.insert(request, (keys.to_vec(), now_ms));
        }
    }

    /// It was decided.
    pub fn remove(&mut self, request: &Request) {
        if !self.by.is_empty() {
            self.by.remove(request);
        }
    }

    /// Time has passed.
    pub fn forget_gone(&mut self, now_ms: u64) {
        self.by.retain(|_, (_, asked_ms)| now_ms.saturating_sub(*asked_ms) < WANTED_MS);
    }

    /// Whether nobody waits.
    pub fn is_empty(&self) -> bool {
        self.by.is_empty()
    }

    /// Whether somebody waits for a key.
    pub fn has(&self, key: &Key) -> bool {
        self.by.values().any(|(keys, _)| overlap(keys, std::slice::from_ref(key)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::{ClientId, Gfid};

    #[test]
    fn what_is_wanted_is_free_when_it_was_had_or_nobody_asks_any_more() {
        let mut wanted = Wanted::default();
        let request = |number| Request { client: ClientId([1; 16]), number };
        let object = |byte| Key::Object { gfid: Gfid([byte; 16]) };
        wanted.insert(request(1), &[object(1)], 0);
        wanted.insert(request(2), &[object(2)], 500);
        let piece = Key::Data { gfid: Gfid([1; 16]), start: 0, end: 5 };
        assert!(wanted.has(&piece) && !wanted.has(&object(3)));
        wanted.remove(&request(1));
        wanted.forget_gone(500 + WANTED_MS - 1);
        assert!(!wanted.has(&piece) && wanted.has(&object(2)));
        wanted.forget_gone(500 + WANTED_MS);
        assert!(!wanted.has(&object(2)));
    }
}
