//! Creating, growing and deleting claims.

use super::driver::{
    DRIVER, Driver, MIB, create_request, launch, names_in, read_write_many, refused, unsupported_capabilities,
};
use anyhow::ensure;
use brickfs_csi_proto::v1::controller_client::ControllerClient;
use brickfs_csi_proto::v1::identity_client::IdentityClient;
use brickfs_csi_proto::v1::node_client::NodeClient;
use brickfs_csi_proto::v1::{CreateVolumeRequest, Empty, ValidateRequest, VolumeCapability};
use brickfs_tests::case::{case, say};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::name_of;
use brickfs_tests::site::{VOLUME, WITHIN};
use prost::Message as _;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Resource, Rlimit};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::time::{Duration, Instant};
use tonic::Code;

#[test]
fn a_claim_is_created_grown_and_deleted_by_repeated_calls() {
    case(MOUNT, |case| {
        let mut driver = Driver::start(case, 1)?;
        let info = driver.call("controller", async |to| IdentityClient::new(to).get_plugin_info(Empty {}).await)?;
        ensure!(info.name == DRIVER && info.vendor_version == env!("CARGO_PKG_VERSION"), "{info:?}");
        ensure!(driver.is_ready("controller")?);
        // The bytes are those of the specification: CONTROLLER_SERVICE and ONLINE, CREATE_DELETE_VOLUME and EXPAND_VOLUME.
        let plugin =
            driver.call("controller", async |to| IdentityClient::new(to).get_plugin_capabilities(Empty {}).await)?;
        ensure!(plugin.encode_to_vec() == [10, 4, 10, 2, 8, 1, 10, 4, 18, 2, 8, 1], "{plugin:?}");
        let calls = driver
            .call("controller", async |to| ControllerClient::new(to).controller_get_capabilities(Empty {}).await)?;
        ensure!(calls.encode_to_vec() == [10, 4, 10, 2, 8, 1, 10, 4, 10, 2, 8, 9], "{calls:?}");
        let foreign = driver.call("controller", async |to| NodeClient::new(to).node_get_info(Empty {}).await);
        ensure!(foreign.is_err_and(|status| status.code() == Code::Unimplemented));

        let volume = driver.send_create(create_request("pvc-1", 8 * MIB, 0))?;
        let id = volume.volume_id.as_str();
        ensure!(id == "/csi/pvc-1" && volume.capacity_bytes == 8 * MIB, "{volume:?}");
        driver.check_quotas(&[(id, 8 * MIB)])?;
        let mode = |id| fs::metadata(driver.path(id)).map(|found| found.mode() & 0o7777);
        ensure!((mode("/csi")?, mode(id)?) == (0o700, 0o777));
        fs::write(driver.path(id).join("file"), "text")?;

        driver.controller.kill();
        driver.controller = launch(&driver.site.dir, "controller")?;
        for (least, most) in [(8 * MIB, 0), (MIB, 8 * MIB), (0, 0)] {
            ensure!(driver.send_create(create_request("pvc-1", least, most))? == volume);
        }
        for (least, most) in [(9 * MIB, 0), (MIB, 7 * MIB)] {
            refused(Code::AlreadyExists, driver.send_create(create_request("pvc-1", least, most)))?;
        }
        for bytes in [16 * MIB, 16 * MIB, 4 * MIB] {
            ensure!(driver.expand(id, bytes, 0)? == 16 * MIB);
        }
        refused(Code::OutOfRange, driver.expand(id, 4 * MIB, 8 * MIB))?;
        driver.check_quotas(&[(id, 16 * MIB)])?;
        ensure!(fs::read_to_string(driver.path(id).join("file"))? == "text");

        driver.delete(id)?;
        driver.delete(id)?;
        refused(Code::NotFound, driver.expand(id, 32 * MIB, 0))?;
        ensure!(driver.send_create(create_request("pvc-1", 0, 0))?.capacity_bytes == 1024 * MIB);
        ensure!(names_in(&driver.path(id))?.is_empty());
        driver.delete(id)?;
        ensure!(names_in(&driver.path("/csi"))?.is_empty());
        driver.await_quotas(&[])
    });
}

#[test]
fn interrupted_calls_are_finished_while_the_first_server_is_down() {
    case(MOUNT, |case| {
        let mut driver = Driver::start(case, 3)?;
        let half_deleted = driver.create("half-deleted", MIB)?;
        fs::remove_dir(driver.path(&half_deleted))?;
        fs::create_dir(driver.path("/csi/half-made"))?;
        driver.site.nodes.wait_voters()?;
        driver.site.nodes.kill(1)?;
        // The provisioner repeats a call that meets an election.
        eventually_ok("the claim is made", WITHIN, || Ok(driver.create("half-made", 2 * MIB)?))?;
        driver.delete(&half_deleted)?;
        driver.await_quotas(&[("/csi/half-made", 2 * MIB)])
    });
}

#[test]
fn invalid_controller_calls_change_nothing() {
    case(MOUNT, |case| {
        let driver = Driver::start(case, 1)?;
        let good = create_request("good", MIB, 0);
        let pairs = || [("size".to_owned(), "1".to_owned())].into();
        let mut invalid = vec![
            create_request("", MIB, 0),
            create_request("a\0b", MIB, 0),
            create_request(&"n".repeat(129), MIB, 0),
            create_request("negative", -1, 0),
            create_request("negative", 0, -1),
            CreateVolumeRequest { volume_capabilities: Vec::new(), ..good.clone() },
            CreateVolumeRequest { parameters: pairs(), ..good.clone() },
            CreateVolumeRequest { mutable_parameters: pairs(), ..good.clone() },
            CreateVolumeRequest { volume_content_source: Some(Empty {}), ..good.clone() },
        ];
        let asking =
            |other| CreateVolumeRequest { volume_capabilities: vec![read_write_many(), other], ..good.clone() };
        invalid.extend(unsupported_capabilities().into_iter().map(asking));
        for request in invalid {
            refused(Code::InvalidArgument, driver.send_create(request))?;
        }
        refused(Code::OutOfRange, driver.send_create(create_request("crossed", 2 * MIB, MIB)))?;
        refused(Code::InvalidArgument, driver.delete(""))?;
        refused(Code::InvalidArgument, driver.expand("", MIB, 0))?;
        driver.delete("/csi/never-made")?;
        ensure!(names_in(&driver.path("/"))?.is_empty());

        let parameters = [("csi.storage.k8s.io/pvc/name".to_owned(), "data".to_owned())].into();
        let id = driver.send_create(CreateVolumeRequest { parameters, ..good })?.volume_id;
        refused(Code::InvalidArgument, driver.expand(&id, 0, 0))?;
        refused(Code::InvalidArgument, driver.expand(&id, -1, 0))?;
        let validate = |id: &str, volume_capabilities: Vec<VolumeCapability>| {
            let request = ValidateRequest { volume_id: id.to_owned(), volume_capabilities, ..Default::default() };
            driver.call("controller", async |to| ControllerClient::new(to).validate_volume_capabilities(request).await)
        };
        let confirmed = validate(&id, vec![read_write_many()])?.confirmed;
        ensure!(confirmed.is_some_and(|confirmed| confirmed.volume_capabilities == [read_write_many()]));
        for capability in unsupported_capabilities() {
            let answer = validate(&id, vec![capability])?;
            ensure!(answer.confirmed.is_none() && !answer.message.is_empty(), "{answer:?}");
        }
        refused(Code::InvalidArgument, validate(&id, Vec::new()))?;
        refused(Code::InvalidArgument, validate("", vec![read_write_many()]))?;
        refused(Code::NotFound, validate("/csi/never-made", vec![read_write_many()]))?;
        driver.check_quotas(&[(&id, MIB)])
    });
}

#[test]
fn no_name_or_link_leads_the_controller_out_of_a_claim() {
    case(MOUNT, |case| {
        let driver = Driver::start(case, 1)?;
        let (on_host, on_volume) = (driver.site.dir.join("on-host"), driver.path("/static"));
        for directory in [&on_host, &on_volume] {
            fs::create_dir(directory)?;
            fs::write(directory.join("kept"), "text")?;
        }
        symlink(&on_host, driver.path("/csi"))?;
        refused(Code::FailedPrecondition, driver.create("a", MIB))?;
        driver.delete("/csi/kept")?;
        fs::remove_file(driver.path("/csi"))?;

        let names = ["..", "../static", "a/b", "ü\n", &"n".repeat(128)];
        let ids = names.iter().map(|name| driver.create(name, MIB)).collect::<Result<Vec<_>, _>>()?;
        ensure!(names_in(&driver.path("/csi"))?.len() == names.len() && ids.iter().all(|id| id.len() <= 128));
        symlink("../static", driver.path("/csi/link"))?;
        refused(Code::AlreadyExists, driver.create("link", MIB))?;
        refused(Code::NotFound, driver.expand("/csi/link", MIB, 0))?;
        for id in ["/csi/..", "/csi/../static", "/csi/link/kept", "/csi/link", "/csi/", "static", "/../on-host"] {
            driver.delete(id)?;
        }
        for id in ["/", "/csi", "/static"] {
            refused(Code::InvalidArgument, driver.delete(id))?;
        }
        ensure!(driver.expand("/static", MIB, 0)? == MIB, "it is unlimited, and must stay so");

        // A pod leaves links, and a tree that is deeper than the controller has descriptors.
        let claim = driver.path(&ids[0]);
        symlink(&on_host, claim.join("absolute"))?;
        symlink("../../static", claim.join("relative"))?;
        let mut deepest = rustix::fs::open(&claim, OFlags::CLOEXEC, Mode::empty())?;
        for _ in 0..100 {
            rustix::fs::mkdirat(&deepest, "d", Mode::empty())?;
            deepest = rustix::fs::openat(&deepest, "d", OFlags::CLOEXEC, Mode::empty())?;
        }
        drop(deepest);
        let few = Rlimit { current: Some(64), maximum: Some(64) };
        rustix::process::prlimit(Some(driver.controller.pid()), Resource::Nofile, few)?;
        ids.iter().try_for_each(|id| driver.delete(id).map(drop))?;
        ensure!(names_in(&driver.path("/"))? == ["csi", "static"] && names_in(&driver.path("/csi"))?.is_empty());
        ensure!(names_in(&on_host)? == ["kept"] && names_in(&on_volume)? == ["kept"]);
        driver.await_quotas(&[])
    });
}

#[test]
fn an_idle_controller_confirms_its_new_bundle_in_a_ca_rotation() {
    case(MOUNT, |case| {
        let driver = Driver::start(case, 1)?;
        let (nodes, dir) = (&driver.site.nodes, &driver.site.dir);
        let wait_for = |clients: usize| {
            eventually_ok("the rotation reaches its next step", WITHIN, || {
                let status = nodes.json(1, &["cluster", "rotate-ca", "status"])?;
                let count = |key: &str| status[key].as_array().map(Vec::len);
                ensure!(count("pending_nodes") == Some(0) && count("pending_clients") == Some(clients), "{status}");
                Ok(())
            })
        };
        nodes.json(1, &["cluster", "rotate-ca", "start"])?;
        wait_for(2)?;
        eventually_ok("the mount hears of the new CA", WITHIN, || {
            ensure!(fs::read_to_string(dir.join("mount.log"))?.contains("client reissue"));
            Ok(())
        })?;
        for name in ["mount", "controller"] {
            let new = dir.join("new.bundle");
            nodes.brickctl(1, &["client", "reissue", name, "--out", &new.display().to_string()])?.ok()?;
            fs::rename(new, dir.join(format!("{name}.bundle")))?;
        }
        wait_for(0)?;
        nodes.brickctl(1, &["cluster", "rotate-ca", "finish"])?.ok()?;
        driver.create("after", MIB)?;
        Ok(())
    });
}

/// A node that was removed still completes the TLS handshake.
#[test]
fn the_controller_passes_over_a_server_that_has_no_leader() {
    case(MOUNT, |case| {
        let driver = Driver::start(case, 3)?;
        let (nodes, bundle) = (&driver.site.nodes, driver.site.dir.join("controller.bundle"));
        // The order of a bundle's addresses is random. Node 1 must come first.
        let text = fs::read_to_string(&bundle)?;
        let first = nodes.numbers().map(|node| nodes.address(node)).min_by_key(|address| text.find(address));
        let (first, wanted) = (first.unwrap_or_default(), nodes.address(1));
        fs::write(&bundle, text.split(first).map(|part| part.replace(wanted, first)).collect::<Vec<_>>().join(wanted))?;
        nodes.brickctl(3, &["peer", "remove", &name_of(1)])?.ok()?;
        // Kubernetes repeats the call too, while the other nodes elect a leader.
        let id = eventually_ok("the claim is created", WITHIN, || Ok(driver.create("claim", MIB)?))?;
        driver.check_quotas(&[(&id, MIB)])
    });
}

#[test]
#[ignore = "a benchmark"]
fn speed_a_claim_is_ready_in_a_second_also_among_a_thousand() {
    case(MOUNT, |case| {
        let driver = Driver::start(case, 3)?;
        let times = |names: std::ops::Range<usize>| {
            let time = |n| {
                let (started, target) = (Instant::now(), driver.target(&format!("pod-{n}")));
                driver.publish(&driver.create(&format!("pvc-{n}"), 16 * MIB)?, &target)?;
                Ok(started.elapsed())
            };
            let mut times = names.clone().map(time).collect::<anyhow::Result<Vec<Duration>>>()?;
            times.sort();
            say(&format!("claims {names:?}: median {:?}, slowest {:?}", times[times.len() / 2], times.last()));
            ensure!(times[times.len() / 2] < Duration::from_secs(1));
            anyhow::Ok(())
        };
        times(0..20)?;
        let driver = &driver;
        std::thread::scope(|scope| {
            let fill = |first| (first..first + 49).try_for_each(|n| driver.create(&format!("pvc-{n}"), MIB).map(drop));
            let threads: Vec<_> = (20..1_000).step_by(49).map(|first| scope.spawn(move || fill(first))).collect();
            threads.into_iter().try_for_each(|thread| thread.join().expect("it does not panic"))
        })?;
        let report = driver.site.nodes.json(1, &["volume", "quota", VOLUME, "list"])?;
        ensure!(report["quotas"].as_array().map(Vec::len) == Some(1_000));
        times(1_000..1_020)
    });
}
