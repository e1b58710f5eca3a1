//! A set of which all members lost power is looked through by who leads it (PROTOCOL 8, 19). That it is to be is kept by all
//! its members, as the record of a transaction that nobody decides: whoever leads next goes on, also where the one that began
//! is gone for good. Until the record is there, the mark on the leader's brick says it.

use super::Volume;
use super::mend::Mended;
use super::peer::Context;
use crate::brick::effect::Step;
use crate::brick::set::SetEngine;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{SetId, TxId};
use std::collections::BTreeMap;
use tokio::time::Instant;

/// The record. No transaction has this id.
const UNSEEN: TxId = TxId([0xfe; 16]);

impl SetEngine {
    /// Whether all members have lost power, and nobody has looked through the set since.
    pub fn is_unseen(&self) -> bool {
        self.store.is_unseen() || self.has_record()
    }

    fn has_record(&self) -> bool {
        self.held.get(&UNSEEN).is_some()
    }

    /// Whether the brick is to be looked through here: one that is alone, or leads a set of which all had lost power. Other
    /// members are made equal to that one.
    pub fn is_to_be_looked_through(&self) -> bool {
        match &self.replica {
            None => self.store.lost_power(),
            // Also one that will lead once it has a lease: `volume status` shows it.
            Some(replica) => replica.is_primary() && self.is_unseen(),
        }
    }

    /// Lets all members know. EHOSTDOWN: not now.
    pub(super) fn record_unseen(&mut self, context: &Context) -> Result<(), Errno> {
        if self.has_record() {
            return Ok(());
        }
        let step = Step::Prepare { tx: UNSEEN, part: 0, coordinator: self.id, items: Vec::new() };
        self.commit(None, context.now, vec![step], Default::default())?;
        self.held.hold(UNSEEN, self.id, Vec::new(), 1);
        Ok(())
    }

    /// The set has been looked through.
    pub(super) fn note_seen(&mut self, context: &Context) -> Result<(), Errno> {
        self.finish_part(context, &UNSEEN, false, &[])?;
        self.store.note_unseen(false);
        Ok(())
    }
}

impl Volume {
    /// A set that an operator has reset goes back in time, and with it names and directories of what lives on other sets:
    /// all of them are looked through.
    pub fn note_resets(&self, map: &VolumeMap) {
        let mut state = self.lock();
        if map.sets.len() == 1
            || state.map.sets.iter().zip(&map.sets).all(|(old, new)| old.last_reset == new.last_reset)
        {
            return;
        }
        for engine in state.bricks() {
            if engine.replica.as_ref().is_some_and(|replica| map.sets.iter().any(|set| set.primary == replica.me)) {
                engine.store.note_unseen(true);
            }
        }
        state.scans.schedule_soon(Instant::now());
    }

    /// Looks through the bricks on a thread of its own, if power may have been lost.
    pub fn mend_beside(&self) {
        let mut state = self.lock();
        let context = state.peer_context();
        // Each with since when it is led here.
        let mut concerned = BTreeMap::new();
        for engine in state.open_sets().filter(|engine| engine.is_to_be_looked_through()) {
            concerned.insert(engine.id, engine.replica.as_ref().map(|replica| replica.since_epoch));
            if engine.replica.is_some()
                && let Err(error) = engine.record_unseen(&context)
            {
                tracing::info!(set = %engine.id, "the other replicas do not know yet that a recovery scan is running: {error}");
            }
        }
        if concerned.is_empty() {
            return;
        }
        if std::mem::replace(&mut state.scans.is_running, true) {
            return state.scans.schedule_soon(Instant::now());
        }
        drop(state);
        self.world().run_apart("brick-mend", Box::pin(self.clone().look_at(concerned)));
    }

    async fn look_at(self, concerned: BTreeMap<SetId, Option<u64>>) {
        tracing::info!("power may have been lost: starting a recovery scan");
        for set in concerned.keys() {
            // With the record on all members the mark here is needed no more: it would stay if another member went on.
            if self.settle_reply(*set).await
                && let Some(engine) = self.lock().replicated(*set)
                && engine.has_record()
            {
                engine.store.note_unseen(false);
            }
        }
        let Mended { total, is_done } = self.mend().await;
        let mut state = self.lock();
        state.scans.is_running = false;
        if !is_done {
            tracing::warn!(mended = total, "the recovery scan could not check or repair everything: scanning again");
            return state.scans.schedule_again(Instant::now());
        }
        tracing::info!(mended = total, "the recovery scan has finished");
        let context = state.peer_context();
        let mut is_noted = true;
        for engine in state.bricks() {
            let Some(since) = concerned.get(&engine.id) else { continue };
            match &engine.replica {
                None => engine.store.note_mended(),
                // It was led by another one meanwhile, and not looked at here.
                Some(replica) if !replica.leads || Some(replica.since_epoch) != *since => continue,
                Some(_) => is_noted &= engine.note_seen(&context).is_ok(),
            }
            engine.in_doubt = false;
        }
        if !is_noted {
            state.scans.schedule_again(Instant::now());
        }
    }
}
