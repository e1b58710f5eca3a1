//! When files were written last by effects of other members. Writes to different bytes of a file may come in any order, and the
//! last one's time is to stay, as on the primary: by it `read-check` knows files that nobody has edited.

use brickfs_common::attr::Timestamp;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::position::Position;
use lru::LruCache;
use std::num::NonZeroUsize;

/// Files that are remembered: more than are written at the same time.
const FILES_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("not zero");

/// See the file's head.
pub struct Written(LruCache<Gfid, (Position, Timestamp)>);

impl Default for Written {
    fn default() -> Written {
        Written(LruCache::new(FILES_MAX))
    }
}

impl Written {
    /// The mtime that a file is to have after a write that left it with `mtime` on the primary.
    pub fn mtime_after(&mut self, gfid: Gfid, position: Position, mtime: Timestamp) -> Timestamp {
        let latest = self.0.get_or_insert_mut(gfid, || (position, mtime));
        if position > latest.0 {
            *latest = (position, mtime);
        }
        latest.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test] // PROTOCOL 21
    fn the_last_write_gives_the_time_in_whatever_order_they_come() {
        let mut written = Written::default();
        let mut apply = |file: u8, seq, sec| {
            let mtime = Timestamp { sec, nsec: 0 };
            written.mtime_after(Gfid([file; 16]), Position { epoch: 1, seq }, mtime).sec
        };
        assert_eq!((apply(1, 5, 10), apply(1, 4, 9), apply(2, 4, 9)), (10, 10, 9));
        assert_eq!(apply(1, 7, 8), 8, "the primary's clock was set back, or another one leads");
    }
}
