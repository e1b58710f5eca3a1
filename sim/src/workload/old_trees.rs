//! A program that removes old trees from a directory which nobody else uses. Nothing else changes near them, so after a power
//! loss the removal itself is the only evidence that replicas differ. The oracle's comparison of the bricks is the check.

use super::file::File;
use super::private_names::is_from_loss;
use super::{NEW_FILE, make, name, object_of};
use crate::client::Client;
use crate::cluster::Cluster;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef};
use std::cell::RefCell;

const TREES: usize = 4;

/// Removes one tree at a time, at random moments.
pub struct Pruner<'a> {
    cluster: &'a Cluster,
    /// For each remaining tree, the calls that remove it.
    removals: RefCell<Vec<[Fop; 3]>>,
}

impl<'a> Pruner<'a> {
    /// Creates `attic/tree{n}/sub/file` for each tree.
    pub async fn set_up(cluster: &'a Cluster, client: &Client, root: ObjectRef) -> Result<Pruner<'a>, Errno> {
        let create = async |parent, text: &str, making| object_of(client.call(make(parent, text, making)).await?);
        let (attic, mut removals) = (create(root, "attic", Making::Directory).await?, Vec::new());
        for text in (0..TREES).map(|number| format!("tree{number}")) {
            let tree = create(attic, &text, Making::Directory).await?;
            let sub = create(tree, "sub", Making::Directory).await?;
            File::new(cluster, create(sub, "file", NEW_FILE).await?).write(client, 0, &[1], false).await?;
            removals.push([
                Fop::Unlink { parent: sub, name: name("file") },
                Fop::Rmdir { parent: tree, name: name("sub") },
                Fop::Rmdir { parent: attic, name: name(&text) },
            ]);
        }
        Ok(Pruner { cluster, removals: RefCell::new(removals) })
    }

    pub async fn prune(&self, client: &Client) -> Result<(), String> {
        let calls = self.cluster.is_one_in(12).then(|| self.removals.borrow_mut().pop()).flatten();
        for call in calls.into_iter().flatten() {
            match client.call(call).await {
                Err(errno) if is_from_loss(self.cluster, errno) => break,
                Err(errno) => return Err(format!("the removal of an old tree fails: {errno}")),
                Ok(_) => {}
            }
        }
        Ok(())
    }
}
