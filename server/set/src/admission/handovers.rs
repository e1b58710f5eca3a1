//! The steps by which a rebalance changes a set's `Transit`. Those that remove an obstacle wake the parked requests.

use super::transit::{Dirty, Leaving, Transit, Withheld};
use crate::leases::recalls;
use crate::{SetEngine, Stop};
use brickfs_common::ids::{ClientId, Gfid, TxId};
use brickfs_common::leases::LeaseKey;
use brickfs_records::effect::{Item, Place};
use brickfs_records::handover::Role;
use std::collections::BTreeSet;

impl SetEngine {
    /// The objects on their way to or from other sets.
    pub fn transit(&self) -> &Transit {
        &self.transit
    }

    /// Rebuilds what is in transit from the transactions on the brick.
    pub(crate) fn restore_transit(&mut self) {
        let mut transit = Transit { map: self.transit.map.take(), has_garbage: true, ..Transit::default() };
        for (tx, commitment) in self.coordinator().unfinished() {
            if let Some((_, gfid, _)) = commitment.handover() {
                transit.leaving.insert(gfid, Leaving::new(tx, true));
                transit.withheld.insert(tx, Withheld::Recovered);
            }
        }
        for (tx, _) in self.held().decided_elsewhere(self.id) {
            let finished = self.held().get(&tx).filter(|holding| holding.is_finished);
            for (gfid, arrival) in finished.iter().flat_map(|holding| &holding.items).filter_map(Item::arrival) {
                transit.await_holders(gfid, &arrival.holders);
            }
        }
        self.transit = transit;
    }

    /// Notes from now on which names these objects gain.
    pub fn follow_names(&mut self, objects: &BTreeSet<Gfid>) {
        self.transit.followed = objects.iter().map(|gfid| (*gfid, BTreeSet::new())).collect();
    }

    /// Notes from now on which data of an object changes.
    pub fn begin_departure(&mut self, tx: TxId, gfid: Gfid) {
        self.transit.leaving.insert(gfid, Leaving::new(tx, false));
    }

    /// `Retry` if a failover has ended the handover.
    fn departure(&mut self, tx: TxId, gfid: Gfid) -> Result<&mut Leaving, Stop> {
        self.transit.leaving.get_mut(&gfid).filter(|leaving| leaving.tx == tx).ok_or(Stop::UNAVAILABLE)
    }

    /// The data that has changed since the last call.
    pub fn take_dirty(&mut self, tx: TxId, gfid: Gfid) -> Result<Dirty, Stop> {
        Ok(std::mem::take(&mut self.departure(tx, gfid)?.dirty))
    }

    /// Changes how many more bytes of a departing file may be written. `None` is no limit.
    pub fn throttle_writers(&mut self, gfid: Gfid, change: impl FnOnce(u64) -> Option<u64>) -> Result<(), Stop> {
        let leaving = self.transit.leaving.get_mut(&gfid).ok_or(Stop::UNAVAILABLE)?;
        leaving.allowance = change(leaving.allowance.unwrap_or(0));
        self.wake_parked();
        Ok(())
    }

    /// Lets no further transaction take a name from a departing object.
    pub fn keep_names(&mut self, gfid: Gfid) {
        self.transit.leaving.entry(gfid).and_modify(|leaving| leaving.keeps_names = true);
    }

    /// Recalls the cache leases on a departing object, and grants no more.
    pub fn end_leases(&mut self, tx: TxId, gfid: Gfid) -> Result<(), Stop> {
        self.departure(tx, gfid)?.refuses_leases = true;
        recalls::recall_key(self, LeaseKey::Object(gfid));
        Ok(())
    }

    /// Holds all requests for a departing object.
    pub fn seal(&mut self, tx: TxId, gfid: Gfid) -> Result<(), Stop> {
        self.departure(tx, gfid).map(|leaving| leaving.is_sealed = true)
    }

    /// Keeps other sets from learning of the commit of a handover.
    pub fn withhold(&mut self, tx: TxId, why: Withheld) {
        self.transit.withheld.insert(tx, why);
    }

    /// Changes the reason for that if it is `from`, and returns whether it was.
    pub fn switch_withheld(&mut self, tx: TxId, from: Withheld, to: Withheld) -> bool {
        self.transit.withheld.get_mut(&tx).filter(|why| **why == from).map(|why| *why = to).is_some()
    }

    /// The object has left, or stays.
    pub fn end_departure(&mut self, tx: TxId, gfid: Gfid) {
        if self.departure(tx, gfid).is_ok() {
            self.transit.leaving.remove(&gfid);
        }
        self.transit.withheld.remove(&tx);
        self.wake_parked();
    }

    /// Accepts data for a staged file from this round of copying on.
    pub fn receive_round(&mut self, gfid: Gfid, round: u32) {
        self.transit.receiving.insert(gfid, round);
    }

    /// Accepts no more. Returns whether the file was being received.
    pub fn end_receiving(&mut self, gfid: Gfid) -> bool {
        self.transit.receiving.remove(&gfid).is_some()
    }

    /// A transaction with these items has been finished or aborted here.
    pub fn note_arrivals(&mut self, items: &[Item], is_committed: bool) {
        for item in items {
            let Item::Handover { gfid, role } = item else { continue };
            self.end_receiving(Gfid(*gfid));
            self.transit.has_garbage |= !is_committed;
            if let (Role::Arrive(arrival), true) = (role, is_committed) {
                self.note_arrived_names(&arrival.places);
                self.transit.await_holders(Gfid(*gfid), &arrival.holders);
                let is_part = self.transit.map.as_ref().is_some_and(|map| map.is_part(Gfid(*gfid)));
                self.transit.has_new_orphans |= arrival.places.is_empty() && !is_part;
            }
        }
    }

    /// The cached listings of these names' directories are out of date.
    pub fn note_arrived_names(&mut self, places: &[Place]) {
        self.transit.grown.extend(places.iter().map(Place::parent));
    }

    /// The directories in which names have arrived since the last call.
    pub fn take_grown(&mut self) -> BTreeSet<Gfid> {
        std::mem::take(&mut self.transit.grown)
    }

    /// Stops waiting for the holders that have announced an arrived file, or have lost their lease.
    pub fn stop_awaiting(&mut self, is_done: impl Fn(&Gfid, &ClientId) -> bool) {
        self.transit.awaited.retain(|gfid, clients| {
            clients.retain(|client| !is_done(gfid, client));
            !clients.is_empty()
        });
        self.wake_parked();
    }

    /// Whether files with holders have arrived since the last call.
    pub fn take_arrival_news(&mut self) -> bool {
        std::mem::take(&mut self.transit.has_news)
    }

    /// Whether deleted files have arrived since the last call.
    pub fn take_new_orphans(&mut self) -> bool {
        std::mem::take(&mut self.transit.has_new_orphans)
    }

    /// Notes whether staged files of aborted handovers may be left, and returns what was noted before.
    pub fn note_garbage(&mut self, may_be_left: bool) -> bool {
        std::mem::replace(&mut self.transit.has_garbage, may_be_left)
    }
}
