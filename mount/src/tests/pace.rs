//! A writer that is faster than its link, and programs that look at its file.

use super::*;
use brickfs_client::write_behind::WINDOW_BYTES;

const BLOCK: usize = 128 << 10;
/// The writes in a whole buffer, with the one that waits for room.
const FULL: usize = WINDOW_BYTES / BLOCK + 1;
/// The time of a block at 2 MB/s, and at 260 MB/s.
const SLOW: Duration = Duration::from_millis(64);
const FAST: Duration = Duration::from_micros(500);

struct Transfer {
    rig: Rig,
    file: (u64, u64),
    block_time: Duration,
    last_write: Option<Answered<u32>>,
    /// In blocks.
    written: usize,
    stored: usize,
}

impl Transfer {
    /// A copy of which so many blocks have arrived.
    fn after(blocks: usize, block_time: Duration) -> Transfer {
        let rig = Rig::with(Consistency::Coherent);
        let file = rig.open_file(7);
        let mut transfer = Transfer { rig, file, block_time, last_write: None, written: 0, stored: 0 };
        transfer.write_until_blocked();
        transfer.run(blocks);
        transfer
    }

    fn queued(&self) -> usize {
        self.written - self.stored
    }

    fn write_until_blocked(&mut self) {
        while self.last_write.as_ref().is_none_or(|write| write.is_there()) {
            let offset = (self.written * BLOCK) as u64;
            self.last_write = Some(self.rig.write(self.file.0, self.file.1, offset, &[1; BLOCK]));
            self.written += 1;
        }
    }

    fn pass(&self, time: Duration) {
        *lock(&self.rig.machine.now) += time;
        self.rig.fs.tick(self.rig.now());
    }

    /// The brick answers the oldest request.
    fn serve(&mut self) {
        let is_write = matches!(lock(&self.rig.brick.calls).front(), Some((Fop::Write { .. }, _)));
        if is_write {
            self.pass(self.block_time);
            self.stored += 1;
            self.rig.answer(FopReply { result: Ok(Answer::Written { count: BLOCK as u32, offset: 0 }), ..done() });
        } else {
            self.rig.answer(with(attr(7, Kind::File, (self.stored * BLOCK) as u64)));
        }
    }

    fn run(&mut self, requests: usize) {
        for _ in 0..requests {
            self.serve();
            self.write_until_blocked();
        }
    }

    /// The number of blocks that a request for the file's attributes waits for.
    fn delay_of(&mut self, ask: impl FnOnce(&Rig, u64) -> Answered<Told>) -> usize {
        let (written, stored, told) = (self.written, self.stored, ask(&self.rig, self.file.0));
        while !told.is_there() {
            self.run(1);
        }
        assert!(told.take().unwrap().attr.size >= (written * BLOCK) as u64, "it misses a write");
        self.stored - stored
    }
}

#[test]
fn stat_waits_for_a_short_buffer_and_then_for_single_writes() {
    let mut transfer = Transfer::after(60, SLOW);
    assert_eq!([(); 3].map(|()| transfer.delay_of(Rig::get_attr)), [5, 1, 1]);
    assert!(transfer.delay_of(|rig, _| rig.look_up(ROOT, "file7")) <= 3);
    transfer.run(30);
    assert_eq!(transfer.queued(), 5, "no program looks any more");
}

#[test]
fn a_fast_link_keeps_the_whole_buffer_beside_stat() {
    let mut transfer = Transfer::after(600, FAST);
    transfer.delay_of(Rig::get_attr);
    assert_eq!(transfer.queued(), FULL);
}

#[test]
fn the_buffer_grows_when_the_link_gets_faster() {
    let mut transfer = Transfer::after(60, SLOW);
    transfer.block_time = FAST;
    transfer.run(3 * FULL);
    assert_eq!(transfer.queued(), FULL);
}

#[test]
fn a_burst_after_a_pause_gets_the_whole_buffer() {
    let mut transfer = Transfer::after(60, SLOW);
    while transfer.queued() > 0 {
        transfer.serve();
    }
    transfer.pass(Duration::from_secs(2));
    transfer.write_until_blocked();
    assert_eq!(transfer.queued(), FULL);
}
