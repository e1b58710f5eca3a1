//! Directory quotas with real nodes and mounts.

use crate::pool::{Pool, make_files};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::nodes::VOLUME;
use brickfs_tests::quota::{must_report, recount};
use brickfs_tests::run::shell;
use brickfs_tests::site::{self, Site, errno};
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const MIB: u64 = 1 << 20;

/// Writes files of 1 MiB until a call fails.
fn fill(dir: &Path, writer: usize) -> Option<i32> {
    let write = |number: u32| {
        let mut file = File::create(dir.join(format!("{writer}-{number}")))?;
        (0..8).try_for_each(|_| file.write_all(&vec![1; 128 << 10])).and_then(|()| file.sync_all())
    };
    errno((0..200).try_for_each(write))
}

/// The size and the available bytes that `df` shows.
fn df(path: &Path) -> anyhow::Result<(u64, u64)> {
    let space = rustix::fs::statvfs(path)?;
    Ok((space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize))
}

#[test]
fn four_remote_writers_stop_within_the_bound_and_df_shows_the_quota() {
    case(MOUNT, |case| {
        let (site, limit, sets) = (Site::start(case, 2, 2)?, 64 * MIB, 4);
        let (machine, source) = (site.add(1, "web", &[])?, |path| site.source(&[1, 2], path));
        let whole = site.mount(&machine, Some(&source("data")), "whole")?;
        let (dir, bound) = (whole.path().join("tenant"), site.dir.join("bound"));
        fs::create_dir(&dir)?;
        site.nodes.brickctl(2, &["volume", "quota", site::VOLUME, "limit-usage", "/tenant", "64MB"])?.ok()?;
        let mount =
            |nth: usize| site.mount_with(&machine, Some(&source("data/tenant")), &format!("m{nth}"), "timeout=60");
        let mounts = (0..4).map(mount).collect::<anyhow::Result<Vec<_>>>()?;
        shell(r#"mkdir "$2" && mount --bind "$1" "$2""#, &[&dir, &bound])?.ok()?;
        for path in [&dir, mounts[0].path(), &bound] {
            ensure!(df(path)? == (limit, limit), "{}: {:?}", path.display(), df(path)?);
        }
        shell(r#"umount "$1""#, &[&bound])?.ok()?;
        ensure!(df(whole.path())?.0 > limit);

        let errors = std::thread::scope(|scope| {
            let writers = [0, 1, 2, 3]
                .map(|nth| (nth, mounts[nth].path()))
                .map(|(nth, path)| scope.spawn(move || fill(path, nth)));
            writers.map(|writer| writer.join().unwrap())
        });
        let used = recount(&dir, &[])?;
        ensure!(
            errors == [Some(libc::EDQUOT); 4] && (limit - 4 * MIB..=limit + sets * MIB).contains(&used.0),
            "{errors:?} {used:?}"
        );
        must_report(&site.nodes, site::VOLUME, "/tenant", used)?;

        shell(r#"truncate -s 0 "$1"/0-* && rm "$1"/[123]-*"#, &[&dir])?.ok()?;
        must_report(&site.nodes, site::VOLUME, "/tenant", recount(&dir, &[])?)?;
        fs::write(mounts[1].path().join("again"), vec![1; 8 << 20])?;
        mounts.into_iter().chain([whole]).try_for_each(|mount| mount.unmount())
    });
}

#[test]
fn usage_matches_a_recount_after_the_death_of_a_node_and_a_rebalance() {
    case(MOUNT, |case| {
        let mut pool = Pool::start_striped(case, 3, 1, (2, 2))?;
        let mount = pool.mount("mount")?;
        let (top, inner) = (mount.path().join("top"), mount.path().join("top/inner"));
        make_files(&top, "inner", if is_soak() { 150 } else { 50 }, 5_000)?;
        make_files(mount.path(), "outside", 20, 5_000)?;
        fs::write(inner.join("striped"), vec![1; 3_000_000])?;
        fs::hard_link(inner.join("striped"), inner.join("dir-1/link"))?;
        File::create(top.join("sparse"))?.write_all_at(b"x", 1 << 30)?;
        for path in ["/top", "/top/inner"] {
            pool.volume("quota", &["set", path, "--bytes", "1GiB"])?.ok()?;
        }
        let deleted = File::create(inner.join("deleted"))?;
        deleted.write_all_at(&vec![1; 500_000], 0).and_then(|()| fs::remove_file(inner.join("deleted")))?;
        let check = |pool: &Pool| {
            must_report(&pool.nodes, VOLUME, "/top", recount(&top, &[&deleted])?)?;
            must_report(&pool.nodes, VOLUME, "/top/inner", recount(&inner, &[&deleted])?)
        };
        check(&pool)?;
        pool.nodes.kill(3)?;
        fs::remove_dir_all(inner.join("dir-2"))?;
        fs::write(top.join("later"), vec![1; 700_000])?;
        pool.nodes.start(3)?;
        pool.wait_healthy()?;
        pool.add_set()?;
        ensure!(crate::pool::moved(&pool.rebalance()?) > 0);
        pool.nodes.kill(2)?;
        check(&pool)?;
        drop(deleted);
        must_report(&pool.nodes, VOLUME, "/top", recount(&top, &[])?)?;
        mount.unmount()
    });
}

#[test]
fn every_volume_type_has_quotas_and_snapshots() {
    // Groups, stripes and replicas. The first is the plain distributed volume.
    for (groups, shape) in [(2, (1, 1)), (1, (1, 2)), (1, (2, 1)), (2, (1, 2)), (2, (2, 1)), (1, (2, 2)), (2, (2, 2))] {
        case(MOUNT, |case| {
            let pool = Pool::start_striped(case, shape.1, groups, shape)?;
            let mount = pool.mount("mount")?;
            make_files(mount.path(), "dir", 12, 100_000)?;
            pool.volume("quota", &["set", "/dir", "--bytes", "4MiB", "--inodes", "100"])?.ok()?;
            ensure!(fill(&mount.path().join("dir"), 0) == Some(libc::EDQUOT));
            must_report(&pool.nodes, VOLUME, "/dir", recount(&mount.path().join("dir"), &[])?)?;
            pool.snapshot("create", &["full", "--copy"])?.ok()?;
            pool.tree()?.must_equal(&pool.tree_of_snapshot("full")?)?;
            mount.unmount()
        });
    }
}

#[test]
fn bad_orders_change_nothing_and_a_limit_below_the_usage_warns() {
    case(MOUNT, |case| {
        let pool = Pool::start(case, 1, 2, 1)?;
        let mount = pool.mount("mount")?;
        make_files(mount.path(), "dir", 10, 100_000)?;
        pool.must_refuse("quota", &["set", "/missing", "--bytes", "1G"], "has no '/missing'")?;
        pool.must_refuse("quota", &["set", "/dir/dir-0/file-0", "--bytes", "1G"], "is not a directory")?;
        pool.must_refuse("quota", &["remove", "/dir"], "no quota")?;
        for size in ["-1", "0", "ten", "99999999999TiB"] {
            let ran = pool.volume("quota", &["set", "/dir", "--bytes", size])?;
            ensure!(ran.code == Some(2) && ran.stderr.contains("give a size above 0"), "{}", ran.stderr);
        }
        ensure!(pool.json("quota", &["list"])?["quotas"] == serde_json::json!([]));
        pool.volume("quota", &["enable"])?.ok()?;
        let set = pool.volume("quota", &["limit-objects", "/dir", "5"])?;
        ensure!(set.code == Some(0) && set.stderr.contains("already uses more than its limit"), "{}", set.stderr);
        let file = mount.path().join("dir/new");
        ensure!(errno(File::create(&file)) == Some(libc::EDQUOT));
        fs::rename(mount.path().join("dir"), mount.path().join("renamed"))?;
        pool.must_refuse("quota", &["remove", "/dir"], "no quota")?;
        pool.volume("quota", &["remove", "/renamed"])?.ok()?;
        File::create(mount.path().join("renamed/new"))?;
        mount.unmount()
    });
}

#[test]
fn saving_through_a_temporary_name_needs_room_for_only_two_versions() {
    case(MOUNT, |case| {
        let site = Site::start(case, 2, 2)?;
        let mount = site.mount_with(&site.add(1, "editor", &[])?, None, "editor", "timeout=60")?;
        let dir = mount.path().join("home");
        fs::create_dir(&dir)?;
        site.nodes.brickctl(1, &["volume", "quota", site::VOLUME, "set", "/home", "--bytes", "40MiB"])?.ok()?;
        let save = |round: usize| {
            let temporary = dir.join(format!("state.{round}"));
            let mut file = File::create(&temporary)?;
            file.write_all(&vec![1; 16 << 20]).and_then(|()| file.sync_all())?;
            fs::rename(&temporary, dir.join("state"))
        };
        (0..12).try_for_each(|round| save(round).with_context(|| format!("round {round}")))?;
        let _replaced = File::open(dir.join("state"))?;
        save(12)?;
        ensure!(errno(save(13)) == Some(libc::EDQUOT), "a replaced file that is still open has to count");
        Ok(())
    });
}

#[test]
fn a_save_waits_for_the_space_of_a_version_that_was_just_closed_or_is_striped() {
    // Groups, stripes and replicas.
    for (groups, shape) in [(1, (1, 1)), (2, (1, 1)), (1, (2, 1))] {
        case(MOUNT, |case| {
            let pool = Pool::start_striped(case, 1, groups, shape)?;
            let mount = pool.mount("mount")?;
            let dir = mount.path().join("home");
            fs::create_dir(&dir)?;
            pool.volume("quota", &["set", "/home", "--bytes", "15MiB"])?.ok()?;
            fs::write(dir.join("state"), vec![1; 6 << 20])?;
            for round in 0..2 {
                // Unlike a reader under a lease, a writer is known to the servers.
                let old = File::options().write(true).open(dir.join("state"))?;
                let temporary = dir.join(format!("state.{round}"));
                let mut file = File::create(&temporary)?;
                file.write_all(&vec![1; 6 << 20]).with_context(|| format!("round {round} of {groups} x {shape:?}"))?;
                fs::rename(&temporary, dir.join("state"))?;
                drop(old);
            }
            mount.unmount()
        });
    }
}
