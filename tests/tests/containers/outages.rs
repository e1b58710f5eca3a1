//! Layer files when the volume fails them: takeovers, expired leases, a full volume and power losses.

use crate::hosts::{Host, LXC, WITHIN, World, must_contain, must_print};
use anyhow::ensure;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::lease;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, is_soak};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::process::Process;
use rustix::process::Signal;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

/// Writes data and metadata without a pause, and notes each synced round on the tmpfs /dev. It ends at the first error.
/// BusyBox reports errors of fsync, but not of syncfs.
const WRITER: &str = "touch /dev/synced; mkdir /kept; setsid sh -ec 'while :; do
    n=$((n + 1)); rm -rf /churn; cp -a /sbin /churn; cp /bin/busybox /churn/
    echo $n >/kept/$n; sync -f /; sync /kept/$n /kept; printf %8d $n 1<>/dev/synced
done' </dev/null >/dev/null 2>&1 &";

struct Writer(File);

impl Writer {
    fn start(host: &Host, name: &str) -> anyhow::Result<Writer> {
        host.inside(name, WRITER)?.ok()?;
        let writer = Writer(File::open(format!("{}/dev/synced", host.root_of(name)?))?);
        writer.must_advance().map(|()| writer)
    }

    fn rounds(&self) -> u64 {
        let mut text = [0; 8];
        self.0
            .read_exact_at(&mut text, 0)
            .map_or(0, |()| String::from_utf8_lossy(&text).trim().parse().expect("a number"))
    }

    fn must_advance(&self) -> anyhow::Result<()> {
        let goal = self.rounds() + 3;
        eventually_ok("the writer makes progress", WITHIN, || {
            ensure!(self.rounds() >= goal, "it has not reached round {goal}");
            Ok(())
        })
    }

    fn must_be_kept(&self, host: &Host, name: &str) -> anyhow::Result<()> {
        let script = format!("cd /kept; all=$(seq {}); test \"$(cat $all)\" = \"$all\"", self.rounds());
        host.inside(name, &script)?.ok().map(drop)
    }
}

/// Nothing on alpha restrains `taken`, because its supervisor and holder are stopped. Nobody takes `spared` over.
fn take_over_during_writes(case: &Case, servers: usize, volume_options: &[&str]) -> anyhow::Result<()> {
    lease::shorten();
    let world = World::with_volume(case, servers, "rw", volume_options, None)?;
    let (alpha, beta) = (&world.alpha, &world.beta);
    ["taken", "spared"].iter().try_for_each(|name| alpha.launch(name, "--size 64M"))?;
    let (spared, taken) = (Writer::start(alpha, "spared")?, Writer::start(alpha, "taken")?);
    let inode = "stat -c %n:%i $BRICKFS_STORE/containers/taken/layer-*";
    let layer = beta.sh(inode)?.ok()?;
    let (guards, disk) =
        ([alpha.helper("supervise", "taken")?, alpha.helper("hold", "taken")?], alpha.helper("disk", "taken")?);
    guards.iter().try_for_each(|guard| guard.signal(Signal::STOP))?;
    alpha.signal_mount(Signal::STOP)?;

    beta.wait_for_state("taken", "interrupted")?;
    beta.sh("brickctl container start taken")?.ok()?;
    must_print(beta.sh(inode)?, &[layer.trim()])?;
    taken.must_be_kept(beta, "taken")?;
    beta.inside("taken", "rm -rf /churn; cp -a /bin /from-beta")?.ok()?;
    // With the locks free again, only the changed token keeps alpha from resuming.
    beta.stop_and_check("taken")?;
    let digest = "dd if=$(echo $BRICKFS_STORE/containers/taken/layer-*) iflag=direct bs=1M | cksum";
    let before = beta.sh(digest)?.ok()?;

    alpha.signal_mount(Signal::CONT)?;
    ensure!(disk.has_ended_within(WITHIN)?, "alpha still serves the layer");
    guards.iter().try_for_each(|guard| guard.signal(Signal::CONT))?;
    alpha.wait_until_exited("taken")?;
    spared.must_advance()?;
    spared.must_be_kept(alpha, "spared")?;
    alpha.stop_and_check("spared")?;
    must_print(beta.sh(digest)?, &[before.trim()])?;
    alpha.sh("brickctl container start taken")?.ok()?;
    taken.must_be_kept(alpha, "taken")?;
    alpha.inside("taken", "cmp /bin/busybox /from-beta/busybox")?.ok()?;
    alpha.stop_and_check("taken")
}

#[test]
fn a_host_that_wakes_after_a_takeover_cannot_change_a_layer_file() {
    case(LXC, |case| take_over_during_writes(case, 1, &[]));
}

#[test]
fn soak_a_host_that_wakes_after_a_takeover_cannot_change_a_striped_layer_file() {
    case(LXC, |case| take_over_during_writes(case, 3, &["--stripe", "2", "--block-size", "64KiB"]));
}

#[test]
fn a_full_volume_pauses_a_container_and_leaves_its_layer_whole() {
    case(&[LXC, LOOP_MOUNT].concat(), |case| {
        let disk = LoopFs::make(&case.in_memory()?, "disk", Kind::Xfs, 400)?;
        let world = World::with_volume(case, 1, "rw", &[], Some(disk.path()))?;
        let alpha = &world.alpha;
        alpha.launch("web", "")?;
        alpha.sh("brickctl container create spare --image base")?.ok()?;
        let writer = Writer::start(alpha, "web")?;
        let fill = || {
            eventually_ok("the container waits for space", WITHIN, || {
                alpha.sh("cat /dev/zero >>$VOLUME/filler || tail -n 1 /run/brickfs-lxc/*/log | grep 'No space'")?.ok()
            })
        };
        fill()?;
        alpha.sh("brickctl container rm spare; rm $VOLUME/filler")?.ok()?;
        writer.must_advance()?;
        if is_soak() {
            let process = alpha.helper("disk", "web")?;
            fill()?;
            ensure!(!process.has_ended_within(Duration::from_secs(120))?, "the container did not wait");
            alpha.sh("truncate -s 0 $VOLUME/filler")?.ok()?;
            writer.must_advance()?;
        }
        writer.must_be_kept(alpha, "web")?;
        alpha.stop_and_check("web")
    });
}

fn cycle_power(disk: &LoopFs, nodes: &mut Nodes) -> anyhow::Result<()> {
    disk.lose_power()?;
    nodes.kill(1)?;
    disk.mount_again()?;
    nodes.start(1)
}

#[test]
fn a_power_loss_of_the_server_harms_neither_running_nor_stopped_containers() {
    case(&[LXC, LOOP_MOUNT].concat(), |case| {
        let disk = LoopFs::make(&case.in_memory()?, "disk", Kind::Xfs, 600)?;
        let mut world = World::with_volume(case, 1, "rw", &[], Some(disk.path()))?;
        let alpha = &world.alpha;
        alpha.launch("running", "--size 64M")?;
        let writer = Writer::start(alpha, "running")?;
        for format in ["file", "dir"] {
            alpha.launch(format, &format!("--format {format}"))?;
            alpha.inside(format, "cp /bin/busybox /saved")?.ok()?;
            must_contain(&alpha.sh(&format!("brickctl container stop {format} --timeout 0"))?.ok()?, "is stopped")?;
            cycle_power(&disk, &mut world.nodes)?;
            writer.must_advance()?;
            world.beta.sh(&format!("brickctl container start {format}"))?.ok()?;
            world.beta.inside(format, "cmp /bin/busybox /saved")?.ok()?;
        }
        alpha.stop_and_check("running")?;
        alpha.sh("brickctl container start running")?.ok()?;
        writer.must_be_kept(alpha, "running")
    });
}

#[test]
fn a_directory_import_is_flushed_as_a_whole_and_notices_a_power_loss() {
    case(&[LXC, LOOP_MOUNT].concat(), |case| {
        let disk = LoopFs::make(&case.in_memory()?, "disk", Kind::Xfs, 400)?;
        let mut world = World::with_volume(case, 1, "rw", &[], Some(disk.path()))?;
        let alpha = &world.alpha;
        let import = "cd $DIR; mkdir src; for n in $(seq 100 499); do echo $n >src/$n; done; tar --sort=name -cf a.tar -C src .
            strace -f --seccomp-bpf -e fsync -o calls brickctl image import many a.tar --format dir >&2; grep -c 'fsync(' calls";
        let syncs: u32 = alpha.sh(import)?.ok()?.trim().parse()?;
        ensure!(syncs < 100, "400 files took {syncs} calls of fsync");
        cycle_power(&disk, &mut world.nodes)?;
        world.beta.sh("test \"$(brickctl image export many - | tar -xO)\" = \"$(seq 100 499)\"")?.ok()?;

        // This import has written all its files, and waits for the end of its input.
        let mut command = alpha.command("cat $DIR/a.tar - | brickctl image import torn - --format dir 2>$DIR/said")?;
        let mut import = command.stdin(std::process::Stdio::piped()).spawn()?;
        eventually_ok("all files are written", WITHIN, || {
            world.beta.sh("grep 499 $BRICKFS_STORE/images/.staging-*/*/rootfs/499")?.ok()
        })?;
        cycle_power(&disk, &mut world.nodes)?;
        ensure!(!import.wait()?.success(), "an image was published although its files may be lost");
        // A file that was still open reports the loss itself.
        alpha.sh("grep -e 'lost power' -e 'Input/output' -e 'Stale' $DIR/said || { cat $DIR/said; false; }")?.ok()?;
        must_print(alpha.sh("ls $BRICKFS_STORE/images")?, &["base", "many"])
    });
}

#[test]
fn a_stop_that_cannot_flush_fails() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        alpha.launch("web", "")?;
        alpha.inside("web", "echo unsynced >/notes")?.ok()?;
        let disk = alpha.helper("disk", "web")?;
        disk.signal(Signal::STOP)?;
        let mut stop = alpha.command("brickctl container stop web --timeout 0 2>$DIR/said")?.spawn()?;
        alpha.wait_for_state("web", "stopping")?;
        disk.kill()?;
        ensure!(stop.wait()?.code() == Some(1), "the stop reported success");
        must_contain(&alpha.sh("cat $DIR/said")?.ok()?, "may be lost")
    });
}

#[test]
fn a_stop_ends_although_the_volume_does_not_answer() {
    lease::shorten();
    case(LXC, |case| {
        let mut world = World::start(case, 1, "timeout=0")?;
        let alpha = &world.alpha;
        alpha.launch("web", "--size 64M")?;
        let writer = Writer::start(alpha, "web")?;
        world.nodes.kill(1)?;
        must_contain(&alpha.sh("brickctl container stop web --timeout 0")?.refused(1)?, "does not answer")?;
        if is_soak() {
            ensure!(alpha.helper("disk", "web")?.has_ended_within(2 * WITHIN)?, "the disk waits for ever");
            alpha.wait_until_exited("web")?;
        }
        world.nodes.start(1)?;
        alpha.wait_until_exited("web")?;
        eventually_ok("the layer is free", WITHIN, || alpha.sh("brickctl container start web")?.ok())?;
        writer.must_be_kept(alpha, "web")
    });
}

#[test]
fn a_holder_that_waits_for_the_volume_still_kills_an_unsupervised_container() {
    case(LXC, |case| {
        let world = World::start(case, 1, "timeout=0")?;
        let alpha = &world.alpha;
        alpha.launch("web", "")?;
        alpha.inside("web", "cat /bin/busybox >/dev/null")?.ok()?;
        let init = Process::open(alpha.lxc("info", "web", "-p -H")?.ok()?.trim().parse()?)?;
        alpha.signal_mount(Signal::STOP)?;
        eventually_ok("the holder is silent", WITHIN, || alpha.sh("grep frozen /run/brickfs-lxc/*/log")?.ok())?;
        alpha.helper("supervise", "web")?.kill()?;
        ensure!(init.has_ended_within(WITHIN)?, "the container outlived its supervisor");
        Ok(())
    });
}
