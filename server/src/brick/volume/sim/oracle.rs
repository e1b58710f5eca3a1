//! What must be true of a volume when all is quiet (N1-N5), read through the operations that clients have
//! and compared with what is on the disks.

use super::client::{Ended, name};
use super::cluster::{Back, Call, Cluster};
use crate::brick::records::effect::Effect;
use crate::brick::set::Stop;
use crate::brick::sim::oracle::bricks;
use crate::brick::sim::oracle::tree::Tree;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, DirEntry, Fop, FopReply, ObjectRef};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use std::collections::{BTreeMap, BTreeSet};

/// The client that looks.
const OBSERVER: ClientId = ClientId([0xee; 16]);

/// What was found wrong, one line each.
pub type Findings = Vec<String>;

/// Runs a call while nothing else goes on, wherever it is sent.
pub fn ask(cluster: &mut Cluster, set: SetId, fop: Fop) -> Result<FopReply, Errno> {
    ask_as(cluster, Call { client: OBSERVER, request: 1, set, fop })
}

/// The same for a given client and request number.
pub fn ask_as(cluster: &mut Cluster, mut call: Call) -> Result<FopReply, Errno> {
    for _ in 0..10 {
        let id = cluster.call(&call);
        cluster.settle();
        let back = cluster.take_backs().into_iter().find(|(other, _)| *other == id);
        match back.map(|(_, back)| back) {
            Some(Back::Ran(Ok(reply))) => return reply.result.clone().map(|_| reply),
            Some(Back::Ran(Err(Stop::Redirect(set)))) => call.set = set,
            Some(Back::Ran(Err(Stop::Failed(errno)))) => return Err(errno),
            Some(Back::Ran(Err(Stop::Retry(_)))) => return Err(Errno::EHOSTDOWN),
            Some(Back::Lost) => return Err(Errno::ENXIO),
            None => return Err(Errno::ETIMEDOUT),
        }
    }
    Err(Errno::ELOOP)
}

/// Looks a name up.
pub fn look_up(cluster: &mut Cluster, parent: ObjectRef, text: &str) -> Result<Attr, Errno> {
    let set = cluster.dentry_set(parent.gfid, &name(text));
    let reply = ask(cluster, set, Fop::Lookup { parent, name: name(text) })?;
    reply.attr.ok_or(Errno::EPROTO)
}

/// The entries of a directory on all sets.
pub fn list(cluster: &mut Cluster, directory: ObjectRef) -> Result<Vec<(SetId, DirEntry)>, Errno> {
    let mut all = Vec::new();
    for set in cluster.set_ids() {
        let reply = ask(cluster, set, Fop::ReadDir { directory, after: 0, limit: 1000, plus: true })?;
        if let Ok(Answer::Entries { entries, .. }) = reply.result {
            all.extend(entries.into_iter().map(|entry| (set, entry)));
        }
    }
    Ok(all)
}

/// Walks the whole volume: every listed name leads to the listed object, once.
pub fn walk(cluster: &mut Cluster, findings: &mut Findings) -> Tree {
    let mut tree = Tree::default();
    let root = ObjectRef { gfid: Gfid::ROOT, home: cluster.shape.root_home };
    let mut to_do = vec![(root, String::new())];
    let mut seen = BTreeSet::new();
    while let Some((dir, path)) = to_do.pop() {
        if !seen.insert(dir.gfid) {
            findings.push(format!("directory {path} ({}) is reached twice (N4)", dir.gfid));
            continue;
        }
        let entries = match list(cluster, dir) {
            Ok(entries) => entries,
            Err(errno) => {
                findings.push(format!("directory {path} ({}) cannot be listed: {errno}", dir.gfid));
                continue;
            }
        };
        let mut names = BTreeSet::new();
        for (set, entry) in entries {
            let full = format!("{path}/{}", entry.name);
            if !names.insert(entry.name.clone()) {
                findings.push(format!("{full} is listed twice (N5)"));
            }
            match look_up(cluster, dir, &entry.name.to_string()) {
                Ok(attr) if attr.gfid == entry.gfid => drop(tree.attrs.insert(attr.gfid, attr)),
                Ok(attr) => findings.push(format!("{full} is listed as {} and leads to {}", entry.gfid, attr.gfid)),
                Err(errno) => findings.push(format!("{full} is listed and does not resolve: {errno} (N3)")),
            }
            tree.names.entry(entry.gfid).or_default().push(full.clone());
            if entry.kind == Kind::Directory {
                *tree.subdirs.entry(dir.gfid).or_default() += 1;
                to_do.push((ObjectRef { gfid: entry.gfid, home: set }, full));
            }
        }
    }
    match ask(cluster, root.home, Fop::Lookup { parent: root, name: name("no such name") }) {
        Err(Errno::ENOENT) => {}
        other => findings.push(format!("a name that nobody made: {other:?}")),
    }
    tree
}

/// The bricks hold exactly the objects of the tree, and nothing is left of transactions.
fn check_disks(cluster: &Cluster, tree: &Tree, findings: &mut Findings) {
    let disks = cluster.disks.lock();
    let all: Vec<_> = cluster.set_ids().map(|set| (set, disks.fs(set))).collect();
    for (set, fs) in &all {
        findings.extend(bricks::leftovers(&cluster.map, fs).map(|what| format!("set {set} is left with {what}")));
    }
    bricks::check(&cluster.map, &all, tree, findings);
}

/// A claim leads to what is listed, or nowhere.
fn check_unlisted(cluster: &mut Cluster, tree: &Tree, findings: &mut Findings) {
    let mut claimed = Vec::new();
    for set in cluster.set_ids() {
        claimed.extend(cluster.disks.lock().fs(set).claims.keys().cloned());
    }
    let root_home = cluster.shape.root_home;
    for (parent, text) in claimed {
        let (home, path) = match (parent == Gfid::ROOT, tree.attrs.get(&parent), tree.names.get(&parent)) {
            (true, _, _) => (root_home, String::new()),
            (_, Some(attr), Some(names)) => (attr.home, names[0].clone()),
            _ => continue,
        };
        let text = String::from_utf8_lossy(&text).into_owned();
        let Ok(attr) = look_up(cluster, ObjectRef { gfid: parent, home }, &text) else { continue };
        let full = format!("{path}/{text}");
        if !tree.names.get(&attr.gfid).is_some_and(|names| names.contains(&full)) {
            findings.push(format!("{full} leads to {} and is not listed (N3)", attr.gfid));
        }
    }
}

/// What the bricks themselves found damaged.
fn check_damage(cluster: &Cluster, findings: &mut Findings) {
    for node in &cluster.nodes {
        let Some(volume) = &node.volume else { continue };
        for engine in volume.lock().open_sets() {
            findings.extend(engine.store.damage().iter().map(|line| format!("damage on set {}: {line}", engine.id)));
        }
    }
}

/// All of it.
pub fn check(cluster: &mut Cluster) -> (Tree, Findings) {
    let mut findings = Findings::new();
    let tree = walk(cluster, &mut findings);
    check_disks(cluster, &tree, &mut findings);
    check_damage(cluster, &mut findings);
    check_unlisted(cluster, &tree, &mut findings);
    (tree, findings)
}

/// A request that succeeded was carried out once, one that failed was not (PROTOCOL 13).
pub fn check_results(cluster: &Cluster, ended: &[Ended], findings: &mut Findings) {
    let mut counts: BTreeMap<(ClientId, u64), i32> = BTreeMap::new();
    for set in cluster.set_ids() {
        for effect in cluster.disks.lock().log(set) {
            let Some(client) = effect.client() else { continue };
            *counts.entry((client, effect.request)).or_default() += count_of(&effect);
        }
    }
    for one in ended {
        let Some(result) = &one.result else { continue };
        let count = counts.get(&(one.call.client, one.call.request)).copied().unwrap_or(0);
        let is_rename = matches!(one.call.fop, Fop::Rename { .. });
        let fits = match result {
            Ok(_) if !one.call.fop.is_mutation() => true,
            Ok(_) => count == 1 || is_rename && count == 0,
            Err(_) => count == 0,
        };
        if !fits {
            let result = result.as_ref().map(|reply| &reply.result);
            findings.push(format!("{:?} was carried out {count} times and answered {result:?}", one.call));
        }
    }
}

fn count_of(effect: &Effect) -> i32 {
    if effect.outcome.aborted { -1 } else { 1 }
}

/// ESTALE says that something is gone: it is not answered when all that was named lives.
pub fn check_stale(tree: &Tree, ended: &[Ended], findings: &mut Findings) {
    for one in ended.iter().filter(|one| matches!(one.result, Some(Err(Errno::ESTALE)))) {
        let named: Vec<Gfid> = match &one.call.fop {
            Fop::Rename { parent, new_parent, .. } => vec![parent.gfid, new_parent.gfid],
            Fop::Link { object, new_parent, .. } => vec![object.gfid, new_parent.gfid],
            Fop::Make { parent, .. } | Fop::Unlink { parent, .. } => vec![parent.gfid],
            Fop::Rmdir { parent, .. } | Fop::Lookup { parent, .. } => vec![parent.gfid],
            _ => continue,
        };
        if named.iter().all(|gfid| *gfid == Gfid::ROOT || tree.names.contains_key(gfid)) {
            findings.push(format!("{:?} was answered ESTALE and all of it is there", one.call));
        }
    }
}
