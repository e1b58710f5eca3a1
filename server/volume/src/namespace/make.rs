//! Creates files, directories, symbolic links and special files. Each is one effect on the dentry set, which becomes the
//! new object's home (N5; PROTOCOL 27).

use super::lookup::{Found, Seen};
use super::transaction::ATTEMPTS_MAX;
use super::{directories, lookup, unnamed};
use crate::rebalance::overflow;
use crate::rebalance::owner::owner_of;
use crate::sessions::writeback;
use crate::{Ask, Ran, State, Volume, done, known};
use brickfs_common::acl::compute_inherited;
use brickfs_common::attr::{Kind, without_suidgid};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{FopReply, Making, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use brickfs_common::stripes::is_partial;
use brickfs_common::writeback::{Queued, complete_gfid};
use brickfs_records::effect::{Claim, Effect, NewObject, Outcome, Place, Step};
use brickfs_set::commit::Change;
use brickfs_set::{Look, Retry, Stop};
use brickfs_store::BrickStore;

/// A setgid directory hands its group on.
const SETGID: u32 = 0o2000;
/// How often another set is chosen for an object because the last choice has filled up.
const CHOICES_MAX: usize = 4;

/// What is to be made.
pub struct Order<'a> {
    pub ask: &'a Ask,
    pub parent: ObjectRef,
    pub name: &'a Name,
    pub making: &'a Making,
    perm: u32,
    umask: u32,
}

/// What came of an attempt on the dentry set.
enum Attempt {
    Made(Box<Effect>, ObjectRef),
    /// Something is there, or a transaction holds the name or closes the directory.
    InTheWay,
}

pub async fn make(
    volume: &Volume,
    ask: Ask,
    parent: ObjectRef,
    name: &Name,
    making: Making,
    (perm, umask): (u32, u32),
) -> Ran {
    if parent.gfid == Gfid::ROOT && name.is_reserved_in_root() {
        return Err(Errno::EPERM.into());
    }
    if let Some(Queued { gfid, time, .. }) = ask.queued
        && gfid != complete_gfid(gfid, (parent.gfid, name), time)
    {
        return Err(Errno::EINVAL.into());
    }
    let set = owner_of(volume, parent.gfid, name).await?;
    let order = Order { ask: &ask, parent, name, making: &making, perm, umask };
    if making == Making::UnnamedFile {
        return Box::pin(unnamed::make(volume, &order, set)).await;
    }
    // A mount that has chosen the gfid has predicted the home too.
    let may_overflow = ask.queued.is_none() && overflow::applies_to(volume, &making);
    let is_asked = lookup::check_asked(volume, &ask, set).is_ok();
    for _ in 0..CHOICES_MAX {
        let home = match (is_asked, may_overflow) {
            (true, true) => overflow::choose(volume, set).await?,
            (false, true) => {
                let state = volume.lock();
                (state.overflow.is_full(set) && overflow::takes_files(&state.map, ask.set)).then_some(ask.set)
            }
            (_, false) => None,
        };
        let ran = match is_asked && home.is_none() {
            true => make_on_owner(volume, &order, set).await,
            false => Box::pin(make_elsewhere(volume, &order, set, home.filter(|home| *home != set))).await,
        };
        if !matches!(ran, Err(Stop::Failed(Errno::ENOSPC)))
            || ask.queued.is_some()
            || !Box::pin(overflow::reconsider(volume, (set, home.unwrap_or(set)))).await
        {
            return ran;
        }
        lookup::check_asked(volume, &ask, set)?;
    }
    Err(Errno::ENOSPC.into())
}

/// Makes the object on the dentry set of its name.
async fn make_on_owner(volume: &Volume, order: &Order<'_>, set: SetId) -> Ran {
    let Order { ask, parent, name, making, .. } = *order;
    let mut denied = None;
    loop {
        directories::ensure_dir(volume, set, parent).await?;
        let attempt = try_make(&mut volume.lock(), set, order, denied)?;
        match attempt {
            Attempt::Made(effect, object) => {
                let fresh = directories::send_touches(volume, set, &effect).await;
                return Ok(volume.reply_names(ask, Some(object), parent, None, &fresh).await);
            }
            Attempt::InTheWay => match lookup::see(volume, parent.gfid, name, true).await? {
                Seen::Found(found) => return make_existing(volume, ask, parent, &found, making).await,
                Seen::Absent(claim) => denied = claim,
            },
        }
    }
}

/// A make that is not done on the dentry set `owner`. That has sent it on because the object that bears the name is
/// here, or because it is nearly full and `home` takes its new files. Or the client has used another layout.
async fn make_elsewhere(volume: &Volume, order: &Order<'_>, owner: SetId, home: Option<SetId>) -> Ran {
    for attempt in 0..ATTEMPTS_MAX {
        if let Seen::Found(found) = lookup::see(volume, order.parent.gfid, order.name, true).await? {
            return make_existing(volume, order.ask, order.parent, &found, order.making).await;
        }
        let Some(home) = home else { return Err(Stop::Redirect(owner)) };
        lookup::check_asked(volume, order.ask, home)?;
        if let Some(reply) = overflow::make(volume, order, (owner, home), attempt).await? {
            return Ok(reply);
        }
    }
    Err(Retry::Unavailable.into())
}

/// O_CREAT of a name that exists. The caller's kernel takes the file for new and has checked no permission: so it is
/// opened for root, and for an owner who may read and write it. Others get EEXIST, and look it up.
async fn make_existing(volume: &Volume, ask: &Ask, parent: ObjectRef, found: &Found, making: &Making) -> Ran {
    if ask.queued.is_some_and(|queued| queued.gfid == found.object.gfid) {
        // This request has run before, and its stored result is gone.
        lookup::check_asked(volume, ask, found.object.home)?;
        if let Making::File { open: true, .. } = making {
            open_existing(&mut volume.lock(), ask, found.object, false)?;
        }
        return Ok(volume.reply_names(ask, Some(found.object), parent, None, &[]).await);
    }
    let Making::File { open, exclusive: false, truncate } = making else { return Err(Errno::EEXIST.into()) };
    match found.kind {
        Kind::File => {}
        Kind::Directory => return Err(Errno::EISDIR.into()),
        Kind::Symlink | Kind::Fifo | Kind::Socket | Kind::CharDevice | Kind::BlockDevice => {
            return Err(Errno::EEXIST.into());
        }
    }
    lookup::check_asked(volume, ask, found.object.home)?;
    let attr = volume.lock().set(found.object.home)?.store().attr(&found.object.gfid)?;
    if ask.uid != 0 && (ask.uid != attr.uid || attr.perm & 0o600 != 0o600) {
        return Err(Errno::EEXIST.into());
    }
    // Only an `Open` truncates all pieces of a striped file.
    if *truncate && is_partial(&attr) {
        return Err(Errno::EEXIST.into());
    }
    if *open {
        writeback::note_open(&mut volume.lock(), ask, found.object.gfid);
        open_existing(&mut volume.lock(), ask, found.object, *truncate)?;
    }
    Ok(volume.reply_names(ask, Some(found.object), parent, None, &[]).await)
}

/// Makes the object if nothing is in the way. `denied` is a claim that its home has denied, as of
/// `SetEngine::name_changes`.
fn try_make(state: &mut State, set: SetId, order: &Order<'_>, denied: Option<(Claim, u64)>) -> Result<Attempt, Stop> {
    let (parent, name) = (order.parent.gfid, order.name);
    let mut steps = Vec::with_capacity(3);
    let engine = state.settled(set)?;
    if engine.transit().map.is_some() {
        engine.transit().check_owner(set, &Place::new(parent, name))?;
    }
    if engine.takes_entries(&parent)? != Ok(true) {
        // It was closed while the set's word that it is there waited for other members (PROTOCOL 9).
        return Ok(Attempt::InTheWay);
    }
    match engine.look(&parent, name.as_bytes())? {
        Look::Absent => {}
        Look::Claim(claim) if denied == Some((claim, engine.name_changes())) => {
            steps.push(Step::DropClaim { place: Place::new(parent, name), gfid: claim.gfid });
        }
        Look::Native(_) | Look::Claim(_) | Look::Held(_) => return Ok(Attempt::InTheWay),
    }
    let object = choose_object(state.set(set)?.store(), order)?;
    let made = ObjectRef { gfid: Gfid(object.gfid), home: set };
    let subdirs_delta = i32::from(object.kind == Kind::Directory);
    steps.push(Step::Make { place: Place::new(parent, name), object });
    steps.extend(state.set(set)?.touch_steps(&[(parent, subdirs_delta)])?);
    let outcome = Outcome { object: known(made), parent: known(order.parent), ..Outcome::default() };
    let time = state.now();
    let change = Change::new(Some(order.ask.asker), time, steps, outcome).with_queued(order.ask.queued);
    let effect = state.commit_change(set, change)?;
    if let Making::File { open: true, .. } = order.making {
        state.clients.note_open(order.ask.asker, made.gfid, set);
    }
    Ok(Attempt::Made(Box::new(effect), made))
}

/// Decides a new object: what it inherits is computed here from the directory as this set has it,
/// never by the client (PROTOCOL 27).
pub fn choose_object(store: &mut dyn BrickStore, order: &Order<'_>) -> Result<NewObject, Stop> {
    let parent_attr = store.attr(&order.parent.gfid)?;
    let default_acl = store.default_acl(&order.parent.gfid)?;
    let (kind, target, rdev) = match order.making {
        Making::File { .. } | Making::UnnamedFile => (Kind::File, Vec::new(), 0),
        Making::Directory => (Kind::Directory, Vec::new(), 0),
        Making::Symlink(target) => (Kind::Symlink, target.to_vec(), 0),
        Making::Record(kind, rdev) => (*kind, Vec::new(), *rdev),
    };
    let is_directory = kind == Kind::Directory;
    let mut inherited = compute_inherited(default_acl.as_deref(), order.perm & 0o7777, order.umask, is_directory);
    if kind == Kind::Symlink {
        (inherited.perm, inherited.access) = (0o777, None);
    }
    let hands_group_on = parent_attr.perm & SETGID != 0;
    if hands_group_on && is_directory {
        inherited.perm |= SETGID;
    }
    let gfid = match order.ask.queued {
        Some(queued) if store.meta(&queued.gfid).is_ok() => return Err(Errno::EEXIST.into()),
        Some(queued) => queued.gfid,
        None => store.choose_gfid(),
    };
    Ok(NewObject {
        gfid: gfid.0,
        kind,
        perm: inherited.perm,
        uid: order.ask.uid,
        gid: if hands_group_on { parent_attr.gid } else { order.ask.gid },
        project: parent_attr.project,
        rdev,
        target,
        access_acl: inherited.access,
        default_acl: inherited.default,
    })
}

/// Opens a file for the client; with `truncate` cuts it to nothing first.
pub fn open_existing(state: &mut State, ask: &Ask, object: ObjectRef, truncate: bool) -> Result<FopReply, Stop> {
    let asker = ask.asker;
    if state.set(object.home)?.transit().is_sealed(&object.gfid) {
        return Err(Stop::UNAVAILABLE);
    }
    if truncate {
        let time = state.now();
        let before = state.set(object.home)?.store().attr(&object.gfid)?;
        let step = Step::SetAttr {
            gfid: object.gfid.0,
            perm: without_suidgid(before.perm).filter(|_| ask.uid != 0),
            uid: None,
            gid: None,
            size: Some(0),
            atime: None,
            mtime: Some(time),
        };
        let outcome = Outcome { object: known(object), ..Outcome::default() };
        state.commit(object.home, Some(asker), time, vec![step], outcome)?;
    }
    state.clients.note_open(asker, object.gfid, object.home);
    Ok(FopReply { attr: Some(state.set(object.home)?.store().attr(&object.gfid)?), ..done(asker.request) })
}
