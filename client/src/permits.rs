//! Tells all nodes the status of a mount with `-o writeback`, and collects their offers.

use crate::router::Router;
use crate::task;
use brickfs_common::fop::Answer;
use brickfs_common::ids::NodeId;
use brickfs_common::writeback::Offer;
use futures::channel::oneshot;
use futures::future::join_all;
use std::collections::BTreeSet;

/// `done` gets what all nodes with an in-sync replica offer together, or `None` if one of them has not answered. Any of
/// them may be the next primary, and has to know the permit by then.
pub(crate) fn announce(router: &Router, done: Box<dyn FnOnce(Option<Offer>) + Send>) {
    let (map, mut offers) = (router.map(), Vec::new());
    let in_sync = map.live_sets().flat_map(|set| set.members.iter().filter(|it| set.in_sync.contains(&it.brick)));
    let mut needed: BTreeSet<NodeId> = in_sync.map(|member| member.node).collect();
    for link in router.all() {
        let (sender, offer) = oneshot::channel();
        offers.extend(link.shared.node().is_some_and(|node| needed.remove(&node)).then_some(offer));
        link.shared.tell_status(Box::new(move |reply| {
            if let Ok(Answer::Data(data)) = reply.result {
                sender.send(Offer::decode(&data)).ok();
            }
        }));
    }
    task::spawn(async move {
        let offers: Option<Vec<Offer>> = join_all(offers).await.into_iter().map(|offer| offer.ok()?).collect();
        done(offers.filter(|_| needed.is_empty()).and_then(|offers| offers.into_iter().reduce(Offer::and)));
    });
}
