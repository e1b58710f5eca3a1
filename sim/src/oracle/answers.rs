//! Compares the answers to a script's name operations with the effect logs and with the final tree.

use super::tree::Tree;
use crate::cluster::Cluster;
use crate::script::*;
use brickfs_common::fop::Making;
use brickfs_common::ids::Gfid;

/// A request that succeeded ran once, and one that failed did not run (R6). ESTALE meant that something was gone.
pub fn check(stage: &Stage, tree: &Tree) {
    let Cluster { scenario, manager, .. } = &*stage.cluster;
    // Power losses, heals, rotations and moves drop or copy records.
    if manager.any_may_lose()
        || scenario.replicas > 1
        || scenario.segment_records.is_some()
        || stage.map().elastic.is_some()
    {
        return;
    }
    let log: Vec<_> = (0..scenario.sets as u16).flat_map(|set| stage.log(set)).collect();
    for client in &stage.clients {
        for (request, fop, errno) in client.answers.take() {
            let records = log.iter().filter(|effect| effect.client() == Some(client.id()) && effect.request == request);
            let runs: i32 = records.map(|effect| if effect.outcome.aborted { -1 } else { 1 }).sum();
            let allowed = match &fop {
                Fop::Lookup { .. } => 0..=0,
                Fop::Make { making, .. } if [NEW_FILE, Making::Directory].contains(making) => 1..=1,
                Fop::Link { .. } | Fop::Unlink { .. } | Fop::Rmdir { .. } => 1..=1,
                // These may find that there is nothing to do.
                Fop::Make { .. } | Fop::Rename { .. } => 0..=1,
                _ => continue,
            };
            if !errno.map_or(allowed, |_| 0..=0).contains(&runs) {
                stage.cluster.fail(format!("{fop:?} ran {runs} times and was answered with {errno:?}"));
            }
            if errno == Some(Errno::ESTALE) && fop.objects().iter().flatten().all(|it| tree.accounts_for(&it.gfid)) {
                stage.cluster.fail(format!("{fop:?} was answered with ESTALE, although its objects exist"));
            }
        }
    }
}

/// A claim leads to a listed name, or nowhere (N3).
pub async fn check_claims(stage: &Stage<'_>, tree: &Tree) {
    for (gfid, text) in stage.map().live_sets().flat_map(|set| stage.brick(set.id.0).claims.into_keys()) {
        let (text, path) = (String::from_utf8_lossy(&text), tree.names.get(&gfid).map_or("", |paths| &paths[0]));
        let home =
            if gfid == Gfid::ROOT { Some(stage.map().root_home) } else { tree.attrs.get(&gfid).map(|it| it.home) };
        if let Some(home) = home
            && let Ok(found) = stage.clients[0].call(lookup((ObjectRef { gfid, home }, &text))).await
            && !tree.names.get(&found.reply.attr.unwrap().gfid).is_some_and(|it| it.contains(&format!("{path}/{text}")))
        {
            stage.cluster.fail(format!("{path}/{text} can be looked up, but is not listed (N3)"));
        }
    }
}
