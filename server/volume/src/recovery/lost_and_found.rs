//! `lost+found` in the volume's root, as with fsck(8). An object that a power loss has left without a name is linked there
//! under its gfid. Its owner can move or remove it like any other.

use super::nameless;
use crate::namespace::lookup::Seen;
use crate::namespace::{directories, lookup, rename, transaction};
use crate::{PeerCall, PeerReply, Volume};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use brickfs_records::effect::{Claim, NOWHERE, NewObject, Place, Step};
use brickfs_records::meta::Meta;
use brickfs_set::directories::touches;
use brickfs_set::transactions::power_loss;
use brickfs_set::{Look, SetEngine, Stop};

const LOST_AND_FOUND: &str = "lost+found";
/// Its permission bits.
const LOST_AND_FOUND_PERM: u32 = 0o700;

/// Moves an object that is homed on `set` to `lost+found`; `None` if that cannot be now. A file without a name comes
/// from `NOWHERE`.
pub async fn rescue(volume: &Volume, set: SetId, from: Place, meta: &Meta) -> Result<Option<()>, Stop> {
    let Some(dir) = lost_and_found(volume, set).await? else { return Ok(None) };
    match directories::ensure_dir(volume, set, dir).await {
        // Somebody has removed it just now, or its home has lost it with the power: the next look makes another.
        Err(Stop::Failed(Errno::ESTALE)) => return Ok(None),
        ensured => ensured?,
    }
    let to = Place::new(dir.gfid, &Name::new(meta.gfid.to_string().into_bytes())?);
    let effect = {
        let mut state = volume.lock();
        let now = state.now();
        let engine = state.set(set)?;
        let is_unchanged = match from == NOWHERE {
            true => nameless::lost_file(engine, meta.gfid)?.is_some(),
            false => engine.store().bears(&meta.gfid, &from.parent(), &from.name)?,
        };
        if engine.held().concerns(&meta.gfid) || !is_unchanged {
            return Ok(None);
        }
        // Somebody may be removing it, or have given the name to something.
        let is_free = matches!(engine.look(&dir.gfid, &to.name)?, Look::Absent);
        if !is_free || !matches!(engine.takes_entries(&dir.gfid)?, Ok(true)) {
            return Ok(None);
        }
        let gfid = meta.gfid;
        let (step, touched) = if from == NOWHERE {
            tracing::warn!(%set, %gfid, "a file has lost its name: it was moved to {LOST_AND_FOUND}");
            (Step::Link { gfid: gfid.0, place: to.clone() }, engine.touch_steps(&[(dir.gfid, 0)])?)
        } else {
            let path = engine.store().shown_path(&from.parent(), &from.name);
            tracing::warn!(%set, %gfid, "a power loss left {path} without a parent directory: it was moved to {LOST_AND_FOUND}");
            let subdirs = i32::from(meta.kind == Kind::Directory);
            let touched = engine.touch_steps(&[(from.parent(), -subdirs), (dir.gfid, subdirs)])?;
            (Step::Move { gfid: gfid.0, from, to: to.clone(), replaced: None }, touched)
        };
        // The new name may need a claim on another set, and no further pass of a scan has to follow.
        power_loss::note_stray(engine, to);
        let mut steps = vec![step];
        steps.extend(touched);
        let effect = state.commit(set, None, now, steps, Default::default())?;
        state.set(set).into_iter().for_each(power_loss::note_rescued);
        effect
    };
    directories::send_touches(volume, set, &effect).await;
    Ok(Some(()))
}

/// Where a directory that is homed on `set` lies, if that is below itself (N4): the power has taken its move out of
/// another one, and another disk has kept that one's move into it.
pub async fn place_in_circle(volume: &Volume, set: SetId, dir: Gfid) -> Result<Option<Place>, Stop> {
    let walk = async {
        let PeerReply::Described(at) = volume.peer(set, PeerCall::Describe { dir, is_patient: true }).await? else {
            return Err(Errno::EPROTO.into());
        };
        Ok(rename::is_below(volume, at.parent, dir).await?.then_some(Place { parent: at.parent.gfid.0, name: at.name }))
    };
    match walk.await {
        Err(Stop::Failed(Errno::ENOENT | Errno::ESTALE)) => Ok(None),
        walked => walked,
    }
}

/// Rescues such a directory, as `rescue`. Renames beside a walk can look like a circle: it is seen again without them.
pub async fn break_circle(volume: &Volume, set: SetId, dir: Gfid) -> Result<Option<()>, Stop> {
    let tx = transaction::begin(volume, set, 0)?;
    let locked = async {
        rename::lock_renames(volume, &tx).await?;
        let Some(place) = place_in_circle(volume, set, dir).await? else { return Ok(None) };
        let meta = volume.lock().set(set)?.store().meta(&dir)?;
        rescue(volume, set, place, &meta).await
    };
    let rescued = locked.await;
    rename::unlock_renames(volume, set, tx.id).await;
    transaction::abort(volume, tx).await;
    rescued
}

/// The directory, made if it is not there; `None` if somebody is changing its name. EACCES if it is another's,
/// or open to others: what comes there may have been in a directory that was not.
async fn lost_and_found(volume: &Volume, by: SetId) -> Result<Option<ObjectRef>, Stop> {
    let name = Name::new(LOST_AND_FOUND.as_bytes().to_vec())?;
    let denied = match lookup::see(volume, Gfid::ROOT, &name, true).await? {
        Seen::Found(found) => {
            let Some(attr) = volume.sure_attr_of(found.object).await? else { return Ok(None) };
            let is_ours = attr.kind == Kind::Directory && attr.uid == 0 && attr.perm & 0o077 == 0;
            return if is_ours { Ok(Some(found.object)) } else { Err(Errno::EACCES.into()) };
        }
        Seen::Absent(denied) => denied,
    };
    let (set, root) = {
        let state = volume.lock();
        let root = ObjectRef { gfid: Gfid::ROOT, home: state.map.root_home };
        (state.dentry_set(&Gfid::ROOT, &name), root)
    };
    directories::ensure_dir(volume, set, root).await?;
    match volume.tell(by, set, PeerCall::MakeLostAndFound { denied }).await? {
        PeerReply::Made { gfid } => {
            directories::tell_touches(volume, set).await;
            Ok(Some(ObjectRef { gfid, home: set }))
        }
        _ => Ok(None),
    }
}

/// Makes the directory, if nobody has given its name to something.
pub fn make_lost_and_found(
    engine: &mut SetEngine,
    now: Timestamp,
    denied: Option<(Claim, u64)>,
) -> Result<PeerReply, Stop> {
    let name = Name::new(LOST_AND_FOUND.as_bytes().to_vec())?;
    let place = Place::new(Gfid::ROOT, &name);
    let mut steps = Vec::new();
    match engine.look(&Gfid::ROOT, name.as_bytes())? {
        Look::Absent => {}
        Look::Claim(claim) if denied == Some((claim, engine.name_changes())) => {
            steps.push(Step::DropClaim { place: place.clone(), gfid: claim.gfid });
        }
        Look::Native(_) | Look::Claim(_) | Look::Held(_) => return Ok(PeerReply::Busy),
    }
    let gfid = engine.store().choose_gfid();
    let object = NewObject {
        gfid: gfid.0,
        kind: Kind::Directory,
        perm: LOST_AND_FOUND_PERM,
        uid: 0,
        gid: 0,
        project: engine.store().meta(&Gfid::ROOT)?.project,
        rdev: 0,
        target: Vec::new(),
        access_acl: None,
        default_acl: None,
    };
    steps.push(Step::Make { place, object });
    steps.extend(engine.touch_steps(&[(Gfid::ROOT, 1)])?);
    let effect = engine.commit(None, now, steps, Default::default())?;
    touches::note(engine, &effect, false);
    Ok(PeerReply::Made { gfid })
}
