//! The fencing tokens of the files of a striped volume, at their homes (`stripes::fencing`). No I/O.
//!
//! A token is a random number that lasts until a client may have lost a lock on the file. Tokens are only compared for
//! equality, so none is stored on disk, and forgetting one is always safe.

use crate::stripes::Term;
use brickfs_common::ids::Gfid;
use lru::LruCache;

/// Most tokens of a shard: about 110 bytes each.
const TOKENS_MAX: usize = 32_768;

/// The token of one file.
#[derive(Clone, Copy)]
pub struct Token {
    /// What changes under a lock carry.
    pub value: u64,
    /// No part accepts an earlier token.
    pub is_enforced: bool,
    term: Term,
}

/// The tokens of the files that were used last.
pub struct Tokens(LruCache<Gfid, Token>);

impl Default for Tokens {
    fn default() -> Tokens {
        Tokens(LruCache::unbounded())
    }
}

impl Tokens {
    /// The token of a file. In a new term it is a new one, because another primary may have granted locks in between.
    pub fn current(&mut self, file: Gfid, term: Term, random: impl FnOnce() -> u64) -> Token {
        if let Some(token) = self.0.get(&file).filter(|token| token.term == term) {
            return *token;
        }
        if self.0.len() >= TOKENS_MAX {
            self.0.pop_lru();
        }
        let token = Token { value: random(), is_enforced: false, term };
        self.0.put(file, token);
        token
    }

    /// Ends the token of a file.
    pub fn retire(&mut self, file: &Gfid) {
        self.0.pop(file);
    }

    /// All parts have forgotten the tokens before this one.
    pub fn note_enforced(&mut self, file: &Gfid, token: Token) {
        if let Some(current) = self.0.get_mut(file).filter(|current| current.value == token.value) {
            current.is_enforced = true;
        }
    }
}
