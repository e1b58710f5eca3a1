//! A cluster with a remote mount and both halves of the driver, and blocking clients for their sockets.

use anyhow::{Context as _, ensure};
use brickfs_csi_proto::v1::controller_client::ControllerClient;
use brickfs_csi_proto::v1::identity_client::IdentityClient;
use brickfs_csi_proto::v1::node_client::NodeClient;
use brickfs_csi_proto::v1::volume_capability::{AccessMode, Mode, Mount};
use brickfs_csi_proto::v1::{
    CapacityRange, CreateVolumeRequest, DeleteVolumeRequest, Empty, ExpandVolumeRequest, PublishRequest,
    UnpublishRequest, Volume, VolumeCapability, VolumeStatsRequest, VolumeUsage,
};
use brickfs_tests::case::Case;
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::nodes::{Nodes, brick_on};
use brickfs_tests::run::program;
use brickfs_tests::site::{Site, VOLUME, WITHIN};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::fmt::Debug;
use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

pub const MIB: i64 = 1 << 20;
pub const DRIVER: &str = "data.csi.brickfs";

/// A process with its children, which end together, as in a container.
pub struct Container(Child);

impl Container {
    fn start(command: &mut Command, log: &Path) -> anyhow::Result<Container> {
        let log = File::options().create(true).append(true).open(log)?;
        Ok(Container(command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn()?))
    }

    /// The main process.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.0)
    }

    /// Sends SIGTERM to the main process, which must end without an error.
    pub fn stop(&mut self) -> anyhow::Result<()> {
        kill_process(self.pid(), Signal::TERM)?;
        let status = self.0.wait()?;
        ensure!(status.success(), "it ended with {status}");
        Ok(())
    }

    /// Sends SIGKILL to all its processes.
    pub fn kill(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            kill_process_group(self.pid(), Signal::KILL).ok();
            self.0.wait().ok();
        }
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.kill();
    }
}

/// What the manifests run on one Kubernetes node.
pub struct Driver {
    pub controller: Container,
    pub node: Container,
    pub mounter: Container,
    pub site: Site,
    runtime: Runtime,
}

/// `brickctl csi ROLE` with the arguments that the manifests give it.
pub fn command(dir: &Path, role: &str) -> anyhow::Result<Command> {
    let mut command = Command::new(program("brickctl")?);
    command.args(["csi", role, VOLUME, "--mount"]).arg(dir.join("mount"));
    match role {
        "node" => command.args(["--node-id", "worker-1"]),
        _ => command.arg("--credentials").arg(dir.join(format!("{role}.bundle"))),
    };
    if role != "mount" {
        command.args(["--driver", DRIVER, "--endpoint"]).arg(dir.join(format!("{role}.sock")));
    }
    Ok(command)
}

/// Starts `mount`, `node` or `controller`, and waits until it serves.
pub fn launch(dir: &Path, role: &str) -> anyhow::Result<Container> {
    let container = Container::start(&mut command(dir, role)?, &dir.join(format!("{role}.log")))?;
    let point = dir.join("mount");
    eventually(&format!("'csi {role}' serves"), WITHIN, || match role {
        "mount" => rustix::fs::statfs(&point).is_ok_and(|found| found.f_type == libc::FUSE_SUPER_MAGIC),
        _ => UnixStream::connect(dir.join(format!("{role}.sock"))).is_ok(),
    })?;
    Ok(container)
}

impl Driver {
    /// The volume has two bricks, on the last of `servers`.
    pub fn start(case: &Case, servers: usize) -> anyhow::Result<Driver> {
        let dir = case.in_memory()?;
        let nodes = Nodes::cluster(&dir, servers)?;
        nodes.create(1, VOLUME, &["brick-a", "brick-b"].map(|name| brick_on(servers, &dir.join(name))))?.ok()?;
        nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        let site = Site { nodes, dir: dir.clone() };
        site.bundle(1, "mount", &["--volume", VOLUME, "--shared"])?;
        site.bundle(1, "controller", &["--volume", VOLUME, "--shared", "--manage"])?;
        fs::create_dir(dir.join("pods"))?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let mounter = launch(&dir, "mount")?;
        Ok(Driver { controller: launch(&dir, "controller")?, node: launch(&dir, "node")?, mounter, site, runtime })
    }

    /// A directory of the volume, on the node's mount.
    pub fn path(&self, id: &str) -> PathBuf {
        self.site.dir.join("mount").join(id.trim_start_matches('/'))
    }

    /// Where a pod gets its claim.
    pub fn target(&self, pod: &str) -> PathBuf {
        self.site.dir.join("pods").join(pod)
    }

    /// Makes one call on a new connection to the socket of `role`.
    pub fn call<T>(
        &self,
        role: &str,
        call: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let address = format!("unix://{}/{role}.sock", self.site.dir.display());
        self.runtime.block_on(async {
            let unreachable = |error| Status::unknown(format!("cannot connect: {error}"));
            let channel = Endpoint::from_shared(address).map_err(unreachable)?.connect().await.map_err(unreachable)?;
            call(channel).await.map(Response::into_inner)
        })
    }

    pub fn is_ready(&self, role: &str) -> anyhow::Result<bool> {
        let probe = self.call(role, async |to| IdentityClient::new(to).probe(Empty {}).await)?;
        Ok(probe.ready.context("the probe has no answer")?.value)
    }

    pub fn send_create(&self, request: CreateVolumeRequest) -> Result<Volume, Status> {
        let response = self.call("controller", async |to| ControllerClient::new(to).create_volume(request).await)?;
        Ok(response.volume.unwrap_or_default())
    }

    /// Returns the volume ID.
    pub fn create(&self, name: &str, bytes: i64) -> Result<String, Status> {
        Ok(self.send_create(create_request(name, bytes, 0))?.volume_id)
    }

    pub fn delete(&self, id: &str) -> Result<Empty, Status> {
        let request = DeleteVolumeRequest { volume_id: id.to_owned() };
        self.call("controller", async |to| ControllerClient::new(to).delete_volume(request).await)
    }

    /// Returns the new size.
    pub fn expand(&self, id: &str, required_bytes: i64, limit_bytes: i64) -> Result<i64, Status> {
        let capacity_range = Some(CapacityRange { required_bytes, limit_bytes });
        let request = ExpandVolumeRequest { volume_id: id.to_owned(), capacity_range, volume_capability: None };
        let grown =
            self.call("controller", async |to| ControllerClient::new(to).controller_expand_volume(request).await)?;
        assert!(!grown.node_expansion_required);
        Ok(grown.capacity_bytes)
    }

    pub fn send_publish(&self, request: PublishRequest) -> Result<Empty, Status> {
        self.call("node", async |to| NodeClient::new(to).node_publish_volume(request).await)
    }

    pub fn publish(&self, id: &str, target: &Path) -> Result<Empty, Status> {
        self.send_publish(publish_request(id, target))
    }

    pub fn unpublish(&self, id: &str, target: &Path) -> Result<Empty, Status> {
        let request = UnpublishRequest { volume_id: id.to_owned(), target_path: target.display().to_string() };
        self.call("node", async |to| NodeClient::new(to).node_unpublish_volume(request).await)
    }

    pub fn usage(&self, id: &str, target: &Path) -> Result<Vec<VolumeUsage>, Status> {
        let request = VolumeStatsRequest { volume_id: id.to_owned(), volume_path: target.display().to_string() };
        Ok(self.call("node", async |to| NodeClient::new(to).node_get_volume_stats(request).await)?.usage)
    }

    /// Waits until the volume has exactly these quotas, all enforced, each given with its path and its size.
    pub fn await_quotas(&self, wanted: &[(&str, i64)]) -> anyhow::Result<()> {
        eventually_ok("the quotas are as expected", WITHIN, || self.check_quotas(wanted))
    }

    /// The same without waiting.
    pub fn check_quotas(&self, wanted: &[(&str, i64)]) -> anyhow::Result<()> {
        let report = self.site.nodes.json(self.site.nodes.count(), &["volume", "quota", VOLUME, "list"])?;
        let rows = report["quotas"].as_array().context("no quotas")?;
        let is_right = rows.iter().zip(wanted).all(|(row, (path, bytes))| {
            let is_enforced = row["state"] == "active" || row["state"] == "recounting";
            row["path"] == *path && row["limits"]["bytes"] == *bytes && is_enforced
        });
        ensure!(rows.len() == wanted.len() && is_right, "wanted {wanted:?}, found {report}");
        Ok(())
    }
}

pub fn capability(mode: Mode, mount: Mount) -> VolumeCapability {
    VolumeCapability { block: None, mount: Some(mount), access_mode: Some(AccessMode { mode: mode.into() }) }
}

pub fn read_write_many() -> VolumeCapability {
    capability(Mode::MultiNodeMultiWriter, Mount::default())
}

/// Capabilities that every call must refuse.
pub fn unsupported_capabilities() -> Vec<VolumeCapability> {
    let with = |mount| capability(Mode::MultiNodeMultiWriter, mount);
    vec![
        VolumeCapability { block: Some(Empty {}), mount: None, ..read_write_many() },
        VolumeCapability { mount: None, ..read_write_many() },
        VolumeCapability { access_mode: None, ..read_write_many() },
        VolumeCapability { access_mode: Some(AccessMode { mode: 6 }), ..read_write_many() }, // ReadWriteOncePod
        with(Mount { fs_type: "ext4".to_owned(), ..Mount::default() }),
        with(Mount { mount_flags: vec!["ro,dev".to_owned()], ..Mount::default() }),
    ]
}

pub fn create_request(name: &str, required_bytes: i64, limit_bytes: i64) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: Some(CapacityRange { required_bytes, limit_bytes }),
        volume_capabilities: vec![read_write_many()],
        ..CreateVolumeRequest::default()
    }
}

pub fn publish_request(id: &str, target: &Path) -> PublishRequest {
    let (volume_id, target_path) = (id.to_owned(), target.display().to_string());
    PublishRequest { volume_id, target_path, volume_capability: Some(read_write_many()), readonly: false }
}

/// Checks that a call has failed with this code and a message.
#[track_caller]
pub fn refused(code: Code, result: Result<impl Debug, Status>) -> anyhow::Result<()> {
    let is_right = result.as_ref().is_err_and(|status| status.code() == code && !status.message().is_empty());
    ensure!(is_right, "{}: wanted {code:?}, got {result:?}", std::panic::Location::caller());
    Ok(())
}

/// The sorted names in a directory.
pub fn names_in(directory: &Path) -> anyhow::Result<Vec<String>> {
    let names = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<anyhow::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}
