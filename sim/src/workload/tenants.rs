//! A program that changes a tree while the operator sets and removes quotas on it. `oracle::quotas` is the check.

use super::file::File;
use super::object_of;
use crate::client::Client;
use crate::cluster::{Cluster, Event};
use crate::faults::PHASE_MS;
use crate::fops::{NEW_FILE, exchange, link, make, rename, rmdir, unlink};
use crate::manager::{self, BLOCK_BYTES};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef};
use brickfs_common::quota::{Limits, QuotaAction};
use std::cell::RefCell;
use tokio::time::sleep;

const NAMES: [&str; 4] = ["p", "q", "r", "s"];
/// The errors that races, boundaries and power losses can end in.
const EXPECTED: [Errno; 8] = {
    use Errno as E;
    [E::ENOENT, E::EEXIST, E::ENOTDIR, E::EISDIR, E::ENOTEMPTY, E::EINVAL, E::ESTALE, E::EXDEV]
};

/// See the file's header.
pub struct Tenants<'a> {
    cluster: &'a Cluster,
    root: ObjectRef,
    /// The first is the top of the tree.
    dirs: RefCell<Vec<ObjectRef>>,
}

impl<'a> Tenants<'a> {
    /// Creates `tenants/p/p/p` and `tenants/q`, with a file in each and a hard link at the top.
    pub async fn set_up(cluster: &'a Cluster, client: &Client, root: ObjectRef) -> Result<Tenants<'a>, Errno> {
        let tenants = Tenants { cluster, root, dirs: RefCell::default() };
        if cluster.scenario.has_quotas {
            let create = async |parent, text, making| object_of(client.call(make(parent, text, making)).await?);
            let top = create(root, "tenants", Making::Directory).await?;
            client.call(link(create(top, "linked", NEW_FILE).await?, (top, "linked again"))).await?;
            let mut dirs = vec![top];
            for (parent, text) in [(0, "p"), (1, "p"), (2, "p"), (0, "q")] {
                dirs.push(create(dirs[parent], text, Making::Directory).await?);
                tenants.add_file(client, dirs[dirs.len() - 1], "s").await?;
            }
            *tenants.dirs.borrow_mut() = dirs;
        }
        Ok(tenants)
    }

    /// The file is empty, small, or sparse and striped.
    async fn add_file(&self, client: &Client, dir: ObjectRef, text: &str) -> Result<(), Errno> {
        let file = File::new(self.cluster, object_of(client.call(make(dir, text, NEW_FILE)).await?)?);
        let offset = self.cluster.rng().pick(&[None, Some(0), Some(BLOCK_BYTES)]);
        let Some(offset) = offset else { return Ok(()) };
        file.write(client, offset, &[1], false).await.map(drop)
    }

    pub async fn change(&self, client: &Client) -> Result<(), String> {
        if !self.cluster.scenario.has_quotas {
            return Ok(());
        }
        let entry = || {
            let mut rng = self.cluster.rng();
            (rng.pick(&self.dirs.borrow()), rng.pick(&NAMES))
        };
        let (one, other) = (entry(), entry());
        let call = async |fop: Fop| client.call(fop).await.map(drop);
        let result = match self.cluster.below(12) {
            0 | 1 => self.add_file(client, one.0, one.1).await,
            2 => {
                let made = client.call(make(one.0, one.1, Making::Directory)).await.and_then(object_of);
                made.map(|dir| self.dirs.borrow_mut().push(dir))
            }
            3 => call(unlink(one)).await,
            4 => call(rmdir(one)).await,
            5 | 6 => call(exchange(one, other)).await,
            _ => call(rename(one, other)).await,
        };
        match result {
            Err(errno) if !EXPECTED.contains(&errno) => Err(format!("a call below the quotas fails: {errno}")),
            _ => Ok(()),
        }
    }

    /// Sets and removes quotas at random moments. Their limits are never reached.
    pub async fn operate(&self, client: &Client) {
        let cluster = self.cluster;
        for project in (1..=5).filter(|_| cluster.scenario.has_quotas) {
            sleep(cluster.up_to(PHASE_MS / 3)).await;
            let dir = if cluster.is_one_in(5) { self.root } else { cluster.rng().pick(&self.dirs.borrow()) };
            let Ok(Some(attr)) = client.call(Fop::GetAttr { object: dir }).await.map(|it| it.reply.attr) else {
                continue;
            };
            let limits = Limits { bytes: Some(1 << 30), inodes: Some(3_000) };
            let action = match cluster.is_one_in(4) {
                true => QuotaAction::Remove { project: 1 + cluster.below(project as usize) as u32 },
                false => manager::set_quota(project, &attr, limits),
            };
            manager::commit(cluster, manager::quota(action)).await;
            cluster.count(Event::QuotaChange, 1);
        }
    }
}
