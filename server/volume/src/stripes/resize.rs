//! Widens and truncates files. Both are the same operation: the home stores a numbered intent, syncs it, applies it to
//! every piece, and clears it. Nothing is ever undone. While an intent is stored, the home holds back calls on the data
//! and attributes of the file. Each such call, and the reaper's tick, sets the completion going again.
//!
//! A truncation that removes no synced data skips the flushes (`unsynced`). Its intent is completed after a crash or a
//! failover too, but dropped after a power loss: it may be an old one then, and the parts may hold newer data.
//!
//! ```text
//!           intent 1                all parts created and synced
//!   plain ───────────▶ resizing ──────────────────────────────────▶ striped
//!                         ▲               intent n + 1                 │
//!                         └────────────────────────────────────────────┘
//! ```

use super::append::{closed, newest_number};
use super::pieces::{self, Action, Found};
use super::{Home, Term};
use crate::namespace::attrs::{check_owner, of};
use crate::{Ask, State, done, replication};
use brickfs_common::attr::{Attr, SetAttr, SetTime, Timestamp, without_suidgid};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{FopReply, ObjectRef};
use brickfs_common::stripes::{FEATURE_UNSYNCED_TRUNCATION, Marker, is_partial, piece_of};
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_records::effect::{Outcome, Step};
use brickfs_records::stripe_record::{Intent, Record, STRIPE_XATTR, unsynced_in};
use brickfs_set::Stop;
use futures::future::{join_all, try_join_all};

/// The parts of a file in order, as they were found just now.
type Parts = Vec<Option<Found>>;

/// How an intent is applied.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Synced,
    Unsynced,
}

impl Home {
    /// Stripes a file that has at most one block, unless it is striped already. Returns the head. The caller has the
    /// file's turn.
    pub(super) async fn widen(&self) -> Result<Found, Stop> {
        let head = self.complete().await?;
        if is_partial(&head.attr) {
            return Ok(head);
        }
        let parts = vec![None; self.stripes.count.into()];
        self.check_sets(&parts, None).await?;
        self.with(|state| {
            let head = self.resizable(state, 0)?;
            let intent = Some(Intent { size: head.attr.size, mtime: head.attr.mtime });
            pieces::store(state, self.file, Record { number: 1, intent, ..Record::default() })
        })?;
        self.apply(parts, Mode::Synced).await?;
        self.with(|state| pieces::read(state, self.file))
    }

    /// Runs a `SetAttr` that sets the size, and opens the file if `opens`.
    pub(super) async fn truncate(&self, ask: &Ask, set: SetAttr, size: u64, opens: bool) -> Result<FopReply, Stop> {
        let _turn = self.turn().await;
        let before = self.complete().await?;
        let term = self.term()?;
        let parts = match is_partial(&before.attr) {
            true => pieces::find_parts(&self.volume, self.stripes, self.file).await?,
            false => vec![None; self.stripes.count.into()],
        };
        // With a part missing the size is not known, and no append is accepted.
        let is_complete = parts.iter().all(Option::is_some);
        let parts_need_sync = if is_complete && !opens && self.may_skip_sync(ask) {
            self.check_cut(&parts, size).await?
        } else {
            self.check_sets(&parts, is_partial(&before.attr).then_some(size)).await?;
            true
        };
        let size_before =
            if is_complete { self.size_after_appends(ask, &before, parts.iter().flatten())? } else { u64::MAX };
        if self.term()? != term {
            // Another primary may have given the parts new permits since the check.
            return Err(Stop::UNAVAILABLE);
        }
        let mode = self.with(|state| {
            let head = self.resizable(state, before.record.number)?;
            let needs_sync = parts_need_sync
                || size_before < head.record.append_end
                || pieces::cuts_synced_data(&self.volume, state, &head, size)?;
            let now = state.now();
            self.set_other_attributes(state, ask, (&head.attr, now), set)?;
            let intent = Some(Intent { size, mtime: time_of(set.mtime, now).unwrap_or(now) });
            let number = newest_number(head.record, parts.iter().flatten()) + 1;
            let record = Record { number, append_end: 0, intent, ..closed(head.record, size_before) };
            let loss = state.set(self.file.home)?.told_loss();
            let step = record.step_with(self.file.gfid, (!needs_sync).then_some(loss))?;
            // The result is kept with the intent, so a repeated request truncates once.
            state.commit(self.file.home, Some(ask.asker), now, vec![step], of(self.file))?;
            Ok(if needs_sync { Mode::Synced } else { Mode::Unsynced })
        })?;
        self.apply(parts, mode).await?;
        self.with(|state| {
            let attr = pieces::read(state, self.file)?.attr;
            if opens {
                state.clients.note_open(ask.asker, self.file.gfid, self.file.home);
            }
            Ok(FopReply { attr: Some(attr), ..done(ask.asker.request) })
        })
    }

    /// Completes a stored intent beside the caller, unless somebody is at it.
    pub(super) fn complete_later(self) {
        let Ok(turn) = self.volume.shared.stripe_turns.of(self.file.gfid).try_lock_owned() else { return };
        let home = Home { volume: self.volume.for_background(), ..self };
        self.volume.world().spawn(Box::pin(async move {
            if let Err(error) = home.complete().await {
                tracing::debug!(gfid = %home.file.gfid, "a striped file cannot be resized yet: {error}");
            }
            drop(turn);
        }));
    }

    /// Completes a stored intent, if there is one, and returns the head. The caller has the file's turn.
    pub(super) async fn complete(&self) -> Result<Found, Stop> {
        let head = self.with(|state| pieces::read(state, self.file))?;
        if Marker::of(&head.attr) != Marker::Resizing {
            return Ok(head);
        }
        if !self.with(|state| self.drop_outdated_intent(state))? {
            self.apply(pieces::find_parts(&self.volume, self.stripes, self.file).await?, Mode::Synced).await?;
        }
        self.with(|state| pieces::read(state, self.file))
    }

    pub(super) fn term(&self) -> Result<Term, Stop> {
        self.with(|state| pieces::term_of(state, self.file.home))
    }

    /// Clears an unsynced intent from before a power loss. Returns whether there was one.
    fn drop_outdated_intent(&self, state: &mut State) -> Result<bool, Stop> {
        let (record, engine) = (pieces::read(state, self.file)?.record, state.set(self.file.home)?);
        let stored = engine.store().xattr(&self.file.gfid, STRIPE_XATTR)?;
        if unsynced_in(&stored).is_none_or(|loss| loss == engine.told_loss()) {
            return Ok(false);
        }
        pieces::store(state, self.file, Record { intent: None, ..record }).map(|()| true)
    }

    /// Whether the client and all nodes can handle an unsynced truncation.
    fn may_skip_sync(&self, ask: &Ask) -> bool {
        let features = self.volume.lock().clients.by_id.get(&ask.asker.client).map_or(0, |client| client.features);
        features & FEATURE_UNSYNCED_TRUNCATION != 0 && self.volume.world().cluster_version() >= CLUSTER_VERSION_0_3
    }

    /// As `check_sets` for a file with all its parts. Returns whether one of them would lose synced data.
    async fn check_cut(&self, parts: &Parts, size: u64) -> Result<bool, Stop> {
        let check = |part: &Found| {
            let size = self.stripes.share(piece_of(part.attr.gfid), size);
            pieces::ask(&self.volume, part.object(), Action::CheckCut { size })
        };
        let checks: Vec<_> = parts.iter().flatten().map(check).collect();
        Ok(try_join_all(checks).await.map_err(moved_meanwhile)?.iter().any(Option::is_some))
    }

    /// An intent blocks the file, so none is stored unless every set has just said that it can do its share. `size` is
    /// the new size of a file that is striped already.
    pub(super) async fn check_sets(&self, parts: &Parts, size: Option<u64>) -> Result<(), Stop> {
        let map = self.volume.lock().map.clone();
        let check = self.stripes.parts().zip(parts).map(|(part, found)| match found {
            Some(found) => Ok((found.object(), false)),
            // Its lost data would turn into zeros.
            None if size.is_some_and(|size| self.stripes.share(part, size) > 0) => Err(Errno::EIO.into()),
            None => Ok((map.place_of_part(self.stripes, self.file, part), true)),
        });
        let places: Vec<(ObjectRef, bool)> = check.collect::<Result<_, Stop>>()?;
        try_join_all(
            places.into_iter().map(|(place, creates)| pieces::ask(&self.volume, place, Action::Check { creates })),
        )
        .await
        .map_err(moved_meanwhile)?;
        Ok(())
    }

    /// The head, if it still has intent `number` as its last one. `Retry`, which makes the client ask again, if it has
    /// not, or if an append has made a plain file too large to be striped.
    fn resizable(&self, state: &mut State, number: u64) -> Result<Found, Stop> {
        let head = pieces::read(state, self.file)?;
        let is_same = head.record.number == number && head.record.intent.is_none();
        if is_same && head.attr.size <= self.stripes.block_bytes { Ok(head) } else { Err(Stop::UNAVAILABLE) }
    }

    /// Applies what a `SetAttr` changes beside the size and the modification time. Repeating it does no harm.
    fn set_other_attributes(
        &self,
        state: &mut State,
        ask: &Ask,
        (before, now): (&Attr, Timestamp),
        set: SetAttr,
    ) -> Result<(), Stop> {
        if set.perm.is_some() || set.uid.is_some() || set.gid.is_some() {
            check_owner(ask, before)?;
        }
        let without_rights = || without_suidgid(before.perm).filter(|_| set.kill_suidgid);
        let (perm, atime) = (set.perm.map(|perm| perm & 0o7777).or_else(without_rights), time_of(set.atime, now));
        if perm.is_none() && set.uid.is_none() && set.gid.is_none() && atime.is_none() {
            return Ok(());
        }
        let gfid = self.file.gfid.0;
        let step = Step::SetAttr { gfid, perm, uid: set.uid, gid: set.gid, size: None, atime, mtime: None };
        state.commit(self.file.home, None, now, vec![step], Outcome::default()).map(drop)
    }

    /// Applies the stored intent to all pieces, and clears it.
    async fn apply(&self, parts: Parts, mode: Mode) -> Result<(), Stop> {
        let before = self.with(|state| pieces::read(state, self.file))?;
        let record = before.record;
        if let Some(intent) = record.intent {
            // An earlier attempt may have resized some parts already.
            let waiting = parts.iter().flatten().filter(|part| part.record.number < record.number);
            let grows = waiting.map(|part| self.size_by(part)).fold(before.attr.size, u64::max) < intent.size;
            if mode == Mode::Synced {
                // Otherwise a power loss could leave a file that is cut in its parts only, or parts that nobody owns.
                pieces::sync(&self.volume, self.file).await?;
            } else if !replication::driver::settle_reply(&self.volume, self.file.home).await {
                return Err(Stop::UNAVAILABLE);
            }
            let share = |piece| Intent { size: self.stripes.share(piece, intent.size), ..intent };
            let head = self.with(|state| {
                let head = self.unchanged(state, record)?;
                pieces::truncate(&self.volume, state, &head, share(0), grows || record.number == 1)?;
                // The head is not synced again, so its new size is durable only through a synced intent.
                match unsynced_in(&state.set(self.file.home)?.store().xattr(&self.file.gfid, STRIPE_XATTR)?) {
                    None => pieces::note_synced_cut(&self.volume, state, self.file, share(0).size),
                    Some(_) => Ok(()),
                }
            });
            let (map, number) = (self.volume.lock().map.clone(), record.number);
            let resize = self.stripes.parts().zip(&parts).filter_map(|(part, found)| {
                let share = share(part);
                let (piece, create_in) = match found {
                    Some(found) => (found.object(), None),
                    // A part that was lost stays missing as long as data is missing with it.
                    None if number > 1 && share.size > 0 => return None,
                    None => (map.place_of_part(self.stripes, self.file, part), Some(map.layout.generation)),
                };
                // Only the unsynced action keeps reserved space. The synced one then has nothing left to do but to sync.
                let keeps_space =
                    grows && found.is_some() && self.volume.world().cluster_version() >= CLUSTER_VERSION_0_3;
                Some(async move {
                    if mode == Mode::Unsynced || keeps_space {
                        pieces::ask(&self.volume, piece, Action::ResizeUnsynced { number, share, grows }).await?;
                    }
                    match mode {
                        Mode::Synced => {
                            pieces::ask(&self.volume, piece, Action::Resize { number, share, create_in }).await
                        }
                        Mode::Unsynced => Ok(None),
                    }
                })
            });
            for answer in join_all(resize).await {
                answer.map_err(moved_meanwhile)?;
            }
            head?;
            let project = before.attr.project;
            if project != 0 && parts.iter().any(|part| part.as_ref().is_none_or(|part| part.attr.project != project)) {
                Box::pin(super::projects::tag_parts(&self.volume, self.file, project)).await?;
            }
        }
        self.with(|state| {
            self.unchanged(state, record)?;
            pieces::store(state, self.file, Record { intent: None, ..record })
        })
    }

    /// The head, unless another primary has changed its record in the meantime.
    pub(super) fn unchanged(&self, state: &mut State, record: Record) -> Result<Found, Stop> {
        Some(pieces::read(state, self.file)?).filter(|head| head.record == record).ok_or(Stop::UNAVAILABLE)
    }
}

fn time_of(time: Option<SetTime>, now: Timestamp) -> Option<Timestamp> {
    time.map(|time| match time {
        SetTime::Now => now,
        SetTime::At(at) => at,
    })
}

/// A part that was found a moment ago and is gone from its set has moved. The next attempt finds it.
pub(super) fn moved_meanwhile(error: Stop) -> Stop {
    if error == Errno::ESTALE { Stop::UNAVAILABLE } else { error }
}
