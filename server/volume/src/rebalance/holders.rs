//! Files that move while they are open or locked. The destination tells each holder of the new home, with the volume's
//! news. The holder answers with a session handshake that announces its opens and locks, as it does after a failover.
//! Nobody can use the file until every holder has done so or has lost its lease.

use crate::State;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::ClientId;
use std::collections::HashSet;

/// Most files that one message tells of. The next handshake brings the others.
const ARRIVALS_MAX: usize = 4096;

/// The files that wait for a client to announce them.
pub fn arrivals_for(state: &mut State, client: ClientId) -> Vec<ObjectRef> {
    let mut arrivals = Vec::new();
    for engine in state.open_sets() {
        let awaited = engine.transit().awaited.iter().filter(|(_, clients)| clients.contains(&client));
        arrivals.extend(awaited.map(|(gfid, _)| ObjectRef { gfid: *gfid, home: engine.id() }));
    }
    arrivals.truncate(ARRIVALS_MAX);
    arrivals
}

/// A client has announced these objects, with a count of 0 for those that it has closed meanwhile.
pub fn note_announced(state: &mut State, client: ClientId, objects: &[(ObjectRef, u32)]) {
    let mut has_waited = false;
    for engine in state.open_sets().filter(|engine| !engine.transit().awaited.is_empty()) {
        has_waited = true;
        let here = objects.iter().filter(|(object, _)| object.home == engine.id());
        let announced: HashSet<_> = here.map(|(object, _)| object.gfid).collect();
        engine.stop_awaiting(|gfid, holder| *holder == client && announced.contains(gfid));
    }
    // An unlinked file that has arrived may have been closed.
    state.are_orphans_swept &= !has_waited;
}

/// Stops waiting for clients whose lease has ended. Returns whether there are arrivals to tell clients of.
pub fn tick(state: &mut State) -> bool {
    if state.open_sets().any(|engine| engine.take_new_orphans()) {
        state.are_orphans_swept = false;
    }
    if state.open_sets().all(|engine| engine.transit().awaited.is_empty()) {
        return false;
    }
    let (alive, mut has_news) = (state.clients.with_lease(), false);
    for engine in state.open_sets() {
        engine.stop_awaiting(|_, client| !alive.contains(client));
        has_news |= engine.take_arrival_news();
    }
    state.are_orphans_swept = false;
    has_news
}
