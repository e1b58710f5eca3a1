//! The path of a client's request through a volume. `call` is the entry, and each stage is one function below.
//!
//! ```text
//! prefetch   A lookup waits while another thread reads its uncached metadata. A request in another mount's private
//!            directory waits for that mount's queued changes.
//! admit      May this replica decide now? Is the session valid? Has the request run before?      one lock section
//! route      Which code serves it: a stored result, a running duplicate, stripes, or `operations`?
//! execute    The operation decides, logs and applies its effect, and sends it to the backups.
//! replicate  The result waits until the in-sync replicas have everything that it depends on.
//! reply      A typed `Stop` becomes what the protocol has for it.
//! throttle   The reply to a write waits while a disk of the set is behind.
//! recall     The reply waits until no other mount can use a cached state from before the changes that it shows.
//! ```
//!
//! If a rule of the set delays a request or its change, the request is parked in the set's queue (`set::admission`). It
//! starts again at `admit` when it has its turn. A read for a backup takes the shorter path of `backup_reads`.

pub(crate) mod admission;
mod backup_reads;
mod operations;
mod recalls;

use super::data::{fsync, throttle};
use super::namespace::prefetch;
use super::rebalance::locate;
use super::rebalance::locate::Address;
use super::replication::{damaged_reads, read_check};
use super::request::{Outcome, Progress, Ran, Request, from_reply, to_reply};
use super::sessions::writeback;
use crate::stripes::route::{self, Verdict};
use crate::{BoxFuture, Volume};
use admission::{Admission, Standing};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use brickfs_common::ids::SetId;
use brickfs_set::admission::{Denied, Ticket};
use brickfs_set::replication::shard::Shard as _;
use brickfs_set::replication::{driver, replies};
use brickfs_set::{Retry, SetEngine, Stop};
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use tokio::time::Instant;

/// Runs a request as far as it can go without waiting.
pub fn call(mut request: Request) -> Outcome {
    if let (Some(version), &Fop::Read { object, offset, size, .. }) = (request.header.version, &request.fop) {
        return backup_reads::serve(request, (object, version), (offset, size as usize));
    }
    recalls::note_author(&mut request);
    let outcome = throttle::hold(&request, reply(&request, prefetch_and_run(&request)));
    recalls::hold(request, outcome)
}

/// Answers a request that the client may not make. If it ran before the client lost that right, it gets its stored
/// result, because the refusal may be caused by its own effect.
pub fn refuse(request: Request, refusal: Stop) -> Outcome {
    let standing = admission::check_session(&mut request.volume.lock(), &request);
    let progress = match standing {
        // This refusal depends on no set and no disk.
        Standing::New | Standing::Refused(_) if refusal == Stop::Failed(Errno::EROFS) => Outcome::Reply(Err(refusal)),
        // The refusal may depend on changes that the backups do not have yet.
        Standing::New | Standing::Refused(_) => hold_until_replicated(&request, Err(refusal)),
        Standing::Repeated(result) => operations::repeat(&request, request.fop.clone(), result),
        standing @ (Standing::Running(_) | Standing::SessionOver) => route(&request, request.fop.clone(), standing),
    };
    let outcome = reply(&request, with_loss(&request, progress));
    recalls::hold(request, outcome)
}

fn prefetch_and_run(request: &Request) -> Progress {
    if let Some(delivered) = writeback::wait_for_owners(request) {
        let request = request.clone();
        return Outcome::Waiting(Box::pin(async move {
            delivered.await?;
            run_to_end(request).await
        }));
    }
    let Some(read) = prefetch::for_request(request) else { return run(request) };
    let request = request.clone();
    Outcome::Waiting(Box::pin(async move {
        read.await;
        run_to_end(request).await
    }))
}

fn run_to_end(request: Request) -> BoxFuture<Ran> {
    Box::pin(async move { finish(&request.volume, run(&request)).await })
}

/// The stages from `admit` to `replicate`.
pub fn run(request: &Request) -> Progress {
    match attempt(request, None) {
        Ok(progress) if !may_still_change(request, &progress) => progress,
        attempted => Outcome::Waiting(Box::pin(resume(request.clone(), attempted))),
    }
}

/// Whether the operation may not have reached its commit, because it waits for another set.
fn may_still_change(request: &Request, progress: &Progress) -> bool {
    matches!(progress, Outcome::Waiting(_))
        && request.fop.is_mutation()
        && request.volume.lock().running.contains(request.client, request.number())
}

/// One pass through the stages, with the `turn` of a request that has been woken. Returns a ticket if it is parked.
fn attempt(request: &Request, mut turn: Option<Ticket>) -> Result<Progress, Ticket> {
    let progress = match admission::admit(request, &mut turn) {
        Ok(Admission::Run(standing)) => replicate(request, route(request, without_sync(request.fop.clone()), standing)),
        Ok(Admission::CompareFirst(part)) => {
            Outcome::Waiting(Box::pin(read_check::run_compared(request.clone(), part, run_to_end)))
        }
        Err(Denied::Refused(stop)) => Outcome::Reply(Err(stop)),
        Err(Denied::Parked(ticket)) => return Err(ticket),
    };
    if matches!(progress, Outcome::Reply(Err(Stop::Retry(_))))
        && let Some(ticket) = admission::park_delayed(request, &mut turn, Instant::now())
    {
        return Err(ticket);
    }
    if let Some(turn) = turn
        && let Some(engine) = request.volume.lock().brick(request.set())
    {
        engine.end_attempt(turn);
    }
    Ok(progress)
}

/// Takes a request to its end, through any number of waits.
async fn resume(mut request: Request, mut attempted: Result<Progress, Ticket>) -> Ran {
    let since = Instant::now();
    loop {
        let ticket = match attempted {
            Err(ticket) => ticket,
            Ok(progress) => match finish(&request.volume, progress).await {
                // The operation has ended, so it holds no names.
                Err(stop) if stop.is_retry() => admission::park_delayed(&request, &mut None, since).ok_or(stop)?,
                ran => return ran,
            },
        };
        let turn = tokio::select! {
            biased;
            turn = ticket.turn() => turn,
            never = route::keep_completing(&request.volume, &request.fop) => never,
        };
        // Its mount may have given it up meanwhile.
        recalls::note_author(&mut request);
        attempted = attempt(&request, Some(turn.ok_or(Retry::Unavailable)?));
    }
}

/// Hands an admitted request to the code that serves it.
fn route(request: &Request, fop: Fop, standing: Standing) -> Progress {
    let (volume, ask) = (&request.volume, request.ask());
    route::note_sync(volume, &request.fop);
    if let (Standing::New, Some(status)) = (&standing, &request.header.writeback) {
        return Outcome::Reply(Ok(writeback::answer_status(&mut volume.lock(), &ask, status)));
    }
    match standing {
        Standing::New => match route::sort(volume, ask, &fop, request.header.fence) {
            Verdict::Run(None) => operations::execute(volume, ask, fop),
            // An error carries the attributes too: the end of the head is not the end of a striped file.
            Verdict::Run(attr) => operations::execute(volume, ask, fop).map(move |ran| match ran {
                Ok(reply) => Ok(FopReply { attr, ..reply }),
                Err(Stop::Failed(error)) => Ok(FopReply { attr, ..FopReply::failed(ask.asker.request, error) }),
                Err(stop) => Err(stop),
            }),
            Verdict::Taken(progress) => progress,
        },
        Standing::Repeated(result) => {
            route::repeat(volume, ask, &fop, &result).unwrap_or_else(|| operations::repeat(request, fop, result))
        }
        Standing::Running(result) => {
            Outcome::Waiting(Box::pin(async { result.await.unwrap_or(Err(Errno::EIO.into())) }))
        }
        Standing::Refused(stop) => Outcome::Reply(Err(stop)),
        Standing::SessionOver => Outcome::SessionOver,
    }
}

/// The part of an operation that precedes its sync, which `replicate` makes.
fn without_sync(mut fop: Fop) -> Fop {
    match &mut fop {
        Fop::Write { flags, .. } => flags.sync = false,
        // This checks that the object exists.
        Fop::Fsync { object, .. } => return Fop::GetAttr { object: *object },
        _ => {}
    }
    fop
}

/// The object that an operation syncs, and whether its data is enough.
fn sync_of(fop: &Fop) -> Option<(ObjectRef, bool)> {
    match *fop {
        Fop::Write { object, flags, .. } if flags.sync => Some((object, true)),
        Fop::Fsync { object, data_only } => Some((object, data_only)),
        _ => None,
    }
}

/// Lets a result wait for the backups, and for the disks if the request asks for that.
fn replicate(request: &Request, progress: Progress) -> Progress {
    match progress {
        // Nothing was decided. The answer goes at once, so that the client's next request cannot overtake this one.
        Outcome::Reply(Err(Stop::Retry(_))) | Outcome::SessionOver => progress,
        // These do not depend on the set's primary.
        _ if request.volume.is_without_lease || matches!(request.fop, Fop::Renew | Fop::StatFs) => {
            with_loss(request, progress)
        }
        Outcome::Reply(ran) if !damaged_reads::has_met_damage(&ran) => hold(request, ran),
        // The disk's thread can send a reply that needs no lease.
        Outcome::Later(_)
            if !damaged_reads::reads_image(request) && !request.volume.lock().can_fail_over(request.set()) =>
        {
            let (volume, set) = (request.volume.clone(), request.set());
            with_loss(request, progress.map(move |ran| judge_disk_work(&volume, set, ran, SetEngine::judge_error)))
        }
        _ => Outcome::Waiting(Box::pin(replicate_later(request.clone(), progress))),
    }
}

async fn replicate_later(request: Request, progress: Progress) -> Ran {
    let (volume, reads_disk) = (&request.volume, matches!(progress, Outcome::Later(_)));
    let mut ran = finish(volume, progress).await;
    if damaged_reads::has_met_damage(&ran) && damaged_reads::reads_image(&request) {
        ran = Box::pin(damaged_reads::read_other_images(&request, ran)).await;
    } else if damaged_reads::has_met_damage(&ran) {
        match Box::pin(damaged_reads::repair(&request)).await {
            Ok(again) => return run_to_end(again).await,
            Err(Stop::Failed(_)) => {}
            Err(stop) => return Err(stop),
        }
    } else if reads_disk {
        ran = judge_disk_work(volume, request.set(), ran, |engine, error| engine.disk_failed("a read", error));
    }
    finish(volume, hold(&request, ran)).await
}

/// Shows a set the error of work that ran without the lock.
fn judge_disk_work(volume: &Volume, set: SetId, ran: Ran, judge: fn(&mut SetEngine, Errno) -> Stop) -> Ran {
    let (Err(Stop::Failed(error)) | Ok(FopReply { result: Err(error), .. })) = ran else { return ran };
    volume.lock().brick(set).map(|engine| judge(engine, error)).filter(|stop| *stop != error).map_or(ran, Err)
}

fn hold(request: &Request, ran: Ran) -> Progress {
    match (ran, sync_of(&request.fop)) {
        (Ok(reply), Some((object, data_only))) if reply.result.is_ok() => {
            fsync::hold_until_durable(request, object, data_only, reply)
        }
        (ran, _) => hold_until_replicated(request, ran),
    }
}

/// Holds a result until everything that it may have seen is on all in-sync replicas (R1, R10). That includes the set
/// that has the request's effect, which after a rename can be another one.
pub fn hold_until_replicated(request: &Request, ran: Ran) -> Progress {
    let (volume, set) = (&request.volume, request.set());
    let state = &mut *volume.lock();
    let is_read_only = ran.is_err() && admission::is_read_only_for(state, request.client);
    // A release has no stored result, so a retry would count it twice. Its reply reveals nothing.
    let is_release = matches!(request.fop, Fop::Release { .. });
    let engine = match state.brick(set) {
        _ if volume.is_without_lease => return Outcome::Reply(ran),
        Some(engine) => engine,
        None => {
            // The brick was closed while the request ran, and its backups may lack the effect.
            let is_unconfirmed = ran.is_ok() && !is_release && !replies::confirm_as_primary(state, set).is_given();
            return Outcome::Reply(if is_unconfirmed { Err(Retry::Unconfirmed.into()) } else { ran });
        }
    };
    let judge =
        if request.fop.only_reads() && !is_release { SetEngine::judge_read_error } else { SetEngine::judge_error };
    let ran = match ran {
        // The volume's option refuses changes before a disk sees them.
        Err(Stop::Failed(Errno::EROFS)) if is_read_only => ran,
        Err(Stop::Failed(error)) => Err(judge(engine, error)),
        Err(Stop::Retry(_) | Stop::Redirect(_)) => ran,
        Ok(reply) => {
            let result = reply.result.map_err(|error| judge(engine, error).encode());
            from_reply(FopReply { result, loss: engine.told_loss(), ..reply })
        }
    };
    let changed = state.clients.set_of_result(request.client, request.number()).filter(|other| *other != set);
    let mut confirmations = Vec::new();
    for set in [Some(set), changed].into_iter().flatten() {
        confirmations
            .extend(state.brick(set).filter(|_| !is_release).map(replies::confirm).filter(|it| !it.is_given()));
        driver::drive(volume, state, set);
        super::quotas::surveys::start(volume, state, set);
    }
    #[cfg(feature = "simulated")]
    confirmations.retain(|_| !Mistake::RepliesEarly.is_planted());
    if confirmations.is_empty() {
        return Outcome::Reply(ran);
    }
    Outcome::Waiting(Box::pin(async move {
        for confirmation in confirmations {
            if !confirmation.wait(set).await {
                return Err(Retry::Unconfirmed.into());
            }
        }
        ran
    }))
}

/// Stamps a reply with the last power loss of its set, see `SetEngine::told_loss`.
fn with_loss(request: &Request, progress: Progress) -> Progress {
    match request.volume.lock().brick(request.set()).map_or(0, |engine| engine.told_loss()) {
        0 => progress,
        loss => progress.map(move |ran| ran.map(|reply| FopReply { loss, ..reply })),
    }
}

/// Encodes the result for the client. If an object is missing because it has moved, the reply says where it is now.
fn reply(request: &Request, progress: Progress) -> Outcome {
    let (number, object) = (request.number(), request.fop.objects()[0]);
    let outcome = progress.map(move |ran| damaged_reads::for_client(to_reply(number, ran)));
    let reply = match outcome {
        Outcome::Reply(reply) if locate::needs_explaining(&request.volume, object, &reply) => Box::pin(async { reply }),
        Outcome::Waiting(reply) => reply,
        outcome => return outcome,
    };
    let (volume, address) =
        (request.volume.for_background(), Address::of(request.client, &request.header, &request.fop));
    Outcome::Waiting(Box::pin(async move {
        match reply.await {
            reply if locate::needs_explaining(&volume, object, &reply) => {
                Box::pin(locate::explain(&volume, address, reply)).await
            }
            reply => reply,
        }
    }))
}

/// Waits for the result of a request that is under way.
pub async fn finish(volume: &Volume, progress: Progress) -> Ran {
    match progress {
        Outcome::Reply(ran) => ran,
        Outcome::Waiting(ran) => ran.await,
        Outcome::Later(work) => volume.blocking(work).await.map_err(|_| Errno::EIO)?.await,
        // The client hears of that when it sends the request again.
        Outcome::SessionOver => Err(Retry::Unavailable.into()),
    }
}
