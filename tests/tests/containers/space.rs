//! Layer files on a volume or in a quota that runs full, and the return of their free space.

use crate::hosts::{Host, LXC, WITHIN, World, must_contain, must_print};
use anyhow::ensure;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::LOOP_MOUNT;
use brickfs_tests::nodes::VOLUME;

fn write(path: &str, mib: u32) -> String {
    format!("dd if=/dev/zero of={path} bs=1M count={mib} conv=fsync")
}

/// Runs `test` with about 120 MiB free on the bricks.
fn on_small_volume(case: &Case, test: fn(&World) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let disk = LoopFs::make(&case.in_memory()?, "disk", Kind::Xfs, 400)?;
    let world = World::with_one_set(case, disk.path())?;
    world.alpha.sh("fallocate -l $(($(df -m --output=avail $VOLUME | tail -n 1) - 120))M $VOLUME/other")?.ok()?;
    test(&world)
}

fn in_small_quota(case: &Case, test: fn(&World) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let world = World::start(case, 1, "rw")?;
    world.nodes.brickctl(1, &["volume", "quota", VOLUME, "set", "/", "--bytes", "120MiB"])?.ok()?;
    eventually_ok("the mount knows the quota", WITHIN, || {
        must_print(world.alpha.sh("df -m --output=size $BRICKFS_STORE | tail -n 1")?, &["120"])
    })?;
    test(&world)
}

fn write_too_much(World { alpha, beta, .. }: &World) -> anyhow::Result<()> {
    alpha.launch("neighbour", "--size 64M")?;
    alpha.launch("writer", "")?;
    must_contain(&alpha.inside("writer", &write("/big", 150))?.stderr, "No space left")?;
    alpha.inside("writer", "sync /big; test $(stat -c %s /big) -gt 30000000")?.ok()?;
    beta.wait_for_problem("writer", Some("no-space"))?;
    alpha.inside("neighbour", &write("/log", 2))?.ok()?;
    alpha.stop_and_check("writer")?;
    beta.sh("brickctl container start writer")?.ok()?;
    beta.inside("writer", "rm /big; sync -f /")?.ok()?;
    eventually_ok("the writer has space again", WITHIN, || beta.inside("writer", &write("/new", 10))?.ok())?;
    beta.stop_and_check("writer")?;
    alpha.stop_and_check("neighbour")
}

#[test]
fn a_container_gets_enospc_before_it_fills_the_volume() {
    case(&[LXC, LOOP_MOUNT].concat(), |case| on_small_volume(case, write_too_much));
}

#[test]
fn a_container_gets_enospc_before_it_fills_a_quota() {
    case(LXC, |case| in_small_quota(case, write_too_much));
}

/// Another program takes all space while two containers have data to flush.
fn clean_up_without_space(World { alpha, beta, .. }: &World) -> anyhow::Result<()> {
    let names = ["writer", "neighbour"];
    names.iter().try_for_each(|name| alpha.launch(name, "--size 128M"))?;
    alpha.inside("writer", &format!("echo kept >/notes; sync /notes; {}", write("/big", 30)))?.ok()?;
    // A server refuses by an estimate, which can leave some room.
    let fill = "cd $VOLUME; touch filler; for size in 16M 1M 64K; do
        while fallocate -o $(stat -c %s filler) -l $size filler; do :; done
    done; test $(df -k --output=avail . | tail -n 1) -lt 256";
    eventually_ok("no space is left", WITHIN, || alpha.sh(fill)?.ok())?;
    for name in names {
        alpha.inside(name, &format!("setsid {} </dev/null >/dev/null 2>&1 &", write("/late", 3)))?.ok()?;
    }
    names.iter().try_for_each(|name| beta.wait_for_problem(name, Some("waiting-for-space")))?;
    must_contain(&beta.sh("brickctl container list")?.ok()?, "waiting-for-space")?;
    must_contain(&alpha.sh("brickctl container stop writer --timeout 0")?.refused(1)?, "may be lost")?;
    alpha.sh("grep 'volume is full' /run/brickfs-lxc/*/log; brickctl container start writer --assume-fenced")?.ok()?;
    must_contain(&alpha.inside("writer", &write("/more", 20))?.stderr, "No space left")?;
    must_print(alpha.inside("writer", "rm /big /more; sync -f /; cat /notes")?, &["kept"])?;
    names.iter().try_for_each(|name| beta.wait_for_problem(name, None))?;
    must_print(alpha.inside("neighbour", "sync /late; stat -c %s /late")?, &["3145728"])?;
    names.iter().try_for_each(|name| alpha.stop_and_check(name))
}

#[test]
fn a_container_stops_starts_and_cleans_up_on_a_full_volume() {
    case(&[LXC, LOOP_MOUNT].concat(), |case| on_small_volume(case, clean_up_without_space));
}

#[test]
fn a_container_stops_starts_and_cleans_up_in_a_full_quota() {
    case(LXC, |case| in_small_quota(case, clean_up_without_space));
}

#[test]
fn a_start_that_gets_no_space_fails_with_the_reason() {
    case(LXC, |case| {
        in_small_quota(case, |World { alpha, nodes, .. }| {
            let set_quota = |bytes| nodes.brickctl(1, &["volume", "quota", VOLUME, "set", "/", "--bytes", bytes])?.ok();
            alpha.launch("web", "--size 64M")?;
            // These directories are only in the journal, so its replay needs new blocks.
            alpha.inside("web", "cd /root; mkdir $(seq 100); sync /root")?.ok()?;
            alpha.helper("disk", "web")?.kill()?;
            alpha.wait_until_exited("web")?;
            alpha.wait_for_state("web", "interrupted")?;
            set_quota("1MiB")?;
            let start = "brickctl container start web --assume-fenced";
            must_contain(&alpha.sh(start)?.refused(1)?, "raise the quota")?;
            set_quota("120MiB")?;
            alpha.sh(start)?.ok()?;
            must_print(alpha.inside("web", "ls /root | wc -l")?, &["100"])
        })
    });
}

#[test]
fn a_container_that_has_filled_its_layer_starts_again() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        alpha.launch("web", "--size 32M")?;
        let fill = "cat /dev/urandom >/big || sync /big; while mkdir /tmp/$((n += 1)); do :; done; md5sum /big";
        let digest = alpha.inside("web", fill)?.ok()?;
        alpha.stop_and_check("web")?;
        alpha.sh("brickctl container start web")?.ok()?;
        must_print(alpha.inside("web", "md5sum /big; rm /big")?, &[digest.trim()])
    });
}

fn allocated_mib(host: &Host) -> anyhow::Result<u64> {
    Ok(host.sh("du -m $BRICKFS_STORE/containers/web/layer-* | cut -f 1")?.ok()?.trim().parse()?)
}

#[test]
fn data_that_was_deleted_before_a_crash_returns_to_the_volume() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        alpha.launch("web", "--size 2G")?;
        alpha.inside("web", &write("/big", 30))?.ok()?;
        alpha.stop_and_check("web")?;
        // This leaves what a crash between the journal's commit and the discard does, without racing for that moment.
        alpha.sh("debugfs -w -R 'rm /upper/big' $BRICKFS_STORE/containers/web/layer-*")?.ok()?;
        ensure!(allocated_mib(alpha)? >= 30, "the blocks were discarded");
        alpha.sh("brickctl container start web")?.ok()?;
        eventually_ok("the space is returned", WITHIN, || {
            ensure!(allocated_mib(alpha)? < 15, "the layer still takes {} MiB", allocated_mib(alpha)?);
            Ok(())
        })?;
        alpha.stop_and_check("web")
    });
}
