//! From a client's call to the operation: who asks, whether it ran before, what can run at once.

use super::data::Reply;
use super::elastic::locate::{self, Address};
use super::ranges::Span;
use super::stripes::gate::{self, Verdict};
use super::turns::Called;
use super::{Ask, BoxFuture, Ran, Stop, Volume};
use crate::brick::set::Asker;
use crate::brick::store::BrickStore;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CallHeader, Fop, FopReply, Making};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use tokio::sync::oneshot;

/// What a call is answered with.
#[allow(clippy::large_enum_variant)] // made and taken apart once a call: a box would cost more
pub enum Outcome {
    /// The reply.
    Reply(FopReply),
    /// Computes the reply; may sleep on the disk, so it runs in the pool.
    Later(Box<dyn FnOnce() -> FopReply + Send>),
    /// The reply comes when other sets have answered, or a lock is free.
    Waiting(BoxFuture<FopReply>),
    /// The client's lease has ended: it has to greet again.
    SessionOver,
}

impl Outcome {
    /// The same, and the reply says which loss of power its set's state comes from.
    fn with_loss(self, loss: u64) -> Outcome {
        if loss == 0 { self } else { self.map(move |reply| FopReply { loss, ..reply }) }
    }

    /// The same with a changed reply.
    pub(crate) fn map(self, change: impl FnOnce(FopReply) -> FopReply + Send + 'static) -> Outcome {
        match self {
            Outcome::Reply(reply) => Outcome::Reply(change(reply)),
            Outcome::Later(work) => Outcome::Later(Box::new(move || change(work()))),
            Outcome::Waiting(reply) => Outcome::Waiting(Box::pin(async move { change(reply.await) })),
            Outcome::SessionOver => Outcome::SessionOver,
        }
    }
}

impl Outcome {
    /// The same, unless it is ESTALE because an object has got another home. Then the reply says which.
    pub fn with_new_homes(self, volume: &Volume, address: Address) -> Outcome {
        let reply: BoxFuture<FopReply> = match self {
            Outcome::Reply(reply) if locate::needs_explaining(volume, &reply) => Box::pin(std::future::ready(reply)),
            Outcome::Waiting(reply) => reply,
            outcome => return outcome,
        };
        let volume = volume.clone();
        Outcome::Waiting(Box::pin(async move {
            match reply.await {
                reply if locate::needs_explaining(&volume, &reply) => {
                    Box::pin(locate::explain(&volume, address, reply)).await
                }
                reply => reply,
            }
        }))
    }
}

impl From<Reply> for Outcome {
    fn from(reply: Reply) -> Outcome {
        match reply {
            Reply::Now(reply) => Outcome::Reply(reply),
            Reply::Later(work) => Outcome::Later(work),
        }
    }
}

/// What the volume's lock section says of a call before it runs.
pub(super) enum Admission {
    Run,
    Failed(Errno),
    /// The client is not known, or not any more.
    SessionOver,
    /// It ran before: answer from its result.
    Again(crate::brick::effect::Outcome),
    /// It runs now: its reply goes here too.
    Join(oneshot::Receiver<FopReply>),
}

impl Volume {
    /// Runs one operation of a client's session.
    pub fn call(&self, client: ClientId, session: u64, header: &CallHeader, fop: Fop) -> Outcome {
        let is_of_set = self.has_replicas() && !matches!(fop, Fop::Renew | Fop::StatFs) && !self.is_without_lease;
        match is_of_set && self.lock().is_replicated(SetId(header.set)) {
            // Each reply gets it when it may go (`gate`).
            true => self.call_in_turn(Called::new(client, session, header, fop)),
            false => self.decide(client, session, header, fop).with_loss(self.loss_of(header.set)),
        }
    }

    /// See `SetEngine::told_loss`.
    fn loss_of(&self, set: u16) -> u64 {
        let mut state = self.has_replicas().then(|| self.lock());
        let replicated = state.as_mut().and_then(|state| state.replicated(SetId(set)));
        match replicated {
            Some(engine) => engine.told_loss(),
            None => self.shared.losses.get(usize::from(set)).copied().unwrap_or(0),
        }
    }

    /// Decides an operation and runs it as far as it goes.
    pub(super) fn decide(&self, client: ClientId, session: u64, header: &CallHeader, fop: Fop) -> Outcome {
        let request = header.request;
        let ask = Ask::new(client, header);
        if gate::holds_back(self, &fop) {
            return Outcome::Reply(FopReply::failed(request, Errno::EHOSTDOWN));
        }
        match self.admit(client, session, header, &fop) {
            Admission::Run => {}
            Admission::Failed(errno) => return Outcome::Reply(FopReply::failed(request, errno)),
            Admission::SessionOver => return Outcome::SessionOver,
            Admission::Again(outcome) => {
                if let Some(outcome) = gate::repeat(self, ask, &fop, &outcome) {
                    return outcome;
                }
                return match &fop {
                    Fop::Write { object, flags, .. } if flags.sync => {
                        self.write_through_again(request, *object, outcome).into()
                    }
                    _ => self.repeat(client, request, fop, outcome),
                };
            }
            Admission::Join(receiver) => return join(request, receiver),
        }
        match gate::sort(self, ask, &fop) {
            Verdict::Run(None) => self.execute(ask, fop),
            Verdict::Run(attr) => self.execute(ask, fop).map(move |reply| FopReply { attr, ..reply }),
            Verdict::Taken(outcome) => outcome,
        }
    }

    /// Runs an admitted operation as far as it goes.
    fn execute(&self, ask: Ask, fop: Fop) -> Outcome {
        let Asker { client, request } = ask.asker;
        if let Some(outcome) = self.run_locks(&ask, &fop) {
            return outcome;
        }
        if let Some(truncation) = self.long_truncation(&ask, &fop) {
            let me = self.clone();
            return self.start(client, request, async move {
                me.shrink(&ask, truncation).await?;
                if gate::is_striped(&me, &fop) {
                    return Err(Errno::EHOSTDOWN.into());
                }
                match me.run_at_once(&ask, &fop) {
                    Some(reply) => Ok(super::turns::reply_of(&me, request, reply.into()).await),
                    None => me.run(ask, fop).await,
                }
            });
        }
        match self.run_at_once(&ask, &fop) {
            Some(reply) => reply.into(),
            None => {
                let me = self.clone();
                self.start(client, request, async move { me.run(ask, fop).await })
            }
        }
    }

    /// Refuses an operation that would not be run now. What ran before, when it was not refused, is answered from its
    /// result: its reply was lost, and what is judged may be its own doing.
    pub fn refuse(&self, client: ClientId, session: u64, header: &CallHeader, fop: Fop, refusal: FopReply) -> Outcome {
        let loss = self.loss_of(header.set);
        let outcome = match self.admit(client, session, header, &fop) {
            // The client has no right to change anything: no set was asked for that, and no disk.
            Admission::Run | Admission::Failed(_) if refusal.result == Err(Errno::EROFS) => Outcome::Reply(refusal),
            // It was judged by what may still be lost.
            Admission::Run | Admission::Failed(_) => {
                match self.gate(&Called::new(client, session, header, fop), refusal) {
                    Ok(reply) => Outcome::Reply(reply),
                    Err(waiting) => Outcome::Waiting(waiting),
                }
            }
            Admission::SessionOver => Outcome::SessionOver,
            Admission::Again(outcome) => self.repeat(client, header.request, fop, outcome),
            Admission::Join(receiver) => join(header.request, receiver),
        };
        outcome.with_loss(loss)
    }

    /// Answers what ran before.
    fn repeat(&self, client: ClientId, request: u64, fop: Fop, outcome: crate::brick::effect::Outcome) -> Outcome {
        let me = self.clone();
        self.start(client, request, async move { me.answer_again(&fop, request, &outcome).await })
    }

    /// Operations on one object at its home.
    fn run_at_once(&self, ask: &Ask, fop: &Fop) -> Option<Reply> {
        let (asker, request) = (ask.asker, ask.asker.request);
        match fop {
            Fop::Fsync { object, data_only } => return Some(self.fsync(request, *object, *data_only)),
            Fop::Write { object, offset, data, flags } if flags.sync => {
                return Some(self.write_through(asker, *object, *offset, data, *flags));
            }
            _ => {}
        }
        let mut state = self.lock();
        if let Fop::Fallocate { object, .. } | Fop::CopyRange { object, .. } = fop {
            // Also where it fails: a part may stay.
            state.clients.changers.note(asker.client, &object.gfid);
        }
        let result = match fop {
            Fop::GetAttr { object } => {
                state.get_attr(request, *object).map(|reply| state.with_others(asker.client, reply))
            }
            Fop::ReadLink { object } => state.read_link(request, *object),
            Fop::Open { object, truncate, wants_descriptor, wants_content, .. } => {
                let opened = state.open_file(ask, *object, *truncate, *wants_descriptor);
                let opened = opened.map(|reply| state.with_others(asker.client, reply));
                opened.map(|reply| if *wants_content { state.with_content(ask, reply) } else { reply })
            }
            Fop::Release { object } => Ok(state.release(asker, *object)),
            Fop::Read { object, offset, size, wants_descriptor } => {
                return Some(state.read(request, *object, (*offset, *size), *wants_descriptor));
            }
            Fop::Write { object, offset, data, flags } => state.write(asker, *object, *offset, data, *flags),
            Fop::Fallocate { object, mode, offset, length } => state.fallocate(ask, *object, *mode, (*offset, *length)),
            Fop::CopyRange { object, offset, source, source_offset, length } => {
                let target = Span { object: *object, offset: *offset };
                state.copy_range(ask, target, Span { object: *source, offset: *source_offset }, *length)
            }
            Fop::Seek { object, offset, whence } => state.seek(request, *object, *offset, *whence),
            Fop::StatFs => state.stat_fs(request),
            Fop::GetXattr { object, name } => state.get_xattr(request, *object, name),
            Fop::ListXattr { object } => state.list_xattr(request, *object),
            Fop::Renew => Ok(super::done(request)),
            _ => return None,
        };
        Some(Reply::of(request, result))
    }

    /// Operations that may concern several sets.
    async fn run(&self, ask: Ask, fop: Fop) -> Ran {
        match fop {
            Fop::LookupOpen { parent, name, wants_content } => {
                let found = self.lookup(ask, parent, &name).await?;
                let mut state = self.lock();
                let reply = state.open_found(&ask, found, wants_content);
                let reply = if reply.opened { state.with_others(ask.asker.client, reply) } else { reply };
                Ok(if wants_content && reply.opened { state.with_content(&ask, reply) } else { reply })
            }
            Fop::SetXattr { object, name, value, flags } => {
                self.change_xattr(ask, object, &name, Some(&value), flags).await
            }
            Fop::RemoveXattr { object, name } => self.change_xattr(ask, object, &name, None, 0).await,
            Fop::ReadDir { directory, after, limit, plus } => {
                Ok(self.read_dir(ask.asker.request, ask.set, directory, after, (limit, plus)).await?)
            }
            make @ Fop::Make { making: Making::File { open: true, .. }, .. } => {
                let made = self.run_names(ask, make).await?;
                let state = self.lock();
                let is_here = made.attr.as_ref().is_some_and(|attr| state.is_here(attr.home));
                Ok(if is_here { state.with_others(ask.asker.client, made) } else { made })
            }
            other => self.run_names(ask, other).await,
        }
    }

    /// Runs an operation as far as it goes now; usually to its end.
    pub(super) fn start(
        &self,
        client: ClientId,
        request: u64,
        operation: impl Future<Output = Ran> + Send + 'static,
    ) -> Outcome {
        let mut reply: BoxFuture<FopReply> = Box::pin(async move {
            match operation.await {
                Ok(reply) => reply,
                Err(Stop::Errno(errno)) => FopReply::failed(request, errno),
                Err(Stop::GoTo(set)) => FopReply { go_to: Some(set), ..FopReply::failed(request, Errno::EIO) },
            }
        });
        match Pin::as_mut(&mut reply).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(reply) => Outcome::Reply(reply),
            Poll::Pending => {
                let me = self.clone();
                self.lock().running.entry((client, request)).or_default();
                Outcome::Waiting(Box::pin(async move {
                    let reply = reply.await;
                    let waiters = me.lock().running.remove(&(client, request)).unwrap_or_default();
                    waiters.into_iter().for_each(|waiter| drop(waiter.send(reply.clone())));
                    reply
                }))
            }
        }
    }
}

/// Answers what runs now when that does.
fn join(request: u64, receiver: oneshot::Receiver<FopReply>) -> Outcome {
    Outcome::Waiting(Box::pin(async move { receiver.await.unwrap_or_else(|_| FopReply::failed(request, Errno::EIO)) }))
}

impl Volume {
    /// A late duplicate in an old connection must not run over newer data, a retry gets the result of the
    /// first try, who knows an old layout or epoch is sent back (PROTOCOL 10, 13; R2).
    pub(super) fn admit(&self, client: ClientId, session: u64, header: &CallHeader, fop: &Fop) -> Admission {
        let mut state = self.lock();
        let (generation, is_elastic) = (state.map.layout.generation, state.map.elastic.is_some());
        let epoch = state.map.sets.get(usize::from(header.set)).map(|set| set.epoch);
        let is_alone = !state.is_replicated(SetId(header.set));
        if state.is_stopped {
            return Admission::Failed(Errno::EIO);
        }
        // What it had is others' by now: nothing of this session may land any more (PROTOCOL 16).
        let known = state.clients.by_id.get_mut(&client).filter(|known| known.session > 0);
        let known = known.filter(|known| !(known.is_evicted || known.is_too_old && is_elastic));
        let Some(known) = known else { return Admission::SessionOver };
        // What waits for a lock is not counted among what is unanswered.
        if known.session > session || (fop.is_mutation() && header.request < known.lowest_unanswered) {
            return Admission::Failed(Errno::ESTALE);
        }
        known.session = session;
        known.seen(header.lowest_unanswered);
        if !fop.is_mutation() {
            let is_refused = state.read_only && matches!(fop, Fop::Open { writes: true, .. });
            let admitted = if is_refused { Err(Errno::EROFS) } else { locate::admit(&mut state, header, fop) };
            return admitted.map_or_else(Admission::Failed, |()| Admission::Run);
        }
        if let Some(outcome) = known.results.get(&header.request).map(|kept| kept.outcome.clone()) {
            let opens = matches!(fop, Fop::Make { making: Making::File { open: true, .. }, .. } | Fop::Open { .. });
            if let Some((gfid, home)) = outcome.object.filter(|_| opens) {
                // The greeting that came before this retry announced only what the client knows to be open.
                state.clients.count_open(client, Gfid(gfid), home, 1);
            }
            return Admission::Again(outcome);
        }
        if let Some(waiters) = state.running.get_mut(&(client, header.request)) {
            let (sender, receiver) = oneshot::channel();
            waiters.push(sender);
            return Admission::Join(receiver);
        }
        if let Err(errno) = locate::admit(&mut state, header, fop) {
            return Admission::Failed(errno);
        }
        match epoch {
            None => Admission::Failed(Errno::EINVAL),
            // Of several members, who leads has judged the epoch (`turns`).
            Some(epoch) if is_alone && header.epoch < epoch => Admission::Failed(Errno::ESTALE),
            // Where the layout changes, each set checks by itself that a name is its own.
            Some(_) if header.generation < generation && !is_elastic => Admission::Failed(Errno::ESTALE),
            Some(_) if state.read_only => Admission::Failed(Errno::EROFS),
            Some(_) => Admission::Run,
        }
    }
}
