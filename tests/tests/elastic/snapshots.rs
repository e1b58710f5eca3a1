//! Snapshots with real nodes, mounts and file systems.

use crate::pool::{PATIENCE, Pool, make_files, make_small_tree, moved, with};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need, is_soak};
use brickfs_tests::nodes::{VOLUME, brick_on};
use brickfs_tests::postgres::Postgres;
use brickfs_tests::run::{programs_dir, shell};
use brickfs_tests::scrub::Scrub;
use brickfs_tests::site::{self, Site, errno};
use brickfs_tests::tree::{Detail, Tree, change_tree, make_tree};
use brickfs_tests::watchdog;
use std::fs;
use std::path::Path;
use std::time::Instant;

const DISKS: [Need; 5] = [Need::Root, Need::Fuse, Need::Loop, Need::Program("mkfs.xfs"), Need::Program("mkfs.btrfs")];

/// Three nodes and a volume of two replicas. The first `disks` sets, or stripe groups, have a file system each.
fn pool_on(case: &Case, kind: Kind, disks: usize, (groups, stripe): (usize, usize)) -> anyhow::Result<Pool> {
    let dir = case.in_memory()?;
    (0..disks).try_for_each(|set| LoopFs::make(&dir, &format!("disk-{set}"), kind, 2_048).map(drop))?;
    Pool::start_in(dir, 3, groups, (stripe, 2))
}

/// Waits until a directory of `.brickfs` is empty on the bricks of the first set.
fn wait_until_empty(pool: &Pool, name: &str) -> anyhow::Result<()> {
    let is_empty =
        |member| fs::read_dir(pool.path(0, member).join(".brickfs").join(name)).map_or(true, |it| it.count() == 0);
    eventually(&format!("the bricks have no {name}"), PATIENCE, || is_empty(0) && is_empty(1))
}

fn must_hold(expected: &Tree, mount: Mount) -> anyhow::Result<()> {
    expected.must_equal(&Tree::of(mount.path(), Detail::Contents)?).and(mount.unmount())
}

/// Starts a server with pgbench's tables in `data`. Only a soak run builds them there. Other runs copy them in, without
/// the template databases, which have two thirds of the files.
fn start_postgres(pool: &Pool, data: &Path, scale: u32) -> anyhow::Result<Postgres> {
    let built = if is_soak() { data.to_owned() } else { pool.dir.join("built") };
    let mut postgres = Postgres::init(&built, &pool.dir.join("pg"))?;
    postgres.start()?;
    postgres.run("pgbench", &["-i", "-q", "-s", &scale.to_string(), "postgres"])?.ok()?;
    if !is_soak() {
        for name in ["template0", "template1"] {
            postgres.value(&format!("ALTER DATABASE {name} IS_TEMPLATE false"))?;
            postgres.value(&format!("DROP DATABASE {name}"))?;
        }
        postgres.stop("fast")?;
        shell(r#"cp -a "$1" "$2" && rm -r "$1""#, &[&built, &data])?.ok()?;
        postgres.start_from(data)?;
    }
    Ok(postgres)
}

/// Takes a snapshot once pgbench has committed `transactions` on tables of this scale factor.
fn snapshot_pgbench(kind: Kind, scale: u32, transactions: u64) {
    case(&[&DISKS[..], &[Need::Postgres]].concat(), |case| {
        let pool = pool_on(case, kind, 2, (2, 1))?;
        let mount = pool.mount_with("mount", &[])?;
        let mut postgres = start_postgres(&pool, &mount.path().join("data"), scale)?;
        let done = |postgres: &Postgres| {
            Ok::<u64, anyhow::Error>(postgres.value("SELECT count(*) FROM pgbench_history")?.parse()?)
        };
        let (before, after) = watchdog::scope(|scope| {
            let bench = scope.spawn(|| postgres.run("pgbench", &["-c", "4", "-T", "600", "postgres"]));
            let take = || {
                eventually("pgbench is running", PATIENCE, || done(&postgres).is_ok_and(|count| count > transactions))?;
                let (before, begun) = (done(&postgres)?, Instant::now());
                pool.snapshot("create", &["busy"])?.ok()?;
                say(&format!("the snapshot took {:?}", begun.elapsed()));
                ensure!(!bench.is_finished(), "pgbench has failed");
                Ok((before, done(&postgres)?))
            };
            let counts = take();
            postgres.value(
                "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE application_name = 'pgbench'",
            )?;
            counts
        })?;
        postgres.stop("immediate")?;

        let (frozen, copy) = (pool.mount_snapshot("busy/data")?, pool.dir.join("copy"));
        shell(r#"cp -a "$1" "$2" && rm "$2/postmaster.pid""#, &[&frozen.path(), &copy])?.ok()?;
        postgres.start_from(&copy)?;
        postgres.run("pg_amcheck", &["--all", "--install-missing", "--heapallindexed"])?.ok()?;
        postgres.check_sums()?;
        ensure!((before..=after).contains(&done(&postgres)?), "{} is not in {before}..={after}", done(&postgres)?);
        postgres.stop("fast")?;
        frozen.unmount().and(mount.unmount())
    });
}

#[test]
fn postgresql_with_a_small_database_is_snapshotted_on_xfs() {
    snapshot_pgbench(Kind::Xfs, 1, 50);
}

#[test]
fn soak_postgresql_under_pgbench_is_snapshotted_on_xfs() {
    snapshot_pgbench(Kind::Xfs, 2, 300);
}

#[test]
fn soak_postgresql_under_pgbench_is_snapshotted_on_btrfs() {
    snapshot_pgbench(Kind::Btrfs, 2, 300);
}

#[test]
fn a_snapshot_outlasts_overwrites_a_rebalance_a_replaced_brick_and_a_dead_node() {
    case(&DISKS, |case| {
        let mut pool = pool_on(case, Kind::Xfs, 3, (2, 1))?;
        let mount = pool.mount("mount")?;
        make_tree(mount.path())?;
        make_files(mount.path(), "many", if is_soak() { 100 } else { 20 }, 20_000)?;
        // Replicas can differ in the times of empty files, and these checks read from both.
        let (exact, expected) = (pool.tree()?, Tree::of(mount.path(), Detail::Contents)?);
        pool.snapshot("create", &["early"])?.ok()?;
        change_tree(mount.path())?;
        shell(r#"for f in "$1"/many/*/*; do echo changed | dd of="$f" conv=notrunc; done"#, &[&mount.path()])?.ok()?;
        mount.unmount()?;
        pool.add_set()?;
        ensure!(moved(&pool.rebalance()?) > 0);

        exact.must_equal(&pool.tree_of_snapshot("early")?)?;
        let frozen = pool.mount_snapshot("early")?;
        ensure!(errno(fs::write(frozen.path().join("new"), "")) == Some(libc::EROFS));
        pool.nodes.kill(2)?;
        must_hold(&expected, frozen)?;
        must_hold(&expected, pool.mount_snapshot("early")?)?;
        pool.nodes.start(2)?;
        pool.wait_healthy()?;

        let (bricks, new) = (pool.bricks(0), |node| brick_on(node, &pool.dir.join(format!("disk-0/new-{node}"))));
        pool.volume("replace-brick", &[&bricks[0], &new(3), "--force"])?.ok()?;
        eventually_ok("the brick is replaced", PATIENCE, || {
            let info = pool.volume("info", &[])?.ok()?;
            (!info.contains(&bricks[0])).then_some(()).context(info)
        })?;
        pool.wait_healthy()?;
        pool.volume("replace-brick", &[&bricks[1], &new(1), "--force"])?.ok()?;
        must_hold(&expected, pool.mount_snapshot("early")?)
    });
}

#[test]
fn a_striped_volume_is_restored_although_a_node_dies_meanwhile() {
    case(&DISKS, |case| {
        let mut pool = pool_on(case, Kind::Btrfs, 1, (1, 2))?;
        let mount = pool.mount("mount")?;
        make_tree(mount.path())?;
        make_files(mount.path(), "striped", if is_soak() { 30 } else { 8 }, 300_000)?;
        let expected = pool.tree()?;
        pool.snapshot("create", &["good"])?.ok()?;
        change_tree(mount.path())?;
        fs::remove_dir_all(mount.path().join("striped"))?;
        fs::write(mount.path().join("later"), "only in the previous contents")?;
        mount.unmount()?;
        ensure!(pool.snapshot("restore", &["good"])?.refused(1)?.contains("brickctl volume stop"));
        pool.volume("stop", &[])?.ok()?;

        pool.nodes.pause(3)?;
        let socket = pool.nodes.socket(1);
        watchdog::scope(|scope| {
            let line = r#""$1/brickctl" --socket "$2" -y snapshot restore vol good"#;
            let restore = scope.spawn(|| shell(line, &[&programs_dir()?, &socket])?.ok());
            let is_waiting = || pool.snapshot("list", &[]).is_ok_and(|it| it.stdout.contains("restoring 'good'"));
            let waited = eventually("the restore waits for the node", PATIENCE, is_waiting);
            pool.nodes.kill(3).and_then(|()| pool.nodes.start(3))?;
            waited.and(restore.join().unwrap())
        })?;
        pool.volume("start", &[])?.ok()?;
        pool.wait_healthy()?;
        expected.must_equal(&pool.tree()?)?;
        ensure!(pool.json("heal", &["check"])?["equal"] == true);

        shell(r#"grep -q previous "$1"/b0-*/.brickfs/previous/*/later"#, &[&pool.dir.join("disk-0")])?.ok()?;
        pool.snapshot("drop-previous", &[])?.ok()?;
        wait_until_empty(&pool, "previous")?;
        pool.snapshot("create", &["again"])?.ok()?;
        ["good", "again"].iter().try_for_each(|name| expected.must_equal(&pool.tree_of_snapshot(name)?))
    });
}

#[test]
fn a_restore_that_a_start_of_the_volume_cancels_fails() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 1, 3)?;
        pool.snapshot("create", &["s", "--copy"])?.ok()?;
        pool.volume("stop", &[])?.ok()?;
        // The brick hangs when it opens this. A dead node would be skipped.
        shell(r#"cd "$1"/.brickfs/snapshots/[0-9]* && mkfifo .brickfs/reserved"#, &[&pool.path(0, 2)])?.ok()?;
        let socket = pool.nodes.socket(1);
        watchdog::scope(|scope| {
            let line = r#""$1/brickctl" --socket "$2" -y snapshot restore vol s"#;
            let restore = scope.spawn(|| shell(line, &[&programs_dir()?, &socket])?.refused(1));
            let is_waiting = || pool.snapshot("list", &[]).is_ok_and(|it| it.stdout.contains("restoring 's'"));
            let waited = eventually("the restore waits for the node", PATIENCE, is_waiting);
            pool.volume("start", &[])?.ok()?;
            let line = waited.and(restore.join().unwrap())?;
            ensure!(line.contains("keeps its contents"), "{line}");
            pool.nodes.kill(3)
        })
    });
}

#[test]
fn a_snapshot_serves_no_rotten_data_and_its_restore_repairs_it() {
    case(&DISKS, |case| {
        let mut pool = pool_on(case, Kind::Xfs, 1, (1, 1))?;
        let (mount, data) = (pool.mount("mount")?, b"0123456789".repeat(100_000));
        Scrub::new(pool.nodes.socket(1), VOLUME).wait_covered()?;
        let names = ["before-0", "before-1", "after-0", "after-1"];
        names.iter().try_for_each(|name| fs::write(mount.path().join(name), &data))?;
        let rot = |when: &str, below: &str| {
            let script =
                format!(r#"printf x | dd of="$(echo "$1"/{below}"$2")" bs=1 seek=777777 conv=notrunc,nocreat"#);
            (0..2).try_for_each(|nth| shell(&script, &[&pool.path(0, nth), &format!("{when}-{nth}")])?.ok().map(drop))
        };
        mount.unmount().and(rot("before", ""))?;
        pool.snapshot("create", &["s"])?.ok()?;
        rot("after", ".brickfs/snapshots/*/")?;

        // The checksums have to outlast a kill of the node that serves the image.
        for _ in 0..2 {
            let frozen = pool.mount_snapshot("s")?;
            let reads = names.map(|name| fs::read(frozen.path().join(name)));
            ensure!(reads.into_iter().all(|read| read.is_ok_and(|read| read == data)), "a read is wrong or has failed");
            frozen.unmount()?;
            (1..=3).try_for_each(|node| pool.nodes.kill(node).and_then(|()| pool.nodes.start(node)))?;
            pool.wait_healthy()?;
        }
        pool.volume("stop", &[])?.ok()?;
        pool.snapshot("restore", &["s"])?.ok()?;
        pool.volume("start", &[])?.ok()?;
        let mount = pool.mount("mount")?;
        for name in names {
            ensure!(fs::read(mount.path().join(name))? == data, "{name} is wrong after the restore");
        }
        mount.unmount()
    });
}

#[test]
fn ext4_needs_a_copy_and_a_snapshot_is_deleted_on_a_full_disk() {
    for (kind, flags) in [(Kind::Ext4, &["--copy"][..]), (Kind::Xfs, &[]), (Kind::Btrfs, &[])] {
        case(&DISKS, |case| {
            let dir = case.in_memory()?;
            LoopFs::make(&dir, "disk-0", kind, 400)?;
            let pool = Pool::start_in(dir, 1, 1, (1, 1))?;
            let mount = pool.mount("mount")?;
            make_files(mount.path(), "files", 20, 1 << 20)?;
            if kind == Kind::Ext4 {
                let line = pool.snapshot("create", &["s"])?.refused(1)?;
                ensure!(line.contains("add --copy; it takes up to "), "{line}");
            }
            pool.snapshot("create", &with(&["s".to_owned()], flags))?.ok()?;
            for (command, name, words) in [
                ("create", "s", "already"),
                ("create", "a/b", "not a snapshot name"),
                ("delete", "t", "no snapshot 't'"),
            ] {
                ensure!(pool.snapshot(command, &[name])?.refused(1)?.contains(words));
            }
            fs::remove_dir_all(mount.path().join("files"))?;
            let filled = shell(
                r#"cat /dev/zero > "$1/filler"; sync -f "$1"; cat /dev/zero >> "$1/filler""#,
                &[&pool.dir.join("disk-0")],
            )?;
            ensure!(filled.stderr.contains("No space left"), "{}", filled.stderr);
            ensure!(pool.snapshot("create", &["full", "--copy"])?.refused(1)?.contains("too little free space"));
            mount.unmount().and(pool.volume("stop", &[])?.ok())?;
            ensure!(pool.snapshot("restore", &["s"])?.refused(1)?.contains("too little free space"));
            pool.snapshot("delete", &["s"])?.ok()?;
            wait_until_empty(&pool, "snapshots")?;
            pool.snapshot("schedule", &["--hourly", "1", "--copy"])?.ok()?;
            ensure!(
                pool.snapshot("schedule", &["--daily", "2"])?
                    .ok()?
                    .contains("1 hourly and 2 daily snapshots, which may be full")
            );
            Ok(())
        });
    }
}

#[test]
fn a_client_has_the_same_rights_to_a_snapshot_as_to_its_volume() {
    case(MOUNT, |case| {
        let site = Site::start(case, 2, 2)?;
        site.make_volume("other", 1)?;
        let (all, source) = (site.add(1, "all", &["--volume", site::VOLUME])?, |path| site.source(&[1, 2], path));
        let mount = site.mount(&all, Some(&source("data")), "mount")?;
        shell(r#"cd "$1" && mkdir a b && echo a > a/owner && echo b > b/owner"#, &[&mount.path()])?.ok()?;
        site.nodes.brickctl(2, &["snapshot", "create", site::VOLUME, "s", "--copy"])?.ok()?;
        shell(r#"cd "$1" && mv a gone && mv b a && mkdir b"#, &[&mount.path()])?.ok()?;

        let stranger = site.add(1, "stranger", &["--volume", "other"])?;
        site.mount_refused(&stranger, Some(&source("data@s")))?;
        ensure!(site.mount_refused(&all, Some(&source("data@missing")))?.contains("no snapshot 'missing'"));
        let [old, new] =
            ["a", "b"].map(|dir| site.add(1, dir, &["--volume", site::VOLUME, "--subdir", &format!("/{dir}")]));
        ensure!(site.mount_refused(&new?, Some(&source("data@s")))?.contains("newer than the snapshot"));
        for (machine, path) in [(&old?, "data@s"), (&all, "data@s/b")] {
            let frozen = site.mount(machine, Some(&source(path)), "frozen")?;
            ensure!(fs::read_to_string(frozen.path().join("owner"))? == "b\n");
            frozen.unmount()?;
        }
        // A mount that names no volume does not take the snapshot for a second one.
        site.mount(&all, None, "unnamed")?.unmount().and(mount.unmount())
    });
}

#[test]
fn a_remote_mount_survives_its_node_and_a_stopped_volume_is_served_without_it() {
    case(MOUNT, |case| {
        let pool = Pool::start(case, 3, 1, 3)?;
        let mount = pool.mount("mount")?;
        make_small_tree(mount.path())?;
        ensure!(fs::create_dir(mount.path().join(".brickfs-restore-0")).is_err());
        let expected = Tree::of(mount.path(), Detail::Contents)?;
        pool.snapshot("create", &["s", "--copy"])?.ok().and(mount.unmount())?;
        let mut site = Site { nodes: pool.nodes, dir: pool.dir };
        let machine = site.add(2, "web", &[])?;
        let frozen = site.mount(&machine, Some(&site.source(&[2], "vol@s")), "frozen")?;
        site.nodes.kill(1)?;
        must_hold(&expected, frozen)?;

        site.nodes.start(1)?;
        eventually_ok("the set is whole", PATIENCE, || {
            site.nodes.brickctl(1, &["volume", "status", VOLUME, "--check"])?.ok()
        })?;
        site.nodes.brickctl(1, &["volume", "stop", VOLUME])?.ok()?;
        for dead in [2, 3] {
            site.nodes.kill(dead)?;
            let frozen = site.mount(&machine, Some(&site.source(&[1], "vol@s")), "frozen")?;
            must_hold(&expected, frozen).and(site.nodes.start(dead))?;
        }

        shell(r#"rm -r "$1"/bricks/b0-2/.brickfs/snapshots/*"#, &[&site.dir])?.ok()?;
        eventually_ok("the list counts two copies", PATIENCE, || {
            let list = site.nodes.json(1, &["snapshot", "list", VOLUME])?;
            (list["snapshots"][0]["copies"] == 2).then_some(()).context(list)
        })
    });
}
