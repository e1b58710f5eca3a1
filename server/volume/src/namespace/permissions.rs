//! Checks permissions for clients whose root is squashed. The client's kernel normally does that, but it lets root do
//! everything, so the server checks these calls again by the object's mode.
//!
//! For root, mapped to user and group 65534, the check is exact. The groups of other users are not known here, so only a
//! call that no group membership could allow is refused. That keeps root's files closed to a client that claims another
//! UID. An access ACL counts like the mode (`acl_rights`).
//!
//! Opens are not remembered: each read and write is checked against the current mode, and the owner is never refused.

use super::lookup::Seen;
use super::{acl_rights, lookup};
use crate::{PeerCall, PeerReply, Volume};
use brickfs_common::attr::{Attr, Kind, SetAttr, SetTime};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use brickfs_set::Stop;

/// Who root is for the volume where a client's root is nobody.
pub const NOBODY: u32 = 65_534;

const READ: u32 = 4;
const WRITE: u32 = 2;
const EXECUTE: u32 = 1;
const STICKY: u32 = 0o1000;
const SETGID: u32 = 0o2000;

type Checked = Result<(), Stop>;

/// Whether a user may do this.
pub async fn judge(volume: &Volume, who: u32, fop: &Fop) -> Checked {
    match fop {
        Fop::Lookup { parent, .. } | Fop::LookupOpen { parent, .. } => {
            may(&attr_to_check(volume, who, *parent).await?, who, EXECUTE)
        }
        Fop::ReadDir { directory, .. } => may(&attr_to_check(volume, who, *directory).await?, who, READ),
        Fop::Make { parent, name, making, perm, .. } => check_make(volume, who, *parent, name, (making, *perm)).await,
        Fop::Unlink { parent, name } | Fop::Rmdir { parent, name } => check_removal(volume, who, *parent, name).await,
        Fop::Rename { parent, name, new_parent, new_name, flags } => {
            check_removal(volume, who, *parent, name).await?;
            if parent.gfid != new_parent.gfid {
                check_move(volume, who, *parent, name).await?;
                if flags.exchange {
                    check_move(volume, who, *new_parent, new_name).await?;
                }
            }
            check_removal(volume, who, *new_parent, new_name).await
        }
        Fop::Link { object, new_parent, .. } => {
            check_open(&attr_to_check(volume, who, *object).await?, who, true)?;
            may(&attr_to_check(volume, who, *new_parent).await?, who, WRITE | EXECUTE)
        }
        Fop::Open { object, truncate, writes, .. } => {
            check_open(&attr_to_check(volume, who, *object).await?, who, *truncate || *writes)
        }
        Fop::Read { object, .. } | Fop::Seek { object, .. } => {
            check_open(&attr_to_check(volume, who, *object).await?, who, false)
        }
        Fop::Write { object, .. } | Fop::Fallocate { object, .. } => {
            let attr = attr_to_check(volume, who, *object).await?;
            check_open(&attr, who, true)?;
            // Only the home of a striped file can drop setuid. The client has to ask it before it writes to a part.
            let gives_rights = brickfs_common::attr::without_suidgid(attr.perm).is_some() || attr.has_capability;
            if gives_rights && attr.gfid != object.gfid { Err(Errno::EREMOTE.into()) } else { Ok(()) }
        }
        Fop::CopyRange { object, source, .. } => {
            check_open(&attr_to_check(volume, who, *source).await?, who, false)?;
            check_open(&attr_to_check(volume, who, *object).await?, who, true)
        }
        Fop::SetAttr { object, set } => check_change(&attr_to_check(volume, who, *object).await?, who, set),
        Fop::SetXattr { object, name, .. } | Fop::RemoveXattr { object, name } => {
            check_xattr(&attr_to_check(volume, who, *object).await?, who, name, true)
        }
        _ if brickfs_common::quota::report::queried_object(fop).is_some() => Ok(()),
        Fop::GetXattr { object, name } => check_xattr(&attr_to_check(volume, who, *object).await?, who, name, false),
        Fop::GetAttr { .. } | Fop::ReadLink { .. } | Fop::ListXattr { .. } | Fop::StatFs | Fop::Renew => Ok(()),
        Fop::Release { .. } | Fop::Fsync { .. } | Fop::SyncFs => Ok(()),
        // A handshake can announce any file as open.
        Fop::Lock { object, kind: Some(_), .. } => {
            let attr = attr_to_check(volume, who, *object).await?;
            check_open(&attr, who, false).or(check_open(&attr, who, true))
        }
        Fop::Lock { .. } | Fop::TestLock { .. } => Ok(()),
        Fop::CancelLock { .. } => Ok(()),
    }
}

/// By the object's home: a copy of a directory has the mode of its making. If the object has an access ACL, the bits for
/// group and others are replaced by the rights that it gives to `who`.
async fn attr_to_check(volume: &Volume, who: u32, object: ObjectRef) -> Result<Attr, Stop> {
    // A part is judged by the mode of its file, which is elsewhere than expected only after a move.
    if let Some(stripes) = volume.stripes().filter(|_| brickfs_common::stripes::piece_of(object.gfid) != 0) {
        let attr = volume.sure_attr_of(stripes.file_of(object)).await?.ok_or(Errno::ESTALE)?;
        return with_acl(volume, who, attr.home, attr).await;
    }
    let is_root = object.gfid == Gfid::ROOT;
    let home = if is_root { volume.lock().map.root_home } else { object.home };
    let attr = match ask_in_order(volume, home, PeerCall::GetAttr { gfid: object.gfid }).await? {
        PeerReply::Attr(Some(attr)) if attr.home == home || is_root => *attr,
        _ => return Err(Errno::ESTALE.into()),
    };
    with_acl(volume, who, home, attr).await
}

async fn with_acl(volume: &Volume, who: u32, home: SetId, attr: Attr) -> Result<Attr, Stop> {
    if !attr.has_acl || attr.uid == who {
        return Ok(attr);
    }
    let acl = match ask_in_order(volume, home, PeerCall::AccessAcl { gfid: attr.gfid }).await {
        Ok(PeerReply::AccessAcl(acl)) => acl,
        // The home's node speaks peer protocol 1. Judge by the mode, as that release does: the group bits are the ACL's
        // mask, which grants nothing to nobody.
        Err(Stop::Failed(Errno::EOPNOTSUPP)) if who == NOBODY => {
            return Ok(Attr { perm: attr.perm & (!0o70 | attr.perm << 3), ..attr });
        }
        Err(Stop::Failed(Errno::EOPNOTSUPP)) => None,
        Ok(_) => return Err(Errno::EPROTO.into()),
        Err(errno) => return Err(errno),
    };
    // Without one, `has_acl` stood for a default ACL.
    let Some(acl) = acl else { return Ok(attr) };
    let rights = acl_rights::rights_of(&acl, who, attr.gid);
    Ok(Attr { perm: attr.perm & !0o77 | rights << 3 | rights, ..attr })
}

/// A set of this node answers at once, so that calls are judged in their order. What the answer stands on is waited for
/// before a reply goes.
async fn ask_in_order(volume: &Volume, set: SetId, question: PeerCall) -> Result<PeerReply, Stop> {
    match volume.is_here(set) {
        true => volume.answer_here(set, &question).await,
        false => volume.peer(set, question).await,
    }
}

/// What a name leads to, with its attributes.
async fn named(volume: &Volume, who: u32, parent: ObjectRef, name: &Name) -> Result<Option<Attr>, Stop> {
    match lookup::see(volume, parent.gfid, name, false).await? {
        Seen::Found(found) => Ok(Some(attr_to_check(volume, who, found.object).await?)),
        Seen::Absent(_) => Ok(None),
    }
}

async fn check_make(
    volume: &Volume,
    who: u32,
    parent: ObjectRef,
    name: &Name,
    (making, perm): (&Making, u32),
) -> Checked {
    if matches!(making, Making::Record(Kind::CharDevice | Kind::BlockDevice, _)) {
        return Err(Errno::EPERM.into()); // root's alone
    }
    let directory = attr_to_check(volume, who, parent).await?;
    if let Making::File { exclusive: false, truncate, .. } = making
        && let Some(there) = named(volume, who, parent, name).await?
    {
        // It is opened instead; for writing too, which each write asks again.
        may(&directory, who, EXECUTE)?;
        return check_open(&there, who, *truncate);
    }
    if perm & directory.perm & SETGID != 0
        && is_foreign_group(who, directory.gid)
        && !matches!(making, Making::Directory)
    {
        return Err(Errno::EPERM.into()); // a program of that group
    }
    may(&directory, who, WRITE | EXECUTE)
}

/// For what gets another parent: of a directory `..` changes.
async fn check_move(volume: &Volume, who: u32, parent: ObjectRef, name: &Name) -> Checked {
    let moved = named(volume, who, parent, name).await?.filter(|moved| moved.kind == Kind::Directory);
    moved.map_or(Ok(()), |moved| may(&moved, who, WRITE))
}

/// For a name that goes, or is replaced.
async fn check_removal(volume: &Volume, who: u32, parent: ObjectRef, name: &Name) -> Checked {
    let directory = attr_to_check(volume, who, parent).await?;
    may(&directory, who, WRITE | EXECUTE)?;
    if directory.perm & STICKY == 0 || directory.uid == who {
        return Ok(());
    }
    match named(volume, who, parent, name).await? {
        Some(there) if there.uid != who => Err(Errno::EPERM.into()),
        _ => Ok(()),
    }
}

/// Whether a user is surely not of a group.
fn is_foreign_group(who: u32, gid: u32) -> bool {
    gid == 0 || who == NOBODY && gid != NOBODY
}

/// Whether a user has all these rights to an object; one whose groups are not known, whether it may have.
fn may(attr: &Attr, who: u32, wanted: u32) -> Checked {
    let has = |shift: u32| attr.perm >> shift & wanted == wanted;
    let is_allowed = match (attr.uid == who, who == NOBODY) {
        (true, _) => has(6),
        (false, true) if attr.gid == NOBODY => has(3),
        (false, true) => has(0),
        // Nobody is of root's group.
        (false, false) => has(0) || attr.gid != 0 && has(3),
    };
    if is_allowed { Ok(()) } else { Err(Errno::EACCES.into()) }
}

/// For contents: a program that may be run is read for it, and its owner may have opened it before its mode said so.
fn check_open(attr: &Attr, who: u32, writes: bool) -> Checked {
    if attr.uid == who {
        return Ok(());
    }
    match writes {
        true => may(attr, who, WRITE),
        false => may(attr, who, READ).or(may(attr, who, EXECUTE)),
    }
}

fn check_change(attr: &Attr, who: u32, set: &SetAttr) -> Checked {
    let is_owner = attr.uid == who;
    let gives_away = set.uid.is_some_and(|to| to != who)
        || set.gid.is_some_and(|to| is_foreign_group(who, to))
        || is_foreign_group(who, attr.gid)
            && attr.kind != Kind::Directory
            && set.perm.is_some_and(|perm| perm & SETGID != 0);
    let is_owners = set.perm.is_some() || set.uid.is_some() || set.gid.is_some();
    if gives_away || is_owners && !is_owner {
        return Err(Errno::EPERM.into());
    }
    if set.size.is_some() {
        check_open(attr, who, true)?;
    }
    let times = [set.atime, set.mtime];
    if times.iter().flatten().any(|time| *time != SetTime::Now) && !is_owner && set.size.is_none() {
        return Err(Errno::EPERM.into());
    }
    if times.iter().any(Option::is_some) && !is_owner { may(attr, who, WRITE) } else { Ok(()) }
}

fn check_xattr(attr: &Attr, who: u32, name: &[u8], writes: bool) -> Checked {
    if name.starts_with(b"user.") {
        let is_plain = matches!(attr.kind, Kind::File | Kind::Directory);
        return match (is_plain, writes) {
            (false, _) => Err(Errno::EPERM.into()),
            (true, true) => may(attr, who, WRITE),
            (true, false) => may(attr, who, READ),
        };
    }
    match (writes, name.starts_with(b"trusted.")) {
        // Access lists are the owner's, capabilities root's.
        (true, false) if name.starts_with(b"system.posix_acl_") && attr.uid == who => Ok(()),
        (true, _) => Err(Errno::EPERM.into()),
        (false, true) => Err(Errno::ENODATA.into()),
        (false, false) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::attr::Timestamp;

    fn attr(uid: u32, gid: u32, perm: u32) -> Attr {
        Attr { perm, uid, gid, ..Attr::empty(Gfid([1; 16]), SetId(0), Kind::File) }
    }

    #[test]
    fn nobody_has_the_rights_of_its_class_alone() {
        assert_eq!(may(&attr(0, 0, 0o770), NOBODY, READ), Err(Errno::EACCES.into()));
        assert_eq!(may(&attr(0, 0, 0o774), NOBODY, READ), Ok(()));
        assert_eq!(may(&attr(0, 0, 0o774), NOBODY, READ | WRITE), Err(Errno::EACCES.into()));
        assert_eq!(may(&attr(NOBODY, 0, 0o077), NOBODY, READ), Err(Errno::EACCES.into()), "the owner's class counts");
        assert_eq!(may(&attr(0, NOBODY, 0o640), NOBODY, READ), Ok(()));
        assert_eq!(may(&attr(0, NOBODY, 0o604), NOBODY, READ), Err(Errno::EACCES.into()), "the group's class counts");
    }

    #[test]
    fn contents_are_read_to_run_and_the_owners_always() {
        assert_eq!(check_open(&attr(0, 0, 0o711), NOBODY, false), Ok(()));
        assert_eq!(check_open(&attr(0, 0, 0o711), NOBODY, true), Err(Errno::EACCES.into()));
        assert_eq!(check_open(&attr(NOBODY, 0, 0), NOBODY, true), Ok(()));
        assert_eq!(check_open(&attr(0, 0, 0o600), NOBODY, false), Err(Errno::EACCES.into()));
    }

    #[test]
    fn nobody_changes_what_is_its_own_and_gives_nothing_away() {
        let (others, own) = (attr(0, 0, 0o666), attr(NOBODY, NOBODY, 0o600));
        let change = |attr: &Attr, set: SetAttr| check_change(attr, NOBODY, &set);
        let none = SetAttr::default();
        assert_eq!(change(&others, SetAttr { perm: Some(0o777), ..none }), Err(Errno::EPERM.into()));
        assert_eq!(change(&others, SetAttr { uid: Some(NOBODY), ..none }), Err(Errno::EPERM.into()), "taken");
        assert_eq!(change(&own, SetAttr { uid: Some(0), ..none }), Err(Errno::EPERM.into()), "given away");
        assert_eq!(change(&own, SetAttr { gid: Some(0), ..none }), Err(Errno::EPERM.into()));
        assert_eq!(change(&own, SetAttr { perm: Some(0o777), ..none }), Ok(()));
        let (setgid, inherited) = (SetAttr { perm: Some(0o2755), ..none }, attr(NOBODY, 42, 0o755));
        assert_eq!((change(&own, setgid), change(&inherited, setgid)), (Ok(()), Err(Errno::EPERM.into())));
        assert_eq!(change(&others, SetAttr { size: Some(0), ..none }), Ok(()));
        assert_eq!(change(&attr(0, 0, 0o644), SetAttr { size: Some(0), ..none }), Err(Errno::EACCES.into()));
        assert_eq!(change(&others, SetAttr { mtime: Some(SetTime::Now), ..none }), Ok(()));
        let past = Some(SetTime::At(Timestamp::default()));
        assert_eq!(change(&others, SetAttr { mtime: past, ..none }), Err(Errno::EPERM.into()));
        assert_eq!(change(&own, SetAttr { mtime: past, ..none }), Ok(()));
    }

    #[test]
    fn attributes_of_others_are_closed_to_nobody() {
        let (others, own) = (attr(0, 0, 0o644), attr(NOBODY, 0, 0o644));
        assert_eq!(check_xattr(&others, NOBODY, b"user.x", false), Ok(()));
        assert_eq!(check_xattr(&others, NOBODY, b"user.x", true), Err(Errno::EACCES.into()));
        assert_eq!(check_xattr(&own, NOBODY, b"user.x", true), Ok(()));
        assert_eq!(check_xattr(&others, NOBODY, b"system.posix_acl_access", true), Err(Errno::EPERM.into()));
        assert_eq!(check_xattr(&own, NOBODY, b"system.posix_acl_access", true), Ok(()));
        assert_eq!(check_xattr(&own, NOBODY, b"security.capability", true), Err(Errno::EPERM.into()));
        assert_eq!(check_xattr(&own, NOBODY, b"trusted.x", true), Err(Errno::EPERM.into()));
        assert_eq!(check_xattr(&own, NOBODY, b"trusted.x", false), Err(Errno::ENODATA.into()));
        assert_eq!(check_xattr(&others, NOBODY, b"security.capability", false), Ok(()));
    }

    #[test]
    fn of_others_what_no_group_could_allow_is_refused() {
        assert_eq!(may(&attr(0, 0, 0o700), 1_000, READ), Err(Errno::EACCES.into()), "root's own");
        assert_eq!(may(&attr(0, 5, 0o640), 1_000, READ), Ok(()), "it may be of the group");
        assert_eq!(may(&attr(0, 5, 0o624), 1_000, READ | WRITE), Err(Errno::EACCES.into()), "of one class");
        assert_eq!(may(&attr(1_000, 5, 0o077), 1_000, READ), Err(Errno::EACCES.into()));
        assert_eq!(check_open(&attr(1_000, 5, 0), 1_000, true), Ok(()));
        assert_eq!(may(&attr(0, 0, 0o640), 1_000, READ), Err(Errno::EACCES.into()), "nobody is of root's group");
        assert_eq!(may(&attr(0, 0, 0o604), 1_000, READ), Ok(()));
        let change = |owner: u32, set: SetAttr| check_change(&attr(owner, 5, 0o666), 1_000, &set);
        let none = SetAttr::default();
        assert_eq!(change(0, SetAttr { perm: Some(0o4777), ..none }), Err(Errno::EPERM.into()));
        assert_eq!(change(1_000, SetAttr { perm: Some(0o4777), ..none }), Ok(()));
        assert_eq!(
            change(1_000, SetAttr { uid: Some(0), ..none }),
            Err(Errno::EPERM.into()),
            "a program of root's is made so"
        );
        assert_eq!(change(1_000, SetAttr { gid: Some(7), ..none }), Ok(()), "one of its groups");
        assert_eq!(change(1_000, SetAttr { gid: Some(0), ..none }), Err(Errno::EPERM.into()));
        let of_root_s_group = |perm| check_change(&attr(1_000, 0, 0o755), 1_000, &SetAttr { perm: Some(perm), ..none });
        assert_eq!((of_root_s_group(0o2755), of_root_s_group(0o755)), (Err(Errno::EPERM.into()), Ok(())));
        assert_eq!(check_xattr(&attr(1_000, 5, 0o644), 1_000, b"security.capability", true), Err(Errno::EPERM.into()));
    }
}
