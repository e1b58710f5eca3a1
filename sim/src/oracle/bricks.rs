//! Compares one brick of each set with the tree that clients see.

use super::tree::Tree;
use crate::disk::{Fs, LIMBO, Spot};
use crate::fops::name;
use brickfs_common::attr::Kind;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::stripes::with_piece;
use brickfs_records::meta::Meta;
use std::collections::{BTreeMap, BTreeSet};

/// The names of the objects whose home is this set.
pub fn native_names(set: SetId, fs: &Fs) -> impl Iterator<Item = (&Spot, &Gfid)> {
    fs.entries.iter().filter(move |(spot, gfid)| {
        let meta = &fs.inodes[gfid].meta;
        spot.0 != LIMBO && (meta.kind != Kind::Directory || meta.home == set)
    })
}

/// What a brick still has of transactions and deleted files, if anything.
pub fn leftovers(map: &VolumeMap, fs: &Fs) -> Option<String> {
    let orphans: Vec<_> = fs.orphans.iter().filter(|gfid| !map.is_part(**gfid)).collect();
    let is_clean = fs.pending.is_empty() && fs.commits.is_empty() && fs.parked.is_empty() && orphans.is_empty();
    let Fs { pending, commits, parked, .. } = fs;
    (!is_clean).then(|| format!("pending {pending:?}, commits {commits:?}, parked {parked:?}, orphans {orphans:?}"))
}

/// The objects below directories that their homes have lost with the power. Only bricks that lost power are scanned, so these
/// stay on the others (`docs/limits.md`).
pub fn stranded(bricks: &[(SetId, &Fs)], tree: &Tree, may_lose: impl Fn(SetId) -> bool) -> BTreeSet<Gfid> {
    let metas = bricks.iter().flat_map(|(set, fs)| fs.inodes.values().map(move |inode| (*set, &inode.meta)));
    let copies =
        metas.filter(|(set, meta)| meta.kind == Kind::Directory && meta.home != *set && meta.gfid != Gfid::ROOT);
    let lost = copies.filter(|(_, meta)| may_lose(meta.home) && !tree.names.contains_key(&meta.gfid));
    let (mut to_visit, mut found): (Vec<Gfid>, _) = (lost.map(|(_, meta)| meta.gfid).collect(), BTreeSet::new());
    while let Some(gfid) = to_visit.pop() {
        if found.insert(gfid) {
            let entries = bricks.iter().flat_map(|(_, fs)| &fs.entries);
            to_visit.extend(entries.filter(|(spot, _)| spot.0 == gfid).map(|(_, child)| *child));
        }
    }
    found
}

/// The subdirectories that a home still counts for a set which has lost its whole copy of the directory with the power. That
/// set's scan cannot report the loss, and the home runs no scan (`docs/internals/gaps.md`).
pub fn lost_subdirs(bricks: &[(SetId, &Fs)], may_lose: impl Fn(SetId) -> bool) -> BTreeMap<Gfid, u32> {
    let has_lost = |set: SetId, dir: &Gfid| {
        may_lose(set) && bricks.iter().any(|(other, fs)| *other == set && !fs.inodes.contains_key(dir))
    };
    let metas = bricks.iter().flat_map(|(set, fs)| fs.inodes.values().map(move |inode| (*set, &inode.meta)));
    let at_home = metas.filter(|(set, meta)| meta.home == *set).map(|(_, meta)| meta);
    let lost = |meta: &Meta| meta.spread.iter().filter(|(set, _)| has_lost(*set, &meta.gfid)).map(|it| it.1).sum();
    at_home.map(|meta| (meta.gfid, lost(meta))).collect()
}

/// Checks that every object has a name (N3), that a name is on one set (N5), and that claims lie where they belong.
pub fn check(map: &VolumeMap, bricks: &[(SetId, &Fs)], tree: &Tree, findings: &mut Vec<String>) {
    tree.check_counts(findings);
    let mut holders: BTreeMap<&Spot, SetId> = BTreeMap::new();
    for (set, fs) in bricks {
        check_objects(map, *set, fs, tree, findings);
        for (spot, _) in native_names(*set, fs) {
            if let Some(other) = holders.insert(spot, *set) {
                findings.push(format!("{}/{} is on the sets {other} and {set} (N5)", spot.0, spot.1.escape_ascii()));
            }
        }
        for (parent, text) in fs.claims.keys() {
            let text = String::from_utf8_lossy(text);
            if !tree.accounts_for(parent) {
                findings.push(format!("set {set} claims {text} in {parent}, which is gone"));
            }
            // A claim in a slot that has moved away stays until its directory is removed.
            if map.layout.dentry_set(parent, &name(&text)) != *set && map.elastic.is_none() {
                findings.push(format!("set {set} claims {parent}/{text}, which belongs to another set"));
            }
        }
    }
}

fn check_objects(map: &VolumeMap, set: SetId, fs: &Fs, tree: &Tree, findings: &mut Vec<String>) {
    for (gfid, inode) in &fs.inodes {
        let owner = if map.is_part(*gfid) { with_piece(*gfid, 0) } else { *gfid };
        let is_placed = fs.entries.values().any(|other| other == gfid);
        if !tree.accounts_for(&owner) {
            let (kind, home) = (inode.meta.kind, inode.meta.home);
            findings.push(format!("{kind:?} {gfid} of set {home} has no name (N3); on set {set}, placed: {is_placed}"));
        }
    }
    // The recovery scan deletes such a handle only on the brick that runs it. A backup keeps it, and ignores it.
    if map.sets[usize::from(set.0)].members.len() == 1 {
        let dangling = fs.dir_handles.keys().filter(|gfid| !fs.inodes.contains_key(gfid));
        findings.extend(dangling.map(|gfid| format!("set {set} has a handle of {gfid}, which is not there")));
    }
}
