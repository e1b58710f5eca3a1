//! The rights that a POSIX access ACL gives to a user of a `--squash-root` client. The server knows the groups of nobody, and
//! of other users only that they are not in root's group. See "ACCESS CHECK ALGORITHM" in acl(5).

use crate::PeerReply;
use crate::namespace::permissions::NOBODY;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_store::BrickStore;

const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
/// The attribute's value begins with a version number.
const HEADER_BYTES: usize = 4;
const USER: u16 = 0x02;
const GROUP_OBJ: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;

/// Answers `PeerCall::AccessAcl`.
pub fn read(store: &mut dyn BrickStore, gfid: &Gfid) -> Result<PeerReply, Errno> {
    let mut xattrs = store.image(gfid)?.xattrs.into_iter();
    Ok(PeerReply::AccessAcl(xattrs.find(|(name, _)| name == ACCESS_ACL).map(|(_, acl)| acl)))
}

/// The read, write and execute bits that a user who is not the owner can have. `gid` is the object's group.
pub fn rights_of(acl: &[u8], who: u32, gid: u32) -> u32 {
    let (mut mask, mut user, mut groups, mut other) = (0o7, None, None, 0);
    let may_be_in = |group: u32| if who == NOBODY { group == NOBODY } else { group != 0 };
    for entry in acl.get(HEADER_BYTES..).unwrap_or_default().as_chunks::<8>().0 {
        let (rights, id) = (u32::from(entry[2] & 0o7), u32::from_le_bytes([entry[4], entry[5], entry[6], entry[7]]));
        match u16::from_le_bytes([entry[0], entry[1]]) {
            USER if id == who => user = Some(rights),
            GROUP_OBJ if may_be_in(gid) => *groups.get_or_insert(0) |= rights,
            GROUP if may_be_in(id) => *groups.get_or_insert(0) |= rights,
            MASK => mask = rights,
            OTHER => other = rights,
            _ => {}
        }
    }
    match (user, groups) {
        (Some(rights), _) => rights & mask,
        (None, Some(rights)) if who == NOBODY => rights & mask,
        // The user may be in any of these groups, or in none.
        (None, rights) => rights.unwrap_or(0) & mask | other,
    }
}
