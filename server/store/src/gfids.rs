//! Chooses the gfids of a brick's new objects.

use brickfs_common::ids::Gfid;

/// The objects that get the same first two bytes.
const BUCKET_OBJECTS: u32 = 512;

/// Consecutive gfids share their first two bytes, so that their handles share a directory. The inode number repeats these
/// bytes (`posix::inode_numbers`), and 90 bits are random.
#[derive(Default)]
pub struct GfidSource {
    bucket: [u8; 2],
    count: u32,
}

impl GfidSource {
    /// The next gfid, made from a random number.
    pub fn next(&mut self, random: u128) -> Gfid {
        let mut id = random.to_be_bytes();
        if self.count == 0 {
            self.bucket = [id[0], id[1]];
        }
        self.count = (self.count + 1) % BUCKET_OBJECTS;
        id[..2].copy_from_slice(&self.bucket);
        id[8..10].copy_from_slice(&self.bucket);
        brickfs_common::stripes::with_piece(Gfid(id), 0)
    }
}
