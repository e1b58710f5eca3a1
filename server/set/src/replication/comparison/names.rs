//! Lists a directory page by page, and digests the names that any replica has listed.

use super::{Brick, Reply};
use crate::Stop;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::name::Name;
use brickfs_replication::key::Key;
use brickfs_store::heal::OpenDir;
use brickfs_store::limit::Limit;
use brickfs_store::unreadable::is_damage;
use brickfs_store::walker::{Area, Found, Names, Walker};

/// A name costs two seeks: one for its inode, and one for its handle.
const PAGE_NAMES: Limit<usize> = Limit { real: 128, small: 32 };

type Page = Vec<Vec<u8>>;

/// An open directory with its latest page, whose reply may have been lost.
pub struct Listing {
    dir: Gfid,
    names: Names,
    number: u64,
    page: Page,
}

/// Opens a directory. One that is missing or damaged has no names.
pub(in super::super) fn open(brick: &mut impl Brick, dir: &Gfid) -> Result<OpenDir, Stop> {
    Ok(try_open(brick, dir)?.ok().flatten())
}

fn try_open(brick: &mut impl Brick, dir: &Gfid) -> Result<Result<OpenDir, Errno>, Stop> {
    Walker::new(&brick.path()?, &[], *dir).warm(&[Found { gfid: *dir, area: Area::Dirs }]);
    match brick.with(|store| store.dir_to_list(dir))? {
        Err(error) if matches!(error.0, libc::EMFILE | libc::ENFILE | libc::ENOMEM) => Err(error.into()),
        opened => Ok(opened),
    }
}

/// Succeeds if a listing has failed at damage on a working disk. The brick reports that.
pub(super) fn note_damage(brick: &mut impl Brick, error: Errno) -> Result<(), Stop> {
    let noted =
        brick.with(|store| (is_damage(error) && store.check_disk().is_ok()).then(|| store.note_needs_fsck()))?;
    noted.ok_or(error.into())
}

/// Answers `Ask::List`, in the order of the disk.
///
/// Once a listing has failed at damage, the session's further ones skip it. What they miss is found in those of the other
/// replicas. Each session has to meet the damage itself, or it would seem to have disproved the brick's report.
pub(super) fn list(
    brick: &mut impl Brick,
    (kept, skips_damage): (&mut Option<Listing>, &mut bool),
    dir: Gfid,
    number: u64,
) -> Result<Reply, Stop> {
    let mut names = match kept.take().filter(|listing| listing.dir == dir) {
        _ if number == 0 => match try_open(brick, &dir)? {
            Ok(opened) => Names::new(dir, opened).with_claims(&brick.path()?).skipping_damage(*skips_damage),
            Err(_) => return Ok(Reply::Unreadable),
        },
        Some(listing) if listing.number == number => return Ok(Reply::Names(kept.insert(listing).page.clone())),
        Some(listing) if listing.number + 1 == number => listing.names,
        _ => return Ok(Reply::Lost),
    };
    let page = match names.step(PAGE_NAMES.get()) {
        Ok(page) => page.unwrap_or_default(),
        Err(error) => {
            note_damage(brick, error)?;
            *skips_damage = true;
            return Ok(Reply::Lost);
        }
    };
    Ok(Reply::Names(kept.insert(Listing { dir, names, number, page }).page.clone()))
}

/// Validates a page from another node.
pub(super) fn checked(names: Page) -> Result<Page, Errno> {
    let is_valid = names.len() <= PAGE_NAMES.get() && names.iter().all(|name| Name::new(name.clone()).is_ok());
    is_valid.then_some(names).ok_or(Errno::EINVAL)
}

/// Those of the names that a listing of this brick would not have.
pub(super) fn missing(brick: &mut impl Brick, dir: &Gfid, mut names: Page) -> Result<Page, Stop> {
    let (scanner, opened) = (brick.scanner()?, open(brick, dir)?);
    names.retain(|name| !scanner.probe_name(dir, &opened, name));
    Ok(names)
}

/// The digest of what each name leads to. A damaged one equals no other.
pub(in super::super) fn digests(brick: &mut impl Brick, dir: &Gfid, names: Page) -> Result<Vec<(Vec<u8>, u128)>, Stop> {
    let (scanner, opened) = (brick.scanner()?, open(brick, dir)?);
    for name in &names {
        scanner.probe_name(dir, &opened, name);
    }
    let digests = brick.each(&names, |store, name| {
        store.digest(&Key::Entry { parent: *dir, name: name.clone() }).unwrap_or_else(|_| rand::random())
    })?;
    Ok(names.into_iter().zip(digests).collect())
}
