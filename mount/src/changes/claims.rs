//! What orders the changes in the backlog, and what every other request has to wait for.

use brickfs_client::mistakes::Mistake;
use brickfs_common::fop::Fop;
use brickfs_common::ids::Gfid;
use brickfs_common::name::Name;
use brickfs_common::writeback::Tag;

/// Something that changes are ordered by.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Subject {
    /// Keeps removals and other changes in their order. So a crash cannot lose both a copy and its source.
    Mount,
    /// An object. For a directory that includes its entries.
    Object(Gfid),
    Name(Gfid, Name),
}

/// How a subject is used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    Add,
    Remove,
    /// Needs only the object itself, whatever happens to its entries. No change has this access.
    Observe,
    Exclusive,
}

impl Access {
    /// Whether a later claim need not wait for this one.
    pub fn admits(self, later: Access) -> bool {
        self != Access::Exclusive && (later == self || later == Access::Observe)
    }
}

pub type Claims = Vec<(Subject, Access)>;

/// All changes of an object.
pub fn of_object(gfid: Gfid) -> Claims {
    vec![(Subject::Object(gfid), Access::Exclusive)]
}

/// The claims of a change in the backlog that creates, alters, removes or releases `object`.
pub fn of_change(fop: &Fop, object: Gfid) -> Claims {
    let access = if matches!(fop, Fop::Unlink { .. } | Fop::Rmdir { .. }) { Access::Remove } else { Access::Add };
    let mut claims = of_object(object);
    claims.extend(fop.is_mutation().then_some((Subject::Mount, access)));
    if let Fop::Make { parent, name, .. } | Fop::Unlink { parent, name } | Fop::Rmdir { parent, name } = fop {
        claims.push((Subject::Object(parent.gfid), access));
        claims.push((Subject::Name(parent.gfid, name.clone()), Access::Exclusive));
    }
    claims
}

/// What a request has to wait for that does not go through the backlog. The cache may not answer it before that either.
/// `tag` is that of the mount's private directories, whose entries may have changes that no name leads to.
pub fn of_request(fop: &Fop, tag: Option<Tag>) -> Claims {
    let objects = fop.objects().into_iter().flatten().map(|object| Subject::Object(object.gfid));
    let access = match fop {
        Fop::Lookup { .. } | Fop::LookupOpen { .. } | Fop::GetXattr { .. } | Fop::ListXattr { .. } => Access::Observe,
        Fop::Rename { .. } => Access::Observe,
        Fop::Fsync { .. } if Mistake::FsyncSkipsBacklog.is_planted() => return Claims::new(),
        _ => Access::Exclusive,
    };
    let mut claims: Claims = objects.map(|subject| (subject, access)).collect();
    let is_private = tag.zip(fop.objects()[0]).is_some_and(|(tag, object)| tag.has_directory(object.gfid));
    let (additions, all) = ((Subject::Mount, Access::Remove), (Subject::Mount, Access::Exclusive));
    match fop {
        Fop::Lookup { parent, name } | Fop::LookupOpen { parent, name, .. } => {
            claims.push((Subject::Name(parent.gfid, name.clone()), Access::Exclusive));
            claims.extend(is_private.then_some(additions));
        }
        Fop::ReadDir { .. } => claims.extend(is_private.then_some(additions)),
        Fop::Unlink { .. } => claims.push(additions),
        // `Operation::Rename` has waited for the objects of these names.
        Fop::Rename { parent, name, new_parent, new_name, .. } => claims.extend(
            [(parent, name), (new_parent, new_name)]
                .map(|(parent, name)| (Subject::Name(parent.gfid, name.clone()), Access::Exclusive)),
        ),
        // These depend on changes that they do not name.
        Fop::Rmdir { .. } | Fop::StatFs => claims.push(all),
        _ => {}
    }
    claims
}
