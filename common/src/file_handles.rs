//! File handles: how a mount asks a set for an object by its inode number.
//!
//! The kernel's handle for a FUSE inode is its number and a generation, and the kernel passes on only the number. The
//! query travels as a `GetXattr` of a reserved name on a placeholder gfid, which keeps the public `Fop` unchanged.

use crate::errno::Errno;
use crate::fop::{Answer, Fop, ObjectRef};
use crate::ids::{Gfid, SetId};
use crate::name::Name;
use bytes::Bytes;

/// Feature of a server: it answers this client's queries.
pub const FEATURE_FILE_HANDLES: u64 = 1 << 17;

const QUERY_NAME: &[u8] = b"trusted.brickfs.find-inode";

/// The query for an inode number, addressed to one set.
pub fn query(set: SetId, ino: u64) -> Fop {
    let object = ObjectRef { gfid: Gfid(u128::from(ino).to_be_bytes()), home: set };
    Fop::GetXattr { object, name: Bytes::from_static(QUERY_NAME) }
}

/// The inode number that an operation asks for, if it is a query.
pub fn queried_inode(fop: &Fop) -> Option<u64> {
    match fop {
        Fop::GetXattr { object, name } if name == QUERY_NAME && object.gfid != Gfid::ROOT => {
            u128::from_be_bytes(object.gfid.0).try_into().ok()
        }
        _ => None,
    }
}

/// The generation in an object's handle: random bits that are not part of its inode number.
pub fn generation(gfid: Gfid) -> u32 {
    u32::from_be_bytes([gfid.0[2], gfid.0[3], gfid.0[4], gfid.0[5]])
}

/// An object that a query has found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Located {
    /// The object and its home.
    pub object: ObjectRef,
    /// The parent and name of a directory.
    pub place: Option<(ObjectRef, Name)>,
}

/// Encodes a set's answer: nothing if it is not the home, otherwise the object, and for a directory its parent and name.
pub fn encode(located: Option<Located>) -> Answer {
    let bytes_of = |object: ObjectRef| [&object.gfid.0[..], &object.home.0.to_le_bytes()].concat();
    Answer::Data(match located {
        None => Bytes::new(),
        Some(Located { object, place: None }) => bytes_of(object).into(),
        Some(Located { object, place: Some((parent, name)) }) => {
            [&bytes_of(object)[..], &bytes_of(parent), name.as_bytes()].concat().into()
        }
    })
}

/// Decodes a set's answer.
pub fn decode(answer: Answer) -> Result<Option<Located>, Errno> {
    let Answer::Data(data) = answer else { return Err(Errno::EPROTO) };
    if data.is_empty() {
        return Ok(None);
    }
    let (object, rest) = split_object(&data)?;
    if rest.is_empty() {
        return Ok(Some(Located { object, place: None }));
    }
    let (parent, name) = split_object(rest)?;
    Ok(Some(Located { object, place: Some((parent, Name::new(name.to_vec())?)) }))
}

fn split_object(bytes: &[u8]) -> Result<(ObjectRef, &[u8]), Errno> {
    let (gfid, rest) = bytes.split_first_chunk().ok_or(Errno::EPROTO)?;
    let (home, rest) = rest.split_first_chunk().ok_or(Errno::EPROTO)?;
    Ok((ObjectRef { gfid: Gfid(*gfid), home: SetId(u16::from_le_bytes(*home)) }, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handles_and_answers_keep_their_format() {
        let gfid: Gfid = "00112233-4455-6677-8899-aabbccddeeff".parse().unwrap();
        assert_eq!((gfid.ino(), generation(gfid)), (0x8899_aabb_ccdd_eeff, 0x2233_4455));
        let place = Some((ObjectRef { gfid: Gfid::ROOT, home: SetId(1) }, Name::new(b"dir".to_vec()).unwrap()));
        let located = Some(Located { object: ObjectRef { gfid, home: SetId(2) }, place });
        let bytes = Bytes::from([&gfid.0[..], &[2, 0], &Gfid::ROOT.0, &[1, 0], b"dir"].concat());
        assert_eq!(encode(located.clone()), Answer::Data(bytes.clone()));
        assert_eq!(decode(Answer::Data(bytes.slice(..20))), Err(Errno::EPROTO));
        assert_eq!(decode(Answer::Data(bytes)), Ok(located));
    }

    #[test]
    fn reading_the_reserved_attribute_of_a_real_object_is_not_a_query() {
        assert_eq!(queried_inode(&query(SetId(0), u64::MAX)), Some(u64::MAX));
        for gfid in [Gfid::ROOT, Gfid([7; 16])] {
            let object = ObjectRef { gfid, home: SetId(0) };
            assert_eq!(queried_inode(&Fop::GetXattr { object, name: Bytes::from_static(QUERY_NAME) }), None);
        }
    }
}
