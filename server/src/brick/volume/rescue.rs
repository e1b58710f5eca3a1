//! `lost+found` in the volume's root, as fsck(8) has it: where what a loss of power has left without a place goes,
//! each under its gfid, whole. Its owner sees it again there, and may move or remove it like anything else.

use super::names::Seen;
use super::{PeerCall, PeerReply, Volume};
use crate::brick::effect::{Claim, NewObject, Place, Step};
use crate::brick::meta::Meta;
use crate::brick::set::{Look, SetEngine};
use crate::brick::store::BrickStore;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;

const LOST_AND_FOUND: &str = "lost+found";
/// Its permission bits.
const LOST_AND_FOUND_PERM: u32 = 0o700;

impl Volume {
    /// Moves an object that is homed on `set` to `lost+found`; `None` if that cannot be now.
    pub(super) async fn rescue(&self, set: SetId, from: Place, meta: &Meta) -> Result<Option<()>, Errno> {
        let Some(dir) = self.lost_and_found(set).await? else { return Ok(None) };
        match self.ensure_dir(set, dir).await {
            // Somebody has removed it just now, or its home has lost it with the power: the next look makes another.
            Err(Errno::ESTALE) => return Ok(None),
            ensured => ensured?,
        }
        let to = Place::new(dir.gfid, &Name::new(meta.gfid.to_string().into_bytes())?);
        let effect = {
            let mut state = self.lock();
            let now = state.now();
            let engine = state.set(set)?;
            if engine.held.concerns(&meta.gfid) || !engine.store.bears(&meta.gfid, &from.parent(), &from.name)? {
                return Ok(None);
            }
            // Somebody may be removing it, or have given the name to something.
            let is_free = matches!(engine.look(&dir.gfid, &to.name)?, Look::Absent);
            if !is_free || !matches!(engine.takes_entries(&dir.gfid)?, Ok(true)) {
                return Ok(None);
            }
            let path = engine.store.shown_path(&from.parent(), &from.name);
            let gfid = meta.gfid;
            tracing::warn!(%set, %gfid, "a power loss left {path} without a parent directory: it was moved to {LOST_AND_FOUND}");
            let subdirs = i32::from(meta.kind == Kind::Directory);
            let touched = engine.touch_steps(&[(from.parent(), -subdirs), (dir.gfid, subdirs)])?;
            let mut steps = vec![Step::Move { gfid: meta.gfid.0, from, to, replaced: None }];
            steps.extend(touched);
            state.commit(set, None, now, steps, Default::default())?
        };
        self.send_touches(set, &effect).await;
        Ok(Some(()))
    }

    /// Where a directory that is homed on `set` lies, if that is below itself (N4): the power has taken its move out of
    /// another one, and another disk has kept that one's move into it.
    pub(super) async fn place_in_circle(&self, set: SetId, dir: Gfid) -> Result<Option<Place>, Errno> {
        let walk = async {
            let PeerReply::Described(at) = self.peer(set, PeerCall::Describe { dir, is_patient: true }).await? else {
                return Err(Errno::EPROTO);
            };
            Ok(self.is_below(at.parent, dir).await?.then_some(Place { parent: at.parent.gfid.0, name: at.name }))
        };
        match walk.await {
            Err(Errno::ENOENT | Errno::ESTALE) => Ok(None),
            walked => walked,
        }
    }

    /// Rescues such a directory, as `rescue`. Renames beside a walk can look like a circle: it is seen again without them.
    pub(super) async fn break_circle(&self, set: SetId, dir: Gfid) -> Result<Option<()>, Errno> {
        let tx = self.begin(set, 0)?;
        let locked = async {
            self.lock_renames(&tx).await?;
            let Some(place) = self.place_in_circle(set, dir).await? else { return Ok(None) };
            let meta = self.lock().set(set)?.store.meta(&dir)?;
            self.rescue(set, place, &meta).await
        };
        let rescued = locked.await;
        self.unlock_renames(set, tx.id).await;
        self.abort(tx).await;
        rescued
    }

    /// The directory, made if it is not there; `None` if somebody is changing its name. EACCES if it is another's,
    /// or open to others: what comes there may have been in a directory that was not.
    async fn lost_and_found(&self, by: SetId) -> Result<Option<ObjectRef>, Errno> {
        let name = Name::new(LOST_AND_FOUND.as_bytes().to_vec())?;
        let denied = match self.see(Gfid::ROOT, &name, true).await? {
            Seen::Found(found) => {
                let Some(attr) = self.sure_attr_of(found.object).await? else { return Ok(None) };
                let is_ours = attr.kind == Kind::Directory && attr.uid == 0 && attr.perm & 0o077 == 0;
                return if is_ours { Ok(Some(found.object)) } else { Err(Errno::EACCES) };
            }
            Seen::Absent(denied) => denied,
        };
        let (set, root) = {
            let state = self.lock();
            let root = ObjectRef { gfid: Gfid::ROOT, home: state.map.root_home };
            (state.dentry_set(&Gfid::ROOT, &name), root)
        };
        self.ensure_dir(set, root).await?;
        match self.tell(by, set, PeerCall::MakeLostAndFound { denied }).await? {
            PeerReply::Made { gfid } => {
                self.tell_touches(set).await;
                Ok(Some(ObjectRef { gfid, home: set }))
            }
            _ => Ok(None),
        }
    }
}

impl SetEngine {
    /// Makes the directory, if nobody has given its name to something.
    pub(super) fn make_lost_and_found(
        &mut self,
        now: Timestamp,
        denied: Option<(Claim, u64)>,
    ) -> Result<PeerReply, Errno> {
        let name = Name::new(LOST_AND_FOUND.as_bytes().to_vec())?;
        let place = Place::new(Gfid::ROOT, &name);
        let mut steps = Vec::new();
        match self.look(&Gfid::ROOT, name.as_bytes())? {
            Look::Absent => {}
            Look::Claim(claim) if denied == Some((claim, self.name_changes)) => {
                steps.push(Step::DropClaim { place: place.clone(), gfid: claim.gfid });
            }
            Look::Native(_) | Look::Claim(_) | Look::Held(_) => return Ok(PeerReply::Busy),
        }
        let gfid = self.store.choose_gfid();
        let object = NewObject {
            gfid: gfid.0,
            kind: Kind::Directory,
            perm: LOST_AND_FOUND_PERM,
            uid: 0,
            gid: 0,
            project: 0,
            rdev: 0,
            target: Vec::new(),
            access_acl: None,
            default_acl: None,
        };
        steps.push(Step::Make { place, object });
        steps.extend(self.touch_steps(&[(Gfid::ROOT, 1)])?);
        let effect = self.commit(None, now, steps, Default::default())?;
        self.note_touches(&effect, false);
        Ok(PeerReply::Made { gfid })
    }
}
