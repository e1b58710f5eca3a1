//! File handles stay valid for as long as their objects exist. `elastic` tests moved objects and those of old releases.

use anyhow::{Context as _, ensure};
use brickfs_common::file_handles::query;
use brickfs_common::fop::CallHeader;
use brickfs_common::ids::SetId;
use brickfs_proto::convert::fops::call_to_wire;
use brickfs_tests::case::{case, say};
use brickfs_tests::cluster::Cluster;
use brickfs_tests::copies::Copies;
use brickfs_tests::eventually::eventually;
use brickfs_tests::file_handles::{Handle, TreeHandles, evict_inodes};
use brickfs_tests::impostor::Shown;
use brickfs_tests::kernel_features::Feature;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::run::shell;
use brickfs_tests::site::{Site, VOLUME, WITHIN, errno, greet};
use brickfs_tests::wire::block_on;
use libc::{ENOMEM, EOPNOTSUPP, EPERM, ESTALE, O_PATH, O_RDONLY, O_WRONLY};
use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

fn run_in(dir: &Path, script: &str) -> anyhow::Result<()> {
    shell(&format!(r#"set -e; cd "$1"; {script}"#), &[&dir])?.ok().map(drop)
}

#[test]
fn handles_survive_eviction_renames_a_remount_and_a_failover_and_work_on_other_hosts() {
    case(MOUNT, |case| {
        let mut volume = Copies::start(case, 3, 2)?;
        let mount = volume.mount_with(3, "first", &[])?;
        run_in(
            mount.path(),
            "for n in $(seq 12); do mkdir -p $n/a/b; echo $n >$n/a/f; done; ln -s 1 link; mkfifo fifo",
        )?;
        let handles = TreeHandles::of(mount.path())?;
        let (dir, file) = (Handle::of(&mount.path().join("1/a/b"))?, Handle::of(&mount.path().join("1/a/f"))?);
        handles.check(mount.path()).context("evicted")?;
        let path_of = |open: File| fs::read_link(format!("/proc/self/fd/{}", open.as_raw_fd()));
        ensure!(!path_of(file.open(mount.path(), O_PATH)?)?.ends_with("a/f"), "the kernel has not evicted the file");

        let other = volume.mount(2, "other")?;
        handles.check(other.path()).context("on another host")?;
        run_in(mount.path(), "for n in $(seq 12); do mv $n/a/f f$n; mv $n/a a$n; done")?;
        handles.check(other.path()).context("renamed elsewhere")?;
        handles.check(mount.path()).context("renamed")?;

        mount.unmount()?;
        let (mount, cold) = (volume.mount_with(3, "first", &[])?, volume.mount_with(2, "cold", &[])?);
        ensure!(path_of(dir.open(mount.path(), O_RDONLY)?)? == mount.path().join("a1/b"));
        ensure!(fs::read_dir(mount.path())?.count() == 3 * 12 + 2, "the next listing is not an ordinary one");
        handles.check(mount.path()).context("remounted")?;

        volume.nodes.kill(1)?;
        handles.check(cold.path()).context("during a failover")?;
        handles.check(mount.path()).context("after a failover")?;
        file.open(cold.path(), O_WRONLY)?.write_all(b"written")?;
        ensure!(fs::read(other.path().join("f1"))? == b"written");
        Ok(())
    });
}

#[test]
fn the_handle_of_a_deleted_object_is_stale_and_leads_to_no_other() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let (root, warm, cold) =
            (cluster.mount(), cluster.second_mount("warm", &[])?, cluster.second_mount("cold", &[])?);
        run_in(root, "mkdir dir; touch file replaced kept $(seq -f dir/%g 12); ln kept link")?;
        let [dir, file, replaced, kept] = ["dir", "file", "replaced", "kept"].map(|name| Handle::of(&root.join(name)));
        let (deleted, mut kept) = ([dir?, file?, replaced?], kept?);
        TreeHandles::of(root)?.check(warm.path())?;
        run_in(root, "rm -r dir file kept; mkdir dir; touch file new; mv new replaced")?;
        for handle in deleted {
            let is_stale = |mount: &Path| errno(handle.open(mount, O_RDONLY)) == Some(ESTALE);
            ensure!(is_stale(root) && is_stale(cold.path()), "{handle:?}");
            eventually("a mount that has cached the object notices", WITHIN, || is_stale(warm.path()))?;
        }
        ensure!(kept.open(cold.path(), O_RDONLY)?.metadata()?.nlink() == 1);
        // The handle that a deleted object with the same inode number would have had.
        kept.generation = deleted[1].generation;
        ensure!(errno(kept.open(cold.path(), O_PATH)) == Some(ESTALE));
        Ok(())
    });
}

#[test]
fn a_set_that_is_down_makes_no_handle_stale() {
    case(MOUNT, |case| {
        let mut volume = Copies::start(case, 2, 1)?;
        let mount = volume.mount_with(1, "first", &[])?;
        run_in(mount.path(), "touch $(seq -f f%g 32); mkdir $(seq -f d%g 32)")?;
        let handle_on = |set: usize, prefix: &str| {
            let mut names = (1..=32).map(|number| format!("{prefix}{number}"));
            let name = names.find(|name| volume.members(set)[0].1.join(name).exists()).context("an empty set")?;
            anyhow::Ok(Handle::of(&mount.path().join(name))?)
        };
        let (up, down) = ([handle_on(0, "f")?, handle_on(0, "d")?], handle_on(1, "f")?);
        let patient = volume.mount_with(1, "patient", &["-o", "timeout=0"])?;
        let hasty = volume.mount_with(1, "hasty", &["-o", "timeout=3"])?;
        volume.nodes.kill(2)?;
        // This is more than a mount lets wait for one set. The directory's parent cannot be listed now.
        for _ in 0..100 {
            evict_inodes(patient.path())?;
            up.iter().try_for_each(|handle| handle.open(patient.path(), O_RDONLY).map(drop))?;
        }
        let root = patient.path().to_owned();
        let waiting = std::thread::spawn(move || down.open(&root, O_RDONLY).map(drop));
        let error = errno(down.open(hasty.path(), O_RDONLY));
        ensure!(error == Some(ENOMEM) && !waiting.is_finished(), "{error:?}");
        volume.nodes.start(2)?;
        Ok(waiting.join().expect("no panic")?)
    });
}

#[test]
fn a_confined_client_gains_no_access_through_a_handle() {
    case(&[Need::Root, Need::Fuse, Need::Kernel(Feature::FuseWithoutHandles)], |case| {
        let site = Site::start(case, 1, 1)?;
        let mount = |name: &str, rights: &[&str], path: &str, options: &str| {
            let machine = site.add(1, name, &[&["--volume", VOLUME], rights].concat())?;
            site.mount_with(&machine, Some(&site.source(&[1], &format!("{VOLUME}{path}"))), name, options)
        };
        let free = mount("free", &[], "", "rw")?;
        run_in(free.path(), "mkdir inside; mkdir -m 700 private; echo secret >private/file")?;
        let secret = free.path().join("private/file");
        let (handle, ino) = (Handle::of(&secret)?, fs::metadata(&secret)?.ino());
        for without_handles in [
            mount("subdir", &["--subdir", "/inside"], "", "rw")?,
            mount("squashed", &["--squash-root"], "", "rw")?,
            mount("below", &[], "/inside", "rw")?,
            mount("ino32", &[], "", "enable-ino32")?,
        ] {
            let root = without_handles.path();
            ensure!(errno(handle.open(root, O_PATH)) == Some(ESTALE), "{root:?}");
            ensure!(errno(Handle::of(root)) == Some(EOPNOTSUPP), "{root:?}");
        }
        let reader = mount("reader", &["--ro"], "", "strict")?;
        ensure!(errno(handle.open(reader.path(), O_WRONLY)) == Some(libc::EROFS));
        ensure!(std::io::read_to_string(handle.open(reader.path(), O_RDONLY)?)? == "secret\n");

        // The server does not rely on the mount. It deciphers the query of a `--subdir` client to an unknown attribute.
        let home = u16::from(site.dir.join(format!("brick-{VOLUME}-1/private/file")).exists());
        block_on(async {
            for (name, expected) in [("free", 0), ("squashed", EPERM), ("subdir", libc::ENODATA)] {
                let shown = Shown::of_bundle(&site.dir.join(format!("{name}.bundle")))?;
                let (mut session, _) = greet(&site, 1, &shown, VOLUME).await?;
                let header = CallHeader { set: home, ..CallHeader::default() };
                let reply = session.ask(call_to_wire(&header, query(SetId(home), ino))).await?;
                ensure!(reply.errno == expected && reply.answer.is_none() == (expected != 0), "{name}: {reply:?}");
            }
            Ok(())
        })
    });
}

/// The median time in which a new mount resolves one of 200 files among the first `count`, and one of 200 directories.
fn time_to_resolve(cluster: &Cluster, count: usize) -> anyhow::Result<[Duration; 2]> {
    let cold = cluster.second_mount(&format!("cold-{count}"), &[])?;
    let median = |name: &dyn Fn(usize) -> String| {
        let handles: Vec<_> = (0..200).map(|nth| Handle::of(&cluster.mount().join(name(nth)))).collect();
        let mut times = Vec::new();
        for handle in handles {
            let started = Instant::now();
            handle?.open(cold.path(), O_PATH)?;
            times.push(started.elapsed());
        }
        times.sort();
        anyhow::Ok(times[times.len() / 2])
    };
    Ok([median(&|nth| format!("f{}", nth * count / 200))?, median(&|nth| format!("d{nth}"))?])
}

#[test]
#[ignore = "asserts times"]
fn speed_of_resolving_a_handle_does_not_depend_on_the_number_of_files() {
    case(MOUNT, |case| {
        let many = std::env::var("BRICKFS_FILES").map_or(Ok(1_000_000), |count| count.parse())?;
        let cluster = Cluster::playground(&case.on_disk()?, 2, &[])?;
        run_in(cluster.mount(), "mkdir $(seq -f d%g 0 199)")?;
        let mut times = Vec::new();
        for (first, count) in [(0, 1000), (1000, many)] {
            (first..count).try_for_each(|nth| File::create(cluster.mount().join(format!("f{nth}"))).map(drop))?;
            let [file, dir] = time_to_resolve(&cluster, count)?;
            say(&format!("{count} files: {file:?} for a file, {dir:?} for a directory"));
            times.push([file, dir]);
        }
        ensure!((0..2).all(|kind| times[1][kind] <= 2 * times[0][kind]), "{times:?}");
        Ok(())
    });
}
