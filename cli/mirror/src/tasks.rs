//! Runs the tasks of one pass over a tree on many threads, to hide the distance to the target.
//!
//! One thread walks the tree in a fixed order and submits tasks. A task holds its node, and a node holds its parent. The last
//! thread to release a node *finishes* it, so a directory is finished after everything in it. The oldest task that has not ended gives
//! the [`Position`] from which an interrupted pass resumes.

use anyhow::{Context as _, anyhow, ensure};
use brickfs_common::attr::Attr;
use brickfs_common::name::Name;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{Builder, Scope};
use std::time::Duration;

const THREADS: usize = 32;
const QUEUED_MAX: usize = 256;
const CHECKPOINT_EVERY: Duration = Duration::from_secs(10);
/// The walk and the resolution of a node recurse once for each level. Only the stack that is used takes memory.
pub const DEPTH_MAX: usize = 10_000;
const STACK_BYTES: usize = 128 << 20;
/// A position has to fit into an extended attribute. A deeper one resumes at the start of its ancestor.
const POSITION_LEVELS_MAX: usize = 20;

/// Locks a mutex whose data no panic can leave half changed.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A place in a walk. Everything before it is done.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Position {
    /// The cookie and inode number of each component of a path.
    steps: Vec<(u64, u64)>,
    /// The first byte of that file that is not done.
    offset: u64,
}

impl Position {
    /// The cookie at which the listing of this directory starts.
    pub fn first_cookie(&self) -> u64 {
        self.steps.first().map_or(0, |(cookie, _)| *cookie)
    }

    /// The position within an entry of this directory.
    pub fn within(&self, cookie: u64, attr: &Attr) -> Position {
        match self.steps.split_first() {
            Some((first, rest)) if *first == (cookie, attr.gfid.ino()) => {
                Position { steps: rest.to_vec(), offset: self.offset }
            }
            _ => Position::default(),
        }
    }

    /// The first byte of this file that is not done.
    pub fn offset(&self) -> u64 {
        self.offset
    }
}

/// A name in the walked tree.
pub struct Node<T> {
    /// Its directory and name; `None` for the root.
    pub place: Option<(Arc<Node<T>>, Name)>,
    /// Its attributes in the walked snapshot.
    pub attr: Attr,
    /// What the pass has to do with it.
    pub item: T,
    cookie: u64,
    depth: usize,
}

impl<T> Node<T> {
    /// The root of a walk.
    pub fn root(attr: Attr, item: T) -> Arc<Node<T>> {
        Arc::new(Node { place: None, attr, item, cookie: 0, depth: 0 })
    }

    /// An entry of this directory.
    pub fn child(self: &Arc<Self>, (cookie, name): (u64, Name), attr: Attr, item: T) -> anyhow::Result<Arc<Node<T>>> {
        ensure!(self.depth < DEPTH_MAX, "a directory is nested more than {DEPTH_MAX} levels deep: move it up");
        Ok(Arc::new(Node { place: Some((self.clone(), name)), attr, item, cookie, depth: self.depth + 1 }))
    }

    /// This node and its ancestors, from the top and without the root.
    fn lineage(&self) -> Vec<&Node<T>> {
        let upwards = std::iter::successors(Some(self), |node| node.place.as_ref().map(|(parent, _)| &**parent));
        let mut nodes: Vec<&Node<T>> = upwards.take(self.depth).collect();
        nodes.reverse();
        nodes
    }

    /// Its path in quotes, for a message.
    pub fn path(&self) -> String {
        let names = self.lineage().into_iter().filter_map(|node| node.place.as_ref());
        let names: Vec<_> = names.map(|(_, name)| String::from_utf8_lossy(name.as_bytes())).collect();
        format!("'/{}'", names.join("/").escape_debug())
    }

    /// `offset` is `None` for the end of the node.
    fn position(&self, offset: Option<u64>) -> Position {
        let mut steps: Vec<(u64, u64)> =
            self.lineage().iter().map(|node| (node.cookie, node.attr.gfid.ino())).collect();
        steps.extend(offset.is_none().then_some((u64::MAX, 0)));
        let offset = if steps.len() > POSITION_LEVELS_MAX { 0 } else { offset.unwrap_or(u64::MAX) };
        steps.truncate(POSITION_LEVELS_MAX);
        Position { steps, offset }
    }
}

/// What the threads of a pass do. All of it can be repeated.
pub trait Pass: Sync {
    /// The pass's data for a node.
    type Item: Send + Sync;
    /// A part of the work on a node.
    type Part: Send;

    /// Does one part.
    fn work(&self, node: &Node<Self::Item>, part: Self::Part) -> anyhow::Result<()>;
    /// Runs after all parts and all children of a node.
    fn finish(&self, node: &Node<Self::Item>) -> anyhow::Result<()>;
}

struct Task<P: Pass> {
    number: u64,
    node: Arc<Node<P::Item>>,
    part: Option<P::Part>,
}

/// The state that the threads share.
#[derive(Default)]
struct Ledger {
    submitted: u64,
    /// The tasks that have not succeeded.
    open: BTreeMap<u64, Position>,
    newest: Option<Position>,
    /// The first error. No task starts after it.
    failure: Option<anyhow::Error>,
}

impl Ledger {
    fn position(&self) -> Option<Position> {
        self.open.values().next().or(self.newest.as_ref()).cloned()
    }
}

fn note_failure(ledger: &Mutex<Ledger>, result: anyhow::Result<()>) -> bool {
    result.map_err(|error| _ = lock(ledger).failure.get_or_insert(error)).is_err()
}

/// The walk's end of the queue.
pub struct Tasks<'a, P: Pass> {
    queue: SyncSender<Task<P>>,
    ledger: &'a Mutex<Ledger>,
}

impl<P: Pass> Tasks<'_, P> {
    /// Submits a part of a file that starts at `offset`.
    pub fn part(&self, node: &Arc<Node<P::Item>>, offset: u64, part: P::Part) -> anyhow::Result<()> {
        self.submit(node.clone(), Some((offset, part)))
    }

    /// Has a node finished once its parts and children are done.
    pub fn finish(&self, node: Arc<Node<P::Item>>) -> anyhow::Result<()> {
        self.submit(node, None)
    }

    fn submit(&self, node: Arc<Node<P::Item>>, part: Option<(u64, P::Part)>) -> anyhow::Result<()> {
        let (offset, part) = part.unzip();
        let position = node.position(offset);
        let mut ledger = lock(self.ledger);
        ensure!(ledger.failure.is_none(), "another task has failed");
        ledger.submitted += 1;
        let number = ledger.submitted;
        ledger.open.insert(number, position.clone());
        ledger.newest = Some(position);
        drop(ledger);
        self.queue.send(Task { number, node, part }).map_err(|_| anyhow!("the mirror's threads have ended"))
    }
}

fn serve<P: Pass>(pass: &P, queue: &Mutex<Receiver<Task<P>>>, ledger: &Mutex<Ledger>) {
    let next = || lock(queue).recv().ok();
    while let Some(Task { number, node, part }) = next() {
        // An error is noted while the node is still held, so it comes before those that it causes in the ancestors.
        let has_failed = |node: &Node<P::Item>, result: anyhow::Result<()>| {
            note_failure(ledger, result.with_context(|| node.path()))
        };
        let is_cancelled = lock(ledger).failure.is_some();
        if is_cancelled || part.is_some_and(|part| has_failed(&node, pass.work(&node, part))) {
            continue;
        }
        let (mut last, mut is_done) = (Arc::into_inner(node), true);
        while let Some(node) = last {
            is_done = !has_failed(&node, pass.finish(&node));
            last = node.place.filter(|_| is_done).and_then(|(parent, _)| Arc::into_inner(parent));
        }
        // After any failure, a node may have been dropped without being finished.
        let mut ledger = lock(ledger);
        if is_done && ledger.failure.is_none() {
            ledger.open.remove(&number);
        }
    }
}

fn spawn<'scope>(scope: &'scope Scope<'scope, '_>, run: impl FnOnce() + Send + 'scope) -> anyhow::Result<()> {
    Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, run).map(drop).context("cannot start a thread")
}

/// Runs a pass. `checkpoint` is called now and then, and after a failure.
pub fn run<P: Pass>(
    pass: &P,
    walk: impl FnOnce(&Tasks<'_, P>) -> anyhow::Result<()> + Send,
    checkpoint: &mut dyn FnMut(Position) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let (sender, receiver) = mpsc::sync_channel(QUEUED_MAX);
    let (ledger, queue) = (&Mutex::<Ledger>::default(), &Mutex::new(receiver));
    let mut save = || {
        let position = lock(ledger).position();
        position.map_or(Ok(()), &mut *checkpoint)
    };
    std::thread::scope(|scope| {
        let (tasks, (running, ended)) = (Tasks { queue: sender, ledger }, mpsc::channel::<()>());
        for running in vec![running; THREADS] {
            spawn(scope, move || {
                serve(pass, queue, ledger);
                drop(running);
            })?;
        }
        spawn(scope, move || _ = note_failure(ledger, walk(&tasks)))?;
        while ended.recv_timeout(CHECKPOINT_EVERY) == Err(RecvTimeoutError::Timeout) {
            note_failure(ledger, save());
        }
        anyhow::Ok(())
    })?;
    let Some(failure) = lock(ledger).failure.take() else { return Ok(()) };
    // If this fails too, the previous checkpoint still holds.
    save().ok();
    Err(failure)
}
