//! Programs that race for a few names with every kind of name operation. Most results cannot be predicted, but the
//! namespace must stay whole.

use super::{NEW_FILE, make, name, object_of, rename};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::oracle::tree::Tree;
use crate::rng::Rng;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef, RenameFlags};
use brickfs_common::ids::Gfid;
use std::cell::RefCell;
use std::collections::BTreeSet;

/// Names that anything is done with.
const COMMON: [&str; 4] = ["a", "b", "c", "d"];
/// Names of files that are never unlinked or replaced.
const KEPT: [&str; 3] = ["kept1", "kept2", "kept3"];
/// A name in the root that is only ever replaced.
const ALWAYS: &str = "always";
/// The errors that these races can end in.
const EXPECTED: [Errno; 7] =
    [Errno::ENOENT, Errno::EEXIST, Errno::ENOTDIR, Errno::EISDIR, Errno::ENOTEMPTY, Errno::EINVAL, Errno::ESTALE];

/// What the programs have learnt from their replies.
#[derive(Default)]
struct Known {
    dirs: Vec<ObjectRef>,
    files: Vec<ObjectRef>,
    kept: BTreeSet<Gfid>,
    /// Calls that were answered with ESTALE.
    stale: Vec<Fop>,
}

/// See the file's header.
pub struct SharedNames<'a> {
    cluster: &'a Cluster,
    root: ObjectRef,
    known: RefCell<Known>,
}

impl<'a> SharedNames<'a> {
    pub async fn set_up(cluster: &'a Cluster, client: &Client, root: ObjectRef) -> Result<SharedNames<'a>, Errno> {
        let file = object_of(client.call(make(root, ALWAYS, NEW_FILE)).await?)?;
        let dir = object_of(client.call(make(root, COMMON[0], Making::Directory)).await?)?;
        let known = Known { dirs: vec![root, dir], files: vec![file], ..Known::default() };
        Ok(SharedNames { cluster, root, known: RefCell::new(known) })
    }

    fn choose(&self, rng: &mut Rng) -> Fop {
        let known = self.known.borrow();
        let dir = |rng: &mut Rng| if rng.is_one_in(2) { self.root } else { rng.pick(&known.dirs) };
        let (parent, new_parent, old, new) = (dir(rng), dir(rng), rng.pick(&COMMON), rng.pick(&COMMON));
        let (plain, kept) = (RenameFlags::default(), [rng.pick(&KEPT), rng.pick(&KEPT)]);
        let (exchange, no_replace) =
            (RenameFlags { exchange: true, ..plain }, RenameFlags { no_replace: true, ..plain });
        match rng.below(30) {
            0..=3 => make(parent, new, NEW_FILE),
            4..=6 => make(parent, new, Making::Directory),
            7 => make(parent, new, Making::Symlink("target".into())),
            8 => make(parent, kept[0], NEW_FILE),
            9 | 10 => Fop::Unlink { parent, name: name(old) },
            11 | 12 => Fop::Rmdir { parent, name: name(old) },
            13 | 14 => Fop::Link { object: rng.pick(&known.files), new_parent, new_name: name(new) },
            15..=19 => rename((parent, old), (new_parent, new), plain),
            20 => rename((parent, old), (new_parent, new), RenameFlags { whiteout: true, ..plain }),
            21 => rename((parent, old), (new_parent, new), no_replace),
            22 | 23 => rename((parent, old), (new_parent, new), exchange),
            24 => rename((parent, kept[0]), (new_parent, kept[1]), rng.pick(&[no_replace, exchange])),
            25 | 26 => rename((parent, old), (self.root, ALWAYS), plain),
            27 | 28 => Fop::Lookup { parent: self.root, name: name(ALWAYS) },
            _ => Fop::Lookup { parent, name: name(old) },
        }
    }

    pub async fn change(&self, client: &Client) -> Result<(), String> {
        let fop = self.choose(&mut self.cluster.rng());
        let result = client.call(fop.clone()).await;
        let mut known = self.known.borrow_mut();
        match (&fop, result.map(|answered| answered.reply.attr)) {
            (Fop::Lookup { name, .. }, Err(errno)) if name.as_bytes() == ALWAYS.as_bytes() => {
                return Err(format!("a name that is only ever replaced is missing: {errno} (N2)"));
            }
            (Fop::Make { name, .. }, Ok(Some(attr))) if name.as_bytes().starts_with(b"kept") => {
                known.kept.insert(attr.gfid);
            }
            (Fop::Make { .. }, Ok(Some(attr))) => {
                let list = if attr.kind == Kind::Directory { &mut known.dirs } else { &mut known.files };
                list.push(ObjectRef { gfid: attr.gfid, home: attr.home });
            }
            (_, Err(Errno::ESTALE)) => known.stale.push(fop),
            (_, Err(errno)) if !EXPECTED.contains(&errno) => return Err(format!("{fop:?} fails: {errno}")),
            _ => {}
        }
        Ok(())
    }

    /// Unless a power loss may have undone changes, no kept file is lost, and ESTALE meant that something was gone.
    pub fn check(&self, tree: &Tree) -> Result<(), String> {
        let (known, exists) = (self.known.borrow(), |gfid: &Gfid| *gfid == Gfid::ROOT || tree.names.contains_key(gfid));
        if !tree.names.values().flatten().any(|path| path[1..] == *ALWAYS) {
            return Err("a name that is only ever replaced is missing (N2)".into());
        }
        if self.cluster.manager.any_may_lose() {
            return Ok(());
        }
        if let Some(gfid) = known.kept.iter().find(|gfid| !exists(gfid)) {
            return Err(format!("file {gfid} is lost (N3)"));
        }
        match known.stale.iter().find(|fop| fop.objects().iter().flatten().all(|object| exists(&object.gfid))) {
            Some(fop) => Err(format!("{fop:?} was answered with ESTALE, although its objects exist")),
            None => Ok(()),
        }
    }
}
