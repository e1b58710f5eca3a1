//! The session handshake: finds the volume, applies a remote client's grant, and composes the answer.

use super::queue::Ender;
use super::routes::{Identity, NOT_RESPONDING, Routes};
use super::{FopsService, snapshots};
use crate::brick::host::{News, Served};
use crate::brick::session::visitors::Visitor;
use brickfs_common::errno::Errno;
use brickfs_common::file_handles::FEATURE_FILE_HANDLES;
use brickfs_common::fop::{FEATURE_VOLUME_WAS_CHOSEN, Hello, ObjectRef, VolumeNews, Welcome};
use brickfs_common::ids::{NodeId, VolumeId};
use brickfs_common::lock_proofs::FEATURE_READ_ONLY;
use brickfs_common::name::Name;
use brickfs_common::snapshot::browsing::NEWER_ROOT;
use brickfs_common::versions::{MOUNT_VERSIONS, Versions};
use brickfs_host::client_lease::client_lease;
use brickfs_set::Stop;
use brickfs_volume::namespace::lookup;
use brickfs_volume::rebalance::locate;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long a handshake waits for a brick. A client waits 10 s, so it gets to hear the reason.
const BRICK_TIMEOUT: Duration = Duration::from_secs(8);

/// A session that has begun.
pub(super) struct Opened {
    pub welcome: Welcome,
    /// What `welcome` says about the volume.
    pub news: News,
    pub routes: Routes,
    /// Signals the changes that `welcome` may lack.
    pub changes: watch::Receiver<()>,
}

/// Answers a handshake. The error is a line for the client's user.
pub(super) async fn open(
    service: &FopsService,
    hello: &mut Hello,
    (visitor, holder): (Option<&Visitor>, Option<NodeId>),
    ender: &Ender,
) -> Result<Opened, String> {
    let host = &service.host;
    if hello.volume_id.is_none() && host.find_volume(hello).is_err() {
        // Another node may have acknowledged its start a moment ago.
        (service.catch_up)().await;
    }
    let origin = snapshots::open(service, hello, visitor).await?;
    let Some(visitor) = visitor else { return accept(service, hello, Identity { holder, owner: None }, ender).await };
    let access = &visitor.access;
    visitor.pay_for(hello);
    // A client that names the volume by its ID has had a session before, with this node or another one.
    let has_root = hello.volume_id.is_some();
    let granted = access.grant().client.volume.filter(|_| origin.is_none());
    let served = host.find_volume(&Hello { volume_id: granted.or(hello.volume_id), ..hello.clone() });
    if served.as_ref().is_ok_and(|served| served.map().stripes.is_some()) {
        access.note_striped();
    }
    // The rights to a snapshot are those to its volume.
    let snapshot = origin.map(|origin| hello.volume_id.replace(origin));
    access.admit_hello(hello)?;
    hello.volume_id = snapshot.unwrap_or(hello.volume_id);
    if access.grant().client.read_only {
        hello.features |= FEATURE_READ_ONLY;
    }
    let served = served?;
    let root = match &access.grant().client.subdir {
        None => None,
        Some(path) => match find_root(service, &served, origin, path).await {
            Ok(root) => Some(root),
            // An existing mount keeps the root that it has, whatever became of the path.
            Err(_) if has_root => None,
            Err(reason) => return Err(reason),
        },
    };
    let mut opened = accept(service, hello, Identity { holder, owner: Some(visitor.owner()) }, ender).await?;
    opened.welcome.root = root.map(|root| access.show_object(root));
    if !access.allows_file_handles() {
        opened.welcome.features &= !FEATURE_FILE_HANDLES;
    }
    access.show_news(&mut opened.welcome.news);
    Ok(opened)
}

async fn accept(service: &FopsService, hello: &Hello, identity: Identity, ender: &Ender) -> Result<Opened, String> {
    let (host, offered) = (&service.host, Versions { min: hello.protocol_min, max: hello.protocol_max });
    let protocol = MOUNT_VERSIONS.negotiate("brickd", offered, "brickfs").map_err(|error| error.to_string())?;
    if hello.cluster.is_some_and(|cluster| cluster != host.cluster) {
        return Err(format!("this node belongs to cluster {}", host.cluster));
    }
    let (served, has_to_choose) = (host.find_volume(hello)?, host.has_to_choose(hello));
    let changes = served.changes();
    let opening = Routes::open(served, (host.node(), identity), hello, ender);
    let (routes, accepted) = timeout(BRICK_TIMEOUT, opening).await.map_err(|_| NOT_RESPONDING)??;
    if routes.served.is_stopped() {
        // It may have forgotten its clients already, and would tell this one that its locks are lost.
        return Err(format!("volume '{}' is being closed on this node", routes.served.map().name));
    }
    let was_chosen = if has_to_choose { FEATURE_VOLUME_WAS_CHOSEN } else { 0 };
    let news = host.news(&routes.served)?;
    let welcome = Welcome {
        protocol,
        features: FEATURE_FILE_HANDLES | was_chosen,
        lease_ms: client_lease().as_millis() as u32,
        locks_lost: accepted.locks_lost,
        node: host.node(),
        news: VolumeNews { arrivals: accepted.arrivals, ..news.whole.clone() },
        identity_path: String::new(),
        root: None,
    };
    Ok(Opened { welcome, news, routes, changes })
}

/// A client's directory. In a snapshot it is the one that has this path in the volume now, because the path may have been
/// another client's then.
async fn find_root(
    service: &FopsService,
    served: &Served,
    origin: Option<VolumeId>,
    path: &str,
) -> Result<ObjectRef, String> {
    let Some(origin) = origin else { return find_dir(served, path).await };
    let volume =
        service.host.served(origin).ok_or("this client can mount snapshots only while their volume is started")?;
    let (gfid, shard) = (find_dir(&volume, path).await?.gfid, served.any_shard());
    let home =
        shard.health.unless_stalled(shard.run(move |volume| async move { locate::find(&volume, gfid, None).await }));
    let home = home.await.flatten().ok_or(NOT_RESPONDING)?.map_err(|error| error.to_string())?;
    Ok(ObjectRef {
        gfid,
        home: home.ok_or(format!("the directory {path}, which is this client's root, {NEWER_ROOT}"))?,
    })
}

/// The directory at a path such as `/a/b`.
async fn find_dir(served: &Served, path: &str) -> Result<ObjectRef, String> {
    if served.stands_in() {
        // The path may lead elsewhere by now, and the client would keep the old directory, to write it later.
        return Err(format!("the directory {path} cannot be mounted while the only voter is unreachable"));
    }
    let failed = |error: Stop| format!("the directory {path} of the volume, which is this client's root: {error}");
    let parts = path.split('/').filter(|part| !part.is_empty());
    let names: Result<Vec<Name>, Errno> = parts.map(|part| Name::new(part.as_bytes().to_vec())).collect();
    let (names, shard) = (names.map_err(|error| failed(error.into()))?, served.any_shard());
    let found =
        shard.health.unless_stalled(shard.run(|volume| async move { lookup::find_dir(&volume, &names).await })).await;
    found.flatten().ok_or(NOT_RESPONDING)?.map_err(failed)
}
