//! Runs a session's tasks. They live on a runtime that one thread at a time runs, because waking another thread costs more
//! than most calls. A thread that has submitted a call takes the event loop, sends the call and reads the reply itself, until
//! no call waits. Other threads only submit meanwhile. After `DRIVE_MAX` the session's own thread takes over, so that a
//! thread that serves the kernel is never away for long.
//!
//! ```text
//!            a call is submitted              no call waits
//!  Nobody ───────────────────────▶ Thread ──────────────────▶ Nobody
//!                                    │ DRIVE_MAX
//!                                    ▼         the session's thread
//!                               HandedOver ────────────────────────▶ Thread
//! ```
//!
//! A wait for a lock may last for ever, so after a while it no longer keeps the loop owned. If no thread has run the loop for
//! 2 ms then, the session's thread does, until it has served another call. The same holds while the session has cache leases,
//! because other mounts wait for its answer to a recall, and during its first handshake. That thread also runs a free loop a
//! few times a second, for ticks, news and the end of a connection.
//!
//! A thread that polls (`Router::poll`) owns the loop for one turn at a time. Only then may replies come by a ring.

use crate::reconnect::finish_from_ring;
use crate::session::{Session, become_session_thread};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;

/// A thread that submitted calls drives for this long at most.
const DRIVE_MAX: Duration = Duration::from_millis(4);
/// How often the session's thread looks after a free event loop.
/// A tick is late by at most this, and the kernel's attributes need one in every 0.4 s.
const LOOK_AFTER: Duration = Duration::from_millis(125);
/// The same while calls of another session wait for long: this one may be told where they are to go.
const LOOK_AFTER_NEWS: Duration = Duration::from_millis(50);

/// Runs the session on this thread until no call waits, unless somebody does so already.
pub fn drive(shared: &Arc<Session>, runtime: &Runtime) {
    if !shared.take_loop() {
        return;
    }
    let owned = Owned(shared);
    let quiet = async {
        go_by_stream(shared);
        tokio::time::timeout(DRIVE_MAX, until_quiet(shared)).await
    };
    if runtime.block_on(quiet).is_ok() {
        std::mem::forget(owned);
    }
}

/// Sends what is due, hands out the answers that are there, and waits for nothing: the caller comes again while calls are due,
/// unless somebody else drives by then.
pub fn take_turn(shared: &Arc<Session>, runtime: &Runtime) {
    if !shared.take_loop() {
        return;
    }
    let owned = Owned(shared);
    runtime.block_on(async {
        if go_by_rings(shared) {
            return;
        }
        shared.wake_stream();
        // The runtime runs what is ready and looks at its socket, then runs what that has woken.
        tokio::task::yield_now().await;
        tokio::task::yield_now().await;
    });
    std::mem::forget(owned);
    shared.release_loop();
}

/// Sends and hands out what the rings carry. True: nothing is left for the stream.
fn go_by_rings(shared: &Arc<Session>) -> bool {
    let Some(rings) = shared.rings() else { return false };
    rings.set_looking(true);
    shared.send_by_ring(&rings);
    finish_from_ring(shared, &rings);
    !rings.are_tasks_due(Instant::now()) && !shared.needs_handshake()
}

/// Replies are to wake this thread from now on.
fn go_by_stream(shared: &Arc<Session>) {
    if let Some(rings) = shared.rings() {
        rings.set_looking(false);
        finish_from_ring(shared, &rings);
    }
    shared.wake_stream();
}

/// Hands the loop over when it is dropped, also if a callback panics.
struct Owned<'a>(&'a Session);

impl Drop for Owned<'_> {
    fn drop(&mut self) {
        self.0.hand_loop_over();
    }
}

/// The session's thread: runs its tasks until shutdown, and then drops them.
pub fn run(shared: &Arc<Session>, runtime: &Runtime, tasks: [BoxFuture<'static, ()>; 3]) {
    let tasks = tasks.map(|task| runtime.spawn(task));
    look_after(shared, runtime);
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
    // An aborted task is dropped when the runtime runs.
    tasks.into_iter().for_each(|task| drop(runtime.block_on(task)));
}

fn look_after(shared: &Arc<Session>, runtime: &Runtime) {
    become_session_thread();
    let patience = || if shared.view.expects_news() { LOOK_AFTER_NEWS } else { LOOK_AFTER };
    while shared.wait_for_loop(patience()) {
        runtime.block_on(async {
            go_by_stream(shared);
            // Lets the runtime look at its sockets and timers and run what is ready; some of it, such as a
            // new connection, goes on in several turns.
            for _ in 0..4 {
                tokio::task::yield_now().await;
            }
            watch(shared).await;
        });
    }
}

/// As `until_quiet`, for who may stay: until calls were served where locks are waited for, which may be for ever.
async fn watch(shared: &Session) {
    while !shared.release_loop_if_quiet() {
        let changed = shared.quiet.notified();
        if !shared.expects_locks() {
            changed.await;
        } else if tokio::time::timeout(DRIVE_MAX, changed).await.is_err() {
            shared.settle_locks();
        }
    }
}

async fn until_quiet(shared: &Session) {
    while !shared.release_loop_if_quiet() {
        shared.quiet.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::Client;
    use crate::volume::{Caller, ConnectOptions, Target};
    use brickfs_common::fop::{Fop, FopReply, ObjectRef};
    use brickfs_common::ids::{ClientId, Gfid, SetId};
    use brickfs_common::locks::{LockKind, LockRange};
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::mpsc;
    use std::task::{Context, Poll, Wake};
    use std::thread;

    fn rig() -> (Arc<Session>, Runtime) {
        let options =
            ConnectOptions { target: Target::Sockets(Vec::new()), volume: String::new(), timeout: None, poll: false };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let client = Client { id: ClientId([1; 16]), view: Arc::default(), numbers: Arc::default() };
        (Arc::new(Session::new(options, &client, 0)), runtime)
    }

    fn submit(shared: &Session) -> mpsc::Receiver<FopReply> {
        let (sender, replies) = mpsc::channel();
        let done = Box::new(move |reply| drop(sender.send(reply)));
        shared.submit_to(SetId(0), Caller::default(), Fop::StatFs, done);
        replies
    }

    fn reply(request: u64) -> FopReply {
        FopReply::failed(request, brickfs_common::errno::Errno::ENOENT)
    }

    #[test]
    fn one_thread_drives_while_calls_wait_and_no_longer() {
        let (shared, _) = rig();
        assert!(!shared.take_loop(), "nothing waits");
        let first = submit(&shared);
        assert!(shared.take_loop());
        assert!(!shared.take_loop(), "somebody has it");
        let second = submit(&shared);
        shared.finish(reply(1));
        assert!(!shared.release_loop_if_quiet());
        shared.finish(reply(2));
        assert!(shared.release_loop_if_quiet());
        assert!(!shared.take_loop());
        assert!(first.try_recv().is_ok() && second.try_recv().is_ok());
    }

    #[test]
    fn the_first_attempt_to_connect_keeps_the_loop_and_a_status_waits_only_for_that() {
        for succeeds in [true, false] {
            let (shared, _) = rig();
            shared.view.writeback.set(Default::default());
            let tell_status = || {
                let (sender, replies) = mpsc::channel();
                shared.tell_status(Box::new(move |reply| drop(sender.send(reply))));
                replies
            };
            shared.begin_opening();
            assert!(shared.wait_for_loop(LOOK_AFTER) && !shared.release_loop_if_quiet());
            let status = tell_status();
            assert!(status.try_recv().is_err(), "it has not waited");
            if succeeds {
                shared.hello();
                shared.resume();
                shared.finish(FopReply::done(1));
            } else {
                shared.failed_to_connect(&crate::types::ConnectError::NoAddress("test".into()));
                assert!(tell_status().try_recv().is_ok(), "it waits for a later attempt");
            }
            assert_eq!(status.try_recv().unwrap().result.is_ok(), succeeds);
            assert!(shared.release_loop_if_quiet());
        }
    }

    /// A lock that somebody else has.
    fn wait_for_lock(shared: &Session) -> mpsc::Receiver<FopReply> {
        let (sender, replies) = mpsc::channel();
        let done = Box::new(move |reply| drop(sender.send(reply)));
        let object = ObjectRef { gfid: Gfid::ROOT, home: SetId(0) };
        let (range, kind) = (LockRange::ALL, Some(LockKind::Exclusive));
        let fop = Fop::Lock { object, owner: 1, range, kind, pid: 0, waits: true };
        shared.submit_to(SetId(0), Caller::default(), fop, done);
        replies
    }

    #[test]
    fn who_waits_for_a_lock_does_not_keep_the_wheel_from_others() {
        let (shared, runtime) = rig();
        let lock = wait_for_lock(&shared);
        drive(&shared, &runtime); // for a while, then leaves it to the session's thread
        assert!(shared.wait_for_loop(LOOK_AFTER));
        assert!(!shared.release_loop_if_quiet(), "nobody else would hear of the grant");
        let call = submit(&shared);
        assert!(!shared.release_loop_if_quiet());
        shared.finish(reply(2));
        assert!(shared.release_loop_if_quiet(), "others make calls: they drive");
        assert!(call.try_recv().is_ok() && !shared.take_loop());
        let _next = submit(&shared);
        assert!(shared.take_loop());
        shared.finish(reply(3));
        assert!(shared.release_loop_if_quiet());
        assert!(shared.wait_for_loop(LOOK_AFTER), "nobody makes any: the session's thread watches again");
        shared.finish(reply(1));
        assert!(lock.try_recv().is_ok() && shared.release_loop_if_quiet());
    }

    #[test]
    fn a_lock_that_comes_while_the_session_s_thread_watches_is_watched_as_well() {
        let (shared, runtime) = rig();
        let _first = wait_for_lock(&shared);
        drive(&shared, &runtime);
        let session = {
            let shared = shared.clone();
            thread::spawn(move || look_after(&shared, &runtime))
        };
        let _second = wait_for_lock(&shared);
        let started = std::time::Instant::now();
        while shared.expects_locks() {
            assert!(started.elapsed() < Duration::from_secs(10), "it is waited for as if it came soon");
            thread::yield_now();
        }
        shared.shut_down();
        session.join().unwrap();
    }

    #[derive(Default)]
    struct Wakes(AtomicU32);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Takes all calls as the stream of a session does; answers how often that was woken since the last time.
    fn take_calls(shared: &Session, session: u64, wakes: &Arc<Wakes>) -> u32 {
        let waker = wakes.clone().into();
        let mut cx = Context::from_waker(&waker);
        while let Poll::Ready(Some(_)) = shared.poll_outgoing(session, &mut cx) {}
        wakes.0.swap(0, Ordering::Relaxed)
    }

    #[test]
    fn the_stream_is_woken_by_who_drives_or_where_somebody_drives_already() {
        let (shared, runtime) = rig();
        let wakes = Arc::new(Wakes::default());
        let (session, _) = shared.hello();
        shared.resume();
        take_calls(&shared, session, &wakes);
        let _first = submit(&shared);
        assert_eq!(wakes.0.load(Ordering::Relaxed), 0, "nobody drives: a wake-up would be a system call");
        drive(&shared, &runtime);
        assert_eq!(take_calls(&shared, session, &wakes), 1);
        let session_thread = {
            let shared = shared.clone();
            thread::spawn(move || shared.wait_for_loop(LOOK_AFTER))
        };
        assert!(session_thread.join().unwrap(), "left with a call that waits");
        let _second = submit(&shared);
        assert_eq!(take_calls(&shared, session, &wakes), 1, "somebody drives");
        shared.lost_session("test".into());
        assert_eq!(take_calls(&shared, session, &wakes), 1, "the stream ends");
    }

    #[test]
    fn calls_that_wait_for_long_go_to_the_session_s_thread() {
        let (shared, runtime) = rig();
        let replies = submit(&shared);
        drive(&shared, &runtime);
        assert!(replies.try_recv().is_err());
        let runtime = Arc::new(runtime);
        let session = {
            let (shared, runtime) = (shared.clone(), runtime.clone());
            thread::spawn(move || look_after(&shared, &runtime))
        };
        // What the session's reader would do, on the thread that drives.
        let (theirs, sender) = (shared.clone(), runtime.spawn(async {}));
        runtime.spawn(async move {
            sender.await.ok();
            theirs.finish(reply(1));
        });
        replies.recv().unwrap();
        shared.shut_down();
        session.join().unwrap();
        assert!(!shared.take_loop());
    }
}
