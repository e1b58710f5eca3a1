//! Compares the usage that a quota reports with a recount through a mount.

use crate::at::At as _;
use crate::eventually::eventually_ok;
use crate::nodes::Nodes;
use anyhow::ensure;
use serde_json::json;
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

/// The bytes and inodes of a tree and of open files that were deleted from it.
pub fn recount(dir: &Path, deleted: &[&File]) -> anyhow::Result<(u64, u64)> {
    let bytes = |meta: &Metadata| {
        if meta.is_file() { (meta.blocks() * 512).min(meta.len().next_multiple_of(4_096)) } else { 0 }
    };
    let (mut objects, mut to_visit) = (BTreeMap::new(), vec![dir.to_owned()]);
    while let Some(path) = to_visit.pop() {
        let meta = fs::symlink_metadata(&path).at(&path)?;
        objects.insert(meta.ino(), bytes(&meta));
        for entry in meta.is_dir().then(|| fs::read_dir(&path)).transpose().at(&path)?.into_iter().flatten() {
            to_visit.push(entry?.path());
        }
    }
    for file in deleted {
        let meta = file.metadata()?;
        objects.insert(meta.ino(), bytes(&meta));
    }
    Ok((objects.values().sum(), objects.len() as u64))
}

/// Waits until the quota of a path is active, and reports this usage.
pub fn must_report(nodes: &Nodes, volume: &str, path: &str, (bytes, inodes): (u64, u64)) -> anyhow::Result<()> {
    eventually_ok(&format!("{path} uses {bytes} bytes and {inodes} inodes"), Duration::from_secs(60), || {
        let report = nodes.json(nodes.running()[0], &["volume", "quota", volume, "list", path])?;
        let row = &report["quotas"][0];
        ensure!(row["state"] == "active" && row["used"] == json!({"bytes": bytes, "inodes": inodes}), "{report:#}");
        Ok(())
    })
}
