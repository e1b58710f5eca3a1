//! The namespace as a client sees it when the volume is at rest.

use crate::client::Client;
use crate::cluster::Cluster;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, DirEntry, Fop, ObjectRef};
use brickfs_common::ids::Gfid;
use std::collections::{BTreeMap, BTreeSet};

/// Every object that has a name.
#[derive(Default)]
pub struct Tree {
    /// Its paths.
    pub names: BTreeMap<Gfid, Vec<String>>,
    pub attrs: BTreeMap<Gfid, Attr>,
    /// The number of subdirectories of each directory.
    pub subdirs: BTreeMap<Gfid, u32>,
    /// Objects that are allowed to have no name.
    pub stranded: BTreeSet<Gfid>,
    /// For each directory, the lost subdirectories that its link count is allowed to include.
    pub lost_subdirs: BTreeMap<Gfid, u32>,
}

impl Tree {
    /// Whether the bricks may have something of an object.
    pub fn accounts_for(&self, gfid: &Gfid) -> bool {
        *gfid == Gfid::ROOT || self.names.contains_key(gfid) || self.stranded.contains(gfid)
    }

    /// Checks that link counts are the numbers of names.
    pub fn check_counts(&self, findings: &mut Vec<String>) {
        for (gfid, attr) in &self.attrs {
            let names = self.names.get(gfid).map_or(&[][..], Vec::as_slice);
            let subdirs = self.subdirs.get(gfid).copied().unwrap_or(0);
            let lost = self.lost_subdirs.get(gfid).copied().unwrap_or(0);
            let is_right = match attr.kind {
                Kind::Directory => attr.nlink == 2 + subdirs + lost && names.len() == 1,
                _ => attr.nlink as usize == names.len(),
            };
            if !is_right {
                findings
                    .push(format!("{gfid} has nlink {}, {subdirs} subdirectories and the names {names:?}", attr.nlink));
            }
        }
    }
}

async fn list(cluster: &Cluster, client: &Client, directory: ObjectRef) -> Result<Vec<DirEntry>, Errno> {
    let (map, mut all) = (cluster.manager.map().1, Vec::new());
    for set in map.live_sets() {
        let page = client.call_at(set.id, Fop::ReadDir { directory, after: 0, limit: 1000, plus: false }).await?;
        let Ok(Answer::Entries { entries, end: true }) = page.reply.result else { return Err(Errno::EPROTO) };
        all.extend(entries);
    }
    Ok(all)
}

/// Walks the volume, and checks that every listed name leads to the listed object, once (N3 to N5).
pub async fn walk(cluster: &Cluster, client: &Client) -> Tree {
    let mut tree = Tree::default();
    let mut to_visit = vec![(ObjectRef { gfid: Gfid::ROOT, home: cluster.manager.map().1.root_home }, String::new())];
    while let Some((dir, path)) = to_visit.pop() {
        let entries = list(cluster, client, dir).await;
        let entries = entries.inspect_err(|errno| cluster.fail(format!("{path}/ cannot be listed: {errno}")));
        let mut names = BTreeSet::new();
        for entry in entries.unwrap_or_default() {
            let path = format!("{path}/{}", entry.name);
            if !names.insert(entry.name.clone()) {
                cluster.fail(format!("{path} is listed twice (N5)"));
            }
            let paths = tree.names.entry(entry.gfid).or_default();
            paths.push(path.clone());
            match client.call(Fop::Lookup { parent: dir, name: entry.name }).await.map(|found| found.reply.attr) {
                Ok(Some(attr)) if attr.gfid == entry.gfid => {
                    if attr.kind == Kind::Directory && paths.len() == 1 {
                        *tree.subdirs.entry(dir.gfid).or_default() += 1;
                        to_visit.push((ObjectRef { gfid: attr.gfid, home: attr.home }, path));
                    }
                    tree.attrs.insert(attr.gfid, attr);
                }
                other => cluster.fail(format!("{path} is listed as {} and leads to {other:?} (N3)", entry.gfid)),
            }
        }
    }
    tree
}
