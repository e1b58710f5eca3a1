//! The last wait of a request: its reply must not show a change while another mount can still use the old state from its
//! cache. That applies to reads and retries as well as to the change itself.

use crate::request::{Outcome, Request};
use brickfs_common::fop::{Fop, FopReply};
use brickfs_set::Stop;
use brickfs_set::leases::Wait;

/// Makes a change known as its mount's own on all sets, so that it does not wait for that mount's acknowledgement.
pub fn note_author(request: &mut Request) {
    let (client, number) = (request.client, request.number());
    let is_own = request.fop.is_mutation() && request.volume.leases().with(|table| table.will_apply(client, number));
    request.volume.author = is_own.then_some(client);
}

/// Holds a reply for the recalls that concern the objects of the request or of the reply.
pub fn hold(request: Request, outcome: Outcome) -> Outcome {
    match outcome {
        // These show nothing, and a renewal carries the acknowledgements.
        _ if matches!(request.fop, Fop::Renew | Fop::Release { .. } | Fop::StatFs) => outcome,
        Outcome::Reply(mut reply) => match wait_of(&request, &mut reply) {
            None => Outcome::Reply(reply),
            wait => Outcome::Waiting(Box::pin(send_after(wait, reply))),
        },
        Outcome::Waiting(reply) => Outcome::Waiting(Box::pin(hold_later(request, reply))),
        Outcome::Later(work) => Outcome::Later(Box::new(move || Box::pin(hold_later(request, work())))),
        Outcome::SessionOver => Outcome::SessionOver,
    }
}

async fn hold_later(request: Request, reply: impl Future<Output = FopReply>) -> FopReply {
    let mut reply = reply.await;
    send_after(wait_of(&request, &mut reply), reply).await
}

async fn send_after(wait: Option<Wait>, reply: FopReply) -> FopReply {
    let Some(wait) = wait else { return reply };
    wait.end().await.err().map(|stop| stop.reply(reply.request)).unwrap_or(reply)
}

fn wait_of(request: &Request, reply: &mut FopReply) -> Option<Wait> {
    let leases = request.volume.leases();
    if let Fop::Read { object, .. } = request.fop
        && leases.with(|table| table.take_access(request.client, request.number()))
        && reply.result.is_ok()
    {
        // The reader keeps its lease, so it needs the new access time.
        reply.attr = request.volume.lock().attr_at_home(object).ok().or(reply.attr.take());
    }
    if matches!(Stop::of_reply(reply), Some(Stop::Retry(_) | Stop::Redirect(_))) {
        return None;
    }
    let named = request.fop.objects().into_iter().flatten().map(|object| object.gfid);
    let wait = leases.wait(|table| table.awaited_about(|| named.chain(reply.gfids_mut().map(|gfid| *gfid)).collect()));
    (!wait.is_over()).then_some(wait)
}
