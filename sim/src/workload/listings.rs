//! A history in which disks lose inodes, directory blocks and extended attributes, among the usual faults and replacements.
//!
//! The tree is durable before the first fault, and nobody changes it. So a listing that succeeds has exactly its names, and no
//! lookup denies one. Any number of replicas may be damaged, so both calls may fail with EIO.

use super::{WORK_TIME, object_of};
use crate::client::Client;
use crate::cluster::{Cluster, Event};
use crate::fops::{self, ROOT};
use crate::mount::{Mount, Options};
use crate::scenario::Scenario;
use crate::{faults, replacement};
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::SetId;
use brickfs_store::posix::handle_path;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The finding about a listing that has succeeded without an existing name.
pub const NAME_IS_MISSING: &str = "a listing has succeeded without";

const FILES: [&str; 4] = ["a", "b", "c", "e"];
/// After this time, barriers and flushes have made the tree durable.
const AGEING: Duration = Duration::from_secs(12);

/// A directory of the tree.
struct Directory {
    object: ObjectRef,
    /// Its path on a brick, which is empty or ends with a slash.
    path: String,
    /// Sorted.
    names: Vec<&'static str>,
}

/// Plays the history on a started volume.
pub async fn play(cluster: &Arc<Cluster>, clients: &[Client]) -> Result<(), String> {
    let tree = make_tree(&clients[0]).await.map_err(|errno| format!("the setup fails: {errno}"))?;
    sleep(AGEING).await;
    let mount = Mount::new(cluster, Scenario::CLIENTS, Options::REMOTE).await;
    let end = Instant::now() + WORK_TIME;
    let read = async {
        while Instant::now() < end {
            sleep(cluster.up_to(300)).await;
            check(cluster, &mount, &tree[cluster.below(tree.len())]).await;
        }
    };
    let damages = join_all((0..1 + cluster.below(4)).map(|_| damage(cluster, &tree)));
    futures::join!(read, damages, faults::inject(cluster), replacement::operate(cluster));
    // Heals and comparisons spread what the damage has done, and a new mount has nothing in its cache.
    sleep(AGEING).await;
    let mount = Mount::new(cluster, Scenario::CLIENTS + 1, Options::REMOTE).await;
    for directory in &tree {
        check(cluster, &mount, directory).await;
    }
    Ok(())
}

/// Makes `d/sub` and `moved`. Renames leave some names on other sets than their objects.
async fn make_tree(client: &Client) -> Result<Vec<Directory>, Errno> {
    let mkdir = async |parent, name| object_of(client.call(fops::mkdir((parent, name))).await?);
    let (d, moved) = (mkdir(ROOT, "d").await?, mkdir(ROOT, "old").await?);
    let sub = mkdir(d, "sub").await?;
    let mut tree = Vec::new();
    for (object, path, subdirs) in
        [(ROOT, "", &["d", "moved"][..]), (d, "d/", &["sub"]), (sub, "d/sub/", &[]), (moved, "moved/", &[])]
    {
        for name in FILES {
            let first = if name == FILES[0] { "draft" } else { name };
            let file = object_of(client.call(fops::create((object, first))).await?)?;
            client.call(fops::write(file, 0, name.as_bytes())).await?;
        }
        client.call(fops::rename((object, "draft"), (object, FILES[0]))).await?;
        let mut names = [&FILES[..], subdirs].concat();
        names.sort_unstable();
        tree.push(Directory { object, path: path.to_owned(), names });
    }
    client.call(fops::rename((ROOT, "old"), (ROOT, "moved"))).await?;
    Ok(tree)
}

/// Damages the metadata of one name at a random moment, on one replica or on all.
async fn damage(cluster: &Cluster, tree: &[Directory]) {
    sleep(cluster.up_to(faults::PHASE_MS)).await;
    let directory = &tree[cluster.below(tree.len())];
    let name = cluster.rng().pick(&directory.names);
    let path = match cluster.below(8) {
        0 => format!(".brickfs/handles/{}.d", handle_path(&directory.object.gfid)),
        _ => format!("{}{name}", directory.path),
    };
    let mut places = Vec::new();
    for set in (0..cluster.scenario.sets).map(|set| SetId(set as u16)) {
        places.extend(cluster.nodes.iter().filter(|node| node.disks.lock().has_path(set, &path)).map(|it| (set, it)));
    }
    if places.is_empty() {
        return;
    }
    let (set, first) = cluster.rng().pick(&places);
    let is_everywhere = cluster.is_one_in(4);
    for (_, node) in places.iter().filter(|it| it.0 == set && (is_everywhere || it.1.index == first.index)) {
        let (kind, mut disks) = (cluster.below(4), node.disks.lock());
        tracing::info!("fault: damage of kind {kind} to {path} in set {set} on node {}", node.index);
        match kind {
            0 => disks.damage_entry(set, &path),
            1 => disks.damage_xattrs(set, &path),
            _ => disks.damage_inode(set, &path),
        }
    }
    cluster.count(Event::BadMetadata, 1);
}

/// Lists a directory, and looks up its names.
async fn check(cluster: &Cluster, mount: &Mount, Directory { object, path, names }: &Directory) {
    match mount.list(*object, cluster.is_one_in(2)).await {
        Ok(mut listed) => {
            // A recovery scan moves the files there whose names no replica can read.
            listed.retain(|name| name != "lost+found");
            listed.sort_unstable();
            if let Some(name) = names.iter().find(|name| !listed.iter().any(|it| it == *name)) {
                cluster.fail(format!("{NAME_IS_MISSING} /{path}{name}"));
            }
            // Two sets that cannot read a directory's name cannot tell which of them has to list it.
            listed.dedup_by(|one, other| one == other && !FILES.contains(&one.as_str()));
            if listed.len() > names.len() {
                cluster.fail(format!("/{path} is listed as {listed:?}"));
            }
        }
        Err(Errno::EIO | Errno(libc::EUCLEAN)) if cluster.counted(Event::BadMetadata) > 0 => {}
        Err(errno) => cluster.fail(format!("the listing of /{path} fails with {errno}")),
    }
    for name in names {
        match mount.look_up((*object, name)).await {
            Ok(_) => {}
            Err(Errno::EIO | Errno(libc::EUCLEAN)) if cluster.counted(Event::BadMetadata) > 0 => {}
            Err(errno) => cluster.fail(format!("the lookup of /{path}{name} fails with {errno}")),
        }
    }
}
