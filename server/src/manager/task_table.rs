//! Work that can outlast an admin call. Each task has its own thread, and later calls find it in a table and poll it.
//!
//! The table never stops a thread. Work that can be cancelled watches its task's state, and the table's user decides
//! when a task expires. Lock order: the table, then a task's outcome.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, thread};

/// The bound of a table.
#[derive(Clone, Copy)]
pub enum Limit {
    /// At most this many tasks. One that has ended counts until it is removed.
    Total(usize),
    /// At most `max` running tasks. Once the table has `kept` tasks, a new one replaces the oldest that has ended.
    Running { max: usize, kept: usize },
}

/// Why a task did not start.
#[derive(Debug)]
pub enum NotStarted {
    /// The table is at its limit.
    Full,
    /// The system refused the thread.
    NoThread(io::Error),
}

/// Tasks with a state `S` and a result `R`, oldest first.
pub struct TaskTable<S, R>(Mutex<Vec<Arc<Task<S, R>>>>);

/// A locked table, in which a search and a start are one atomic step. Drop it before waiting for a task.
pub struct Locked<'a, S, R>(MutexGuard<'a, Vec<Arc<Task<S, R>>>>);

/// Work that is running or has ended.
pub struct Task<S, R> {
    state: S,
    outcome: Mutex<Outcome<R>>,
    changed: Condvar,
}

struct Outcome<R> {
    result: Option<R>,
    /// Counts the calls of `Task::wake`.
    wakes: u64,
}

impl<S, R> Default for TaskTable<S, R> {
    fn default() -> Self {
        TaskTable(Mutex::default())
    }
}

impl<S, R> TaskTable<S, R> {
    /// Locks the table.
    pub fn lock(&self) -> Locked<'_, S, R> {
        Locked(self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl<S: Send + Sync + 'static, R: Clone + Send + 'static> Locked<'_, S, R> {
    /// The oldest task that matches.
    pub fn find(&self, matches: impl Fn(&Task<S, R>) -> bool) -> Option<Arc<Task<S, R>>> {
        self.0.iter().find(|task| matches(task)).cloned()
    }

    /// Forgets the tasks that match. Their threads continue, and no longer count towards the limit.
    pub fn remove_if(&mut self, matches: impl Fn(&Task<S, R>) -> bool) {
        self.0.retain(|task| !matches(task));
    }

    /// Forgets this task, but not a successor with the same state.
    pub fn remove(&mut self, task: &Task<S, R>) {
        self.remove_if(|other| std::ptr::eq(other, task));
    }

    /// Runs `work` on a new thread. If it panics, `after_panic` gives the result.
    pub fn start(
        &mut self,
        limit: Limit,
        thread: thread::Builder,
        state: S,
        work: impl FnOnce(&Task<S, R>) -> R + Send + 'static,
        after_panic: impl FnOnce(&S) -> R + Send + 'static,
    ) -> Result<Arc<Task<S, R>>, NotStarted> {
        self.make_room(limit)?;
        let outcome = Mutex::new(Outcome { result: None, wakes: 0 });
        let task = Arc::new(Task { state, outcome, changed: Condvar::new() });
        let running = task.clone();
        let run = move || {
            let result = catch_unwind(AssertUnwindSafe(|| work(&running)));
            let result = result.unwrap_or_else(|_| after_panic(&running.state));
            running.outcome().result = Some(result);
            running.changed.notify_all();
        };
        thread.spawn(run).map_err(NotStarted::NoThread)?;
        self.0.push(task.clone());
        Ok(task)
    }

    fn make_room(&mut self, limit: Limit) -> Result<(), NotStarted> {
        match limit {
            Limit::Total(max) if self.0.len() < max => Ok(()),
            Limit::Running { max, kept } if self.0.iter().filter(|task| task.is_running()).count() < max => {
                if self.0.len() >= kept
                    && let Some(oldest) = self.0.iter().position(|task| !task.is_running())
                {
                    self.0.remove(oldest);
                }
                Ok(())
            }
            _ => Err(NotStarted::Full),
        }
    }
}

impl<S, R: Clone> Task<S, R> {
    /// What identifies the task, and what its thread shares with the calls that poll it.
    pub fn state(&self) -> &S {
        &self.state
    }

    /// Whether it has no result yet.
    pub fn is_running(&self) -> bool {
        self.outcome().result.is_none()
    }

    /// The result, if the task has ended.
    pub fn result(&self) -> Option<R> {
        self.outcome().result.clone()
    }

    /// Waits for the result, until `timeout` has passed or `wake` is called.
    pub fn wait(&self, timeout: Duration) -> Option<R> {
        let outcome = self.outcome();
        let wakes = outcome.wakes;
        let waited =
            self.changed.wait_timeout_while(outcome, timeout, |now| now.result.is_none() && now.wakes == wakes);
        waited.unwrap_or_else(PoisonError::into_inner).0.result.clone()
    }

    /// Ends the waits that are in progress.
    pub fn wake(&self) {
        self.outcome().wakes += 1;
        self.changed.notify_all();
    }

    fn outcome(&self) -> MutexGuard<'_, Outcome<R>> {
        self.outcome.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::{Sender, channel};
    use std::time::Instant;

    const LONG: Duration = Duration::from_secs(60);
    const ONE: Limit = Limit::Total(1);

    type Table = TaskTable<u8, &'static str>;
    type Started = (Arc<Task<u8, &'static str>>, Sender<&'static str>);

    /// Starts a task whose result is the text that is sent to it.
    fn start(table: &Table, limit: Limit, number: u8) -> Result<Started, NotStarted> {
        let (end, ended) = channel();
        let thread = thread::Builder::new();
        let task = table.lock().start(limit, thread, number, move |_| ended.recv().unwrap_or(""), |_| "panic")?;
        Ok((task, end))
    }

    fn finish((task, end): &Started) {
        end.send("done").unwrap();
        assert_eq!(task.wait(LONG), Some("done"));
    }

    fn numbers(table: &Table) -> Vec<u8> {
        table.lock().0.iter().map(|task| task.state).collect()
    }

    #[test]
    fn a_later_call_finds_the_task_and_its_result() {
        let table = Table::default();
        let started = start(&table, ONE, 7).unwrap();
        let found = table.lock().find(|task| *task.state() == 7).unwrap();
        assert!(found.is_running() && found.wait(Duration::ZERO).is_none());
        finish(&started);
        assert_eq!(found.result(), Some("done"));
        assert!(table.lock().find(Task::is_running).is_none());
    }

    #[test]
    fn a_new_task_replaces_the_oldest_result_and_never_a_running_task() {
        let (table, limit) = (Table::default(), Limit::Running { max: 2, kept: 3 });
        let _first = start(&table, limit, 1).unwrap();
        finish(&start(&table, limit, 2).unwrap());
        finish(&start(&table, limit, 3).unwrap());
        let _fourth = start(&table, limit, 4).unwrap();
        assert!(matches!(start(&table, limit, 5), Err(NotStarted::Full)));
        assert_eq!(numbers(&table), [1, 3, 4]);
    }

    #[test]
    fn a_total_limit_counts_a_result_until_it_is_removed() {
        let table = Table::default();
        finish(&start(&table, ONE, 1).unwrap());
        assert!(matches!(start(&table, ONE, 2), Err(NotStarted::Full)));
        table.lock().remove_if(|task| !task.is_running());
        finish(&start(&table, ONE, 2).unwrap());
    }

    #[test]
    fn a_removed_task_continues_and_is_not_mistaken_for_its_successor() {
        let table = Table::default();
        let first = start(&table, ONE, 1).unwrap();
        table.lock().remove(&first.0);
        let _second = start(&table, ONE, 1).unwrap();
        finish(&first);
        table.lock().remove(&first.0);
        assert_eq!(numbers(&table), [1]);
    }

    #[test]
    fn a_panic_ends_the_task() {
        let table = Table::default();
        let task = table.lock().start(ONE, thread::Builder::new(), 1, |_| panic!("planted"), |_| "panic").unwrap();
        assert_eq!(task.wait(LONG), Some("panic"));
    }

    #[test]
    fn a_wake_ends_a_wait_without_a_result() {
        let (task, _end) = start(&Table::default(), ONE, 1).unwrap();
        let (waiting, begun) = (task.clone(), Instant::now());
        let waiter = thread::spawn(move || waiting.wait(LONG));
        while !waiter.is_finished() {
            task.wake();
            thread::yield_now();
        }
        assert!(waiter.join().unwrap().is_none() && begun.elapsed() < LONG);
    }
}
