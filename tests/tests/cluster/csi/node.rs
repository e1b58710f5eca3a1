//! Giving claims to pods, also while the mount is missing, dead or blocked.

use super::driver::{
    DRIVER, Driver, MIB, capability, command, launch, names_in, publish_request, refused, unsupported_capabilities,
};
use anyhow::{Context as _, ensure};
use brickfs_csi_proto::registration::{self, RegistrationStatus, registration_client::RegistrationClient};
use brickfs_csi_proto::v1::node_client::NodeClient;
use brickfs_csi_proto::v1::volume_capability::{Mode, Mount};
use brickfs_csi_proto::v1::volume_usage::Unit;
use brickfs_csi_proto::v1::{Empty, PublishRequest, VolumeStatsRequest};
use brickfs_tests::case::case;
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::kernel_features::Feature;
use brickfs_tests::kernel_mounts;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::process::{Process, worker_of};
use brickfs_tests::run::run;
use brickfs_tests::site::{WITHIN, errno};
use prost::Message as _;
use rustix::mount::MountFlags;
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::Path;
use std::time::{Duration, Instant};
use tonic::{Code, Request};

fn write_synced(path: &Path, bytes: i64) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(&vec![1; bytes as usize])?;
    file.sync_all()
}

fn mounts_on(target: &Path) -> usize {
    kernel_mounts::all().iter().filter(|mount| mount.point == target).count()
}

#[test]
fn the_node_plugin_registers_and_owns_its_socket() {
    case(MOUNT, |case| {
        let mut driver = Driver::start(case, 1)?;
        let (dir, socket) = (driver.site.dir.clone(), driver.site.dir.join("node.sock"));
        ensure!(fs::metadata(&socket)?.mode() & 0o777 == 0o600);
        ensure!(run(&mut command(&dir, "node")?)?.refused(1)?.contains("another process listens"));
        ensure!(run(&mut command(&dir, "mount")?)?.refused(1)?.contains("mounted already"));
        for plugin_registered in [false, true] {
            let info =
                driver.call("node", async |to| RegistrationClient::new(to).get_info(registration::Empty {}).await)?;
            ensure!(info.r#type == "CSIPlugin" && info.name == DRIVER && info.supported_versions == ["1.0.0"]);
            let status = RegistrationStatus { plugin_registered, error: "a reason".to_owned() };
            driver.call("node", async |to| RegistrationClient::new(to).notify_registration_status(status).await)?;
        }
        ensure!(fs::read_to_string(dir.join("node.log"))?.matches("a reason").count() == 1);
        ensure!(
            driver.call("node", async |to| NodeClient::new(to).node_get_info(Empty {}).await)?.node_id == "worker-1"
        );
        // The bytes are those of the specification: GET_VOLUME_STATS. VOLUME_MOUNT_GROUP would stop the kubelet from
        // giving existing files to a pod's fsGroup.
        let calls = driver.call("node", async |to| NodeClient::new(to).node_get_capabilities(Empty {}).await)?;
        ensure!(calls.encode_to_vec() == [10, 4, 10, 2, 8, 2], "{calls:?}");
        ensure!(driver.is_ready("node")?);
        driver.node.stop()?;
        ensure!(!socket.exists());
        fs::write(&socket, "text")?;
        ensure!(run(&mut command(&dir, "node")?)?.refused(1)?.contains("not a socket"));
        Ok(())
    });
}

#[test]
fn pods_share_a_claim_and_meet_its_quota() {
    case(MOUNT, |case| {
        let mut driver = Driver::start(case, 1)?;
        let id = driver.create("shared", 8 * MIB)?;
        let (one, other) = (driver.target("one"), driver.target("the other"));
        driver.publish(&id, &one)?;
        driver.node.kill();
        driver.node = launch(&driver.site.dir, "node")?;
        for target in [&one, &other, &other] {
            driver.publish(&id, target)?;
            ensure!(mounts_on(target) == 1);
        }
        write_synced(&one.join("file"), 2 * MIB)?;
        ensure!(fs::read(other.join("file"))?.len() as i64 == 2 * MIB);
        eventually_ok("the usage is reported", WITHIN, || {
            let usage = driver.usage(&id, &other)?;
            let figures: Vec<_> = usage.iter().map(|it| (it.unit(), it.total, it.used, it.available)).collect();
            ensure!(
                figures[0] == (Unit::Bytes, 8 * MIB, 2 * MIB, 6 * MIB) && figures[1].0 == Unit::Inodes,
                "{usage:?}"
            );
            Ok(())
        })?;
        ensure!(errno(write_synced(&other.join("large"), 12 * MIB)) == Some(libc::EDQUOT));
        driver.expand(&id, 32 * MIB, 0)?;
        eventually_ok("the claim has grown", WITHIN, || {
            ensure!(driver.usage(&id, &one)?[0].total == 32 * MIB);
            Ok(write_synced(&other.join("large"), 12 * MIB)?)
        })?;
        for target in [&one, &one, &other, &driver.target("gone/mount")] {
            driver.unpublish(&id, target)?;
        }
        ensure!(names_in(&driver.target(""))?.is_empty() && names_in(&driver.path(&id))? == ["file", "large"]);
        refused(Code::NotFound, driver.usage(&id, &one))
    });
}

#[test]
fn a_pod_gets_the_flags_that_it_asks_for() {
    case(MOUNT, |case| {
        let driver = Driver::start(case, 1)?;
        let (id, claim, target) = ("/static", driver.path("/static"), driver.target("pod"));
        fs::create_dir(&claim)?;
        let request = |mode, flags: &[&str], readonly| {
            let mount_flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
            let mount = Mount { fs_type: "brickfs".to_owned(), mount_flags };
            PublishRequest {
                volume_capability: Some(capability(mode, mount)),
                readonly,
                ..publish_request(id, &target)
            }
        };
        let writable = request(Mode::SingleNodeWriter, &["noexec", "nosuid"], false);
        for read_only in [
            request(Mode::MultiNodeMultiWriter, &["rw"], true),
            request(Mode::MultiNodeMultiWriter, &["ro"], false),
            request(Mode::MultiNodeReaderOnly, &[], false),
        ] {
            driver.send_publish(read_only.clone())?;
            driver.send_publish(read_only)?;
            refused(Code::AlreadyExists, driver.publish(id, &target))?;
            ensure!(errno(File::create(target.join("file"))) == Some(libc::EROFS));
            driver.unpublish(id, &target)?;
        }
        driver.send_publish(writable.clone())?;
        driver.send_publish(writable)?;
        refused(Code::AlreadyExists, driver.publish(id, &target))?;
        let options = kernel_mounts::find(&target).map(|mount| mount.options).unwrap_or_default();
        ensure!(options.starts_with("rw,nosuid,nodev,noexec"), "{options}");
        fs::write(target.join("file"), "text")?;
        Ok(())
    });
}

#[test]
fn invalid_node_calls_and_links_mount_nothing() {
    case(MOUNT, |case| {
        let driver = Driver::start(case, 1)?;
        let (id, other, target) = (driver.create("a", MIB)?, driver.create("b", MIB)?, driver.target("pod"));
        let on_host = driver.site.dir.join("on-host");
        fs::create_dir(&on_host)?;
        symlink(&on_host, driver.path("/csi/a/absolute"))?;
        symlink("..", driver.path("/csi/a/up"))?;
        fs::write(driver.path("/csi/a/file"), "text")?;
        let long = format!("/{}", "n".repeat(256));
        let links = ["/csi/a/absolute", "/csi/a/up", "/csi/a/up/b", "/csi/a/file", "/csi/missing"];
        for id in links.into_iter().chain(["/csi/a/../b", "/..", "csi/a", "//csi/a", "/csi/a\0", &long]) {
            refused(Code::NotFound, driver.publish(id, &target))?;
            driver.unpublish(id, &target)?;
        }
        for volume_capability in unsupported_capabilities().into_iter().map(Some).chain([None]) {
            let request = PublishRequest { volume_capability, ..publish_request(&id, &target) };
            refused(Code::InvalidArgument, driver.send_publish(request))?;
        }
        let own = [driver.path("/"), driver.path("/csi/b"), driver.site.dir.clone(), driver.target("../on-host")];
        for path in own.iter().map(|path| path.as_path()).chain(["", "relative"].map(Path::new)) {
            refused(Code::InvalidArgument, driver.publish(&id, path))?;
            refused(Code::InvalidArgument, driver.unpublish(&id, path))?;
        }
        refused(Code::InvalidArgument, driver.publish("", &target))?;
        refused(Code::InvalidArgument, driver.unpublish("", &target))?;
        refused(Code::InvalidArgument, driver.usage("", &target))?;
        refused(Code::InvalidArgument, driver.usage(&id, Path::new("")))?;
        refused(Code::NotFound, driver.usage(&id, Path::new("relative")))?;
        refused(Code::FailedPrecondition, driver.publish(&id, &driver.target("missing/mount")))?;
        ensure!(names_in(&driver.target(""))?.is_empty());

        symlink(&on_host, &target)?;
        refused(Code::FailedPrecondition, driver.publish(&id, &target))?;
        ensure!(mounts_on(&on_host) == 0);
        fs::remove_file(&target)?;
        driver.publish(&id, &target)?;
        refused(Code::AlreadyExists, driver.publish(&other, &target))?;
        refused(Code::NotFound, driver.usage(&other, &target))?;

        // Neither a foreign mount nor a file on the host is removed.
        fs::write(on_host.join("kept"), "text")?;
        refused(Code::FailedPrecondition, driver.unpublish(&id, &on_host))?;
        rustix::mount::mount("tmpfs", &on_host, "tmpfs", MountFlags::empty(), None)?;
        refused(Code::AlreadyExists, driver.publish(&id, &on_host))?;
        refused(Code::FailedPrecondition, driver.unpublish(&id, &on_host))?;
        ensure!(mounts_on(&on_host) == 1);
        Ok(())
    });
}

#[test]
fn nothing_reaches_the_host_s_disk_without_a_mount() {
    case(MOUNT, |case| {
        let mut driver = Driver::start(case, 1)?;
        let id = driver.create("a", MIB)?;
        let [ended, kept, new] = ["ended", "kept", "new"].map(|pod| driver.target(pod));
        driver.publish(&id, &ended)?;
        driver.publish(&id, &kept)?;
        write_synced(&kept.join("file"), 1)?;
        let all_fail = |driver: &Driver| {
            refused(Code::Unavailable, driver.publish(&id, &new))?;
            refused(Code::Unavailable, driver.usage(&id, &kept))?;
            refused(Code::Unavailable, driver.create("b", MIB))?;
            refused(Code::Unavailable, driver.expand(&id, 2 * MIB, 0))?;
            refused(Code::Unavailable, driver.delete(&id))
        };
        driver.mounter.kill();
        eventually("the mount is dead", WITHIN, || {
            rustix::fs::statvfs(&kept).err() == Some(rustix::io::Errno::NOTCONN)
        })?;
        all_fail(&driver)?;
        driver.unpublish(&id, &ended)?;

        // The next mount pod clears the dead mount, and a repeated call replaces a dead target that has no record.
        fs::remove_dir_all(driver.site.dir.join("mount.targets"))?;
        driver.mounter = launch(&driver.site.dir, "mount")?;
        driver.publish(&id, &kept)?;
        ensure!(names_in(&kept)? == ["file"] && mounts_on(&kept) == 1 && mounts_on(&driver.path("/")) == 1);

        kernel_mounts::detach_below(&driver.path("/"));
        fs::create_dir_all(driver.path(&id))?;
        all_fail(&driver)?;
        ensure!(!driver.is_ready("node")? && !driver.is_ready("controller")?);
        ensure!(names_in(&driver.path("/csi"))? == ["a"] && names_in(&driver.target(""))? == ["kept"]);
        driver.check_quotas(&[(&id, MIB)])
    });
}

#[test]
fn targets_get_their_claims_back_after_the_mount_pod_has_died() {
    case(MOUNT, |case| {
        let mut driver = Driver::start(case, 1)?;
        let (id, records) = (driver.create("a", MIB)?, driver.site.dir.join("mount.targets"));
        let [reader, bare, ended, vanished, foreign] =
            ["reader", "bare", "ended", "vanished", "foreign"].map(|pod| driver.target(pod));
        let writer = driver.target("writer/volumes/kubernetes.io~csi/a/mount");
        let subpath = driver.target("writer/volume-subpaths/a/app/0");
        [&writer, &subpath, &foreign].into_iter().try_for_each(fs::create_dir_all)?;
        for target in [&writer, &bare, &ended, &vanished] {
            driver.publish(&id, target)?;
        }
        driver.send_publish(PublishRequest { readonly: true, ..publish_request(&id, &reader) })?;
        write_synced(&writer.join("file"), 1)?;
        rustix::mount::mount_bind(&writer, &subpath)?;
        rustix::mount::mount_bind(&writer, &foreign)?;
        driver.unpublish(&id, &ended)?;

        // The plugin dies in the middle of replacing a mount, and another pod is removed without it.
        driver.node.kill();
        kernel_mounts::detach_below(&bare);
        kernel_mounts::detach_below(&vanished);
        fs::remove_dir(&vanished)?;
        driver.node = launch(&driver.site.dir, "node")?;
        let is_dead = |path: &Path| rustix::fs::statvfs(path).err() == Some(rustix::io::Errno::NOTCONN);
        for _ in 0..2 {
            driver.mounter.kill();
            eventually("the mount is dead", WITHIN, || is_dead(&writer))?;
            driver.mounter = launch(&driver.site.dir, "mount")?;
            eventually_ok("the targets work again", WITHIN, || {
                for target in [&writer, &reader, &bare] {
                    ensure!(!is_dead(target) && names_in(target)? == ["file"] && mounts_on(target) == 1, "{target:?}");
                }
                ensure!(names_in(&records)?.len() == 3);
                Ok(())
            })?;
            write_synced(&writer.join("file"), 1)?;
            ensure!(errno(File::create(reader.join("new"))) == Some(libc::EROFS));
        }
        ensure!(mounts_on(&subpath) == 0 && is_dead(&foreign) && !ended.exists() && !vanished.exists());
        Ok(())
    });
}

#[test]
fn a_target_never_shows_the_host_s_disk_while_it_is_bound_again() {
    case(&[Need::Root, Need::Fuse, Need::Kernel(Feature::MountBeneath)], |case| {
        let mut driver = Driver::start(case, 1)?;
        let (id, target) = (driver.create("a", MIB)?, driver.target("pod"));
        driver.publish(&id, &target)?;
        driver.node.kill();
        driver.mounter.kill();
        eventually("the mount is dead", WITHIN, || rustix::fs::statfs(&target).is_err())?;
        driver.mounter = launch(&driver.site.dir, "mount")?;
        driver.node = launch(&driver.site.dir, "node")?;
        // A pause would miss the gap between two mounts.
        let deadline = Instant::now() + WITHIN;
        let first = loop {
            match rustix::fs::statfs(&target) {
                Ok(found) => break found,
                Err(error) => ensure!(Instant::now() < deadline, "the target stays dead: {error}"),
            }
        };
        ensure!(first.f_type != rustix::fs::statfs(&driver.site.dir)?.f_type && mounts_on(&target) == 1);
        Ok(())
    });
}

#[test]
fn a_pod_can_end_while_calls_wait_for_a_server() {
    case(MOUNT, |case| {
        let driver = Driver::start(case, 1)?;
        let (id, old, new) = (driver.create("a", MIB)?, driver.target("old"), driver.target("new"));
        driver.publish(&id, &old)?;
        driver.publish(&id, &new)?;
        driver.site.nodes.pause(1)?;
        // The mount's cache could answer a first call. A repeated one checks the target with statfs.
        let mut publish = Request::new(publish_request(&id, &new));
        publish.set_timeout(Duration::from_secs(1));
        refused(
            Code::Cancelled,
            driver.call("node", async |to| NodeClient::new(to).node_publish_volume(publish).await),
        )?;
        let mut usage =
            Request::new(VolumeStatsRequest { volume_id: id.clone(), volume_path: old.display().to_string() });
        usage.set_timeout(Duration::from_secs(1));
        refused(
            Code::Cancelled,
            driver.call("node", async |to| NodeClient::new(to).node_get_volume_stats(usage).await),
        )?;
        refused(Code::Aborted, driver.publish(&id, &new))?;
        refused(Code::Aborted, driver.unpublish(&id, &new))?;
        refused(Code::Aborted, driver.usage(&id, &old))?;
        driver.unpublish(&id, &old)?;
        driver.site.nodes.resume(1)?;
        eventually("the abandoned call ends", WITHIN, || mounts_on(&new) == 1 && driver.publish(&id, &new).is_ok())
    });
}

#[test]
fn a_new_mount_pod_reports_an_earlier_mount_that_hangs() {
    case(MOUNT, |case| {
        let driver = Driver::start(case, 1)?;
        let worker = worker_of(driver.mounter.pid().as_raw_pid().cast_unsigned());
        let worker = Process::open(worker.context("no serving process")?)?;
        worker.signal(Signal::STOP)?;
        let ran = command(&driver.site.dir, "mount").and_then(|mut command| run(&mut command));
        worker.signal(Signal::CONT)?;
        ensure!(ran?.refused(1)?.contains("umount -f"));
        driver.create("still-mounted", MIB)?;
        Ok(())
    });
}
