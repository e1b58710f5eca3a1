//! Decides which syncs of a replica run. It does no I/O.
//!
//! Each sync gets a thread, so that none waits for another file's data, and the store lets them share their commits. When the
//! threads run out, the waiting syncs share the next free one.

use brickfs_common::ids::Gfid;
use brickfs_replication::message::Flusher;
use brickfs_store::files::SYNC_OBJECTS_MAX;

const THREADS_MAX: usize = 32;
/// Keeps the syncs of one large file from taking all threads.
const THREADS_PER_OBJECT: usize = 8;
/// A backup ignores further questions, which the primary repeats. A primary has one for each reply that it holds.
const WAITING_MAX: usize = 4096;

/// The work of one thread.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Batch {
    /// The questions that it answers.
    pub asked: Vec<Flusher>,
    pub objects: Vec<Gfid>,
}

/// The unfinished syncs of a replica.
#[derive(Debug, Default)]
pub struct Syncs {
    running: Vec<Batch>,
    waiting: Vec<(Flusher, Vec<Gfid>)>,
}

impl Syncs {
    /// Takes a question, unless it repeats an unfinished one.
    pub fn ask(&mut self, asked: Flusher, objects: Vec<Gfid>) {
        let is_known = self.running.iter().any(|batch| batch.asked.contains(&asked))
            || self.waiting.iter().any(|(other, _)| *other == asked);
        if !is_known && (self.waiting.len() < WAITING_MAX || matches!(asked, Flusher::Own(_))) {
            self.waiting.push((asked, objects));
        }
    }

    /// The next work that may begin.
    pub fn begin(&mut self) -> Option<Batch> {
        let spare_threads = THREADS_MAX.checked_sub(self.running.len() + 1)?;
        let threads_of = |object: &Gfid| self.running.iter().filter(|batch| batch.objects.contains(object)).count();
        let may_begin = |objects: &[Gfid]| objects.iter().all(|object| threads_of(object) < THREADS_PER_OBJECT);
        let first = self.waiting.iter().position(|(_, objects)| may_begin(objects))?;
        let (asked, objects) = self.waiting.remove(first);
        let mut batch = Batch { asked: vec![asked], objects };
        self.waiting.retain(|(asked, objects)| {
            let new: Vec<Gfid> = objects.iter().copied().filter(|object| !batch.objects.contains(object)).collect();
            // A cumulative question, which names several objects, waits for the others anyway.
            let may_share = spare_threads == 0 || new.len() < objects.len();
            let joins =
                new.is_empty() || (may_share && batch.objects.len() + new.len() <= SYNC_OBJECTS_MAX && may_begin(&new));
            if joins {
                batch.asked.push(*asked);
                batch.objects.extend(new);
            }
            !joins
        });
        self.running.push(batch.clone());
        Some(batch)
    }

    /// Frees the thread of work that has succeeded or failed.
    pub fn end(&mut self, batch: &Batch) {
        self.running.retain(|other| other != batch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(syncs: &mut Syncs, number: u8, file: u8) -> Option<Batch> {
        syncs.ask(Flusher::Own(number.into()), vec![Gfid([file; 16])]);
        syncs.begin()
    }

    #[test]
    fn many_syncs_of_one_file_leave_threads_for_others() {
        let mut syncs = Syncs::default();
        let running: Vec<Batch> = (0..100).filter_map(|number| ask(&mut syncs, number, 1)).collect();
        assert_eq!(running.len(), THREADS_PER_OBJECT);
        assert_eq!(ask(&mut syncs, 100, 2).unwrap().objects, [Gfid([2; 16])]);
        assert_eq!((ask(&mut syncs, 100, 2), ask(&mut syncs, 99, 1)), (None, None), "repeated questions");
        syncs.end(&running[0]);
        assert_eq!(syncs.begin().unwrap().asked.len(), 100 - THREADS_PER_OBJECT);
    }

    #[test]
    fn syncs_without_a_thread_share_the_next_one_but_never_become_a_flush() {
        let mut syncs = Syncs::default();
        let running: Vec<Batch> = (0..200).filter_map(|number| ask(&mut syncs, number, number)).collect();
        assert_eq!(running.len(), THREADS_MAX);
        syncs.end(&running[0]);
        let shared = syncs.begin().unwrap();
        assert_eq!(
            (shared.asked.len(), shared.objects.len(), syncs.begin()),
            (SYNC_OBJECTS_MAX, SYNC_OBJECTS_MAX, None)
        );
    }
}
