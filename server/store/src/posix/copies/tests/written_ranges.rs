//! The cost of finding the written ranges of a file. This needs a real file system, because a simulated one has only lseek(2).

use super::units::{F, brick, file};
use crate::coded::CodedStore as _;
use crate::posix::ranges::SOUGHT_BYTES;
use std::os::unix::fs::FileExt as _;

#[test]
fn finding_the_written_ranges_of_all_segments_seeks_over_each_byte_at_most_once() {
    const SEGMENT_BYTES: u64 = 64 << 10;
    let (mut brick, size) = (brick(), 32 * SEGMENT_BYTES);
    file(&mut brick).write_all_at(&vec![1; size as usize], 0).unwrap();
    SOUGHT_BYTES.set(0);
    for start in (0..size).step_by(SEGMENT_BYTES as usize) {
        let segment = start..start + SEGMENT_BYTES;
        assert_eq!(brick.store.written_ranges(&F, segment.clone()), Ok(vec![segment]));
    }
    assert!(SOUGHT_BYTES.get() <= size, "it seeks over {} bytes in a file of {size}", SOUGHT_BYTES.get());
}
