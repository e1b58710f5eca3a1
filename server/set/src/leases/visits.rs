//! The directories whose names a mount has used in its session, and so may have cached. Another mount cannot have those
//! to itself. It is a Bloom filter: a false hit only makes the other mount's removals wait for the servers.

use brickfs_common::ids::Gfid;

/// 16 KiB, which gives 2% of false hits after 10,000 directories.
const WORDS: usize = 2048;

/// See the module. It takes no memory until the first visit.
#[derive(Default)]
pub struct Visits(Vec<u64>);

/// Two words, each with one bit. The lower 48 bits of an inode number are random.
fn bits_of(directory: Gfid) -> [(usize, u64); 2] {
    [directory.ino(), directory.ino() >> 24].map(|hash| ((hash / 64) as usize % WORDS, 1 << (hash % 64)))
}

impl Visits {
    pub fn add(&mut self, directory: Gfid) {
        self.0.resize(WORDS, 0);
        bits_of(directory).into_iter().for_each(|(word, bit)| self.0[word] |= bit);
    }

    pub fn may_have(&self, directory: Gfid) -> bool {
        bits_of(directory).into_iter().all(|(word, bit)| self.0.get(word).is_some_and(|bits| bits & bit != 0))
    }
}
