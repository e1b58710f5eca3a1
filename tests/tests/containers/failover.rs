//! Any host can run a container, but never two: moves, stalled and partitioned hosts, and killed processes.

use crate::hosts::{Host, LXC, WITHIN, World, must_contain, must_print};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::lease;
use brickfs_tests::mapping::Mapping;
use brickfs_tests::nodes::{VOLUME, name_of};
use brickfs_tests::process::Process;
use brickfs_tests::tree::{Detail, Tree};
use rustix::process::Signal;
use std::fs::File;
use std::os::unix::fs::FileExt as _;

/// Writes through an open descriptor, overwrites a file, and creates, renames and deletes others, whatever fails. It
/// counts its rounds on the tmpfs /dev, and needs no path for that or to pause, so it runs on when its root is gone.
const WRITER: &str = "mkdir /work; echo kept >/work/kept; sync /work/kept; cat >/dev/writer <<'EOF'
exec 3>/work/open 4>>/dev/rounds 5>>/dev/errors 6<>/dev/silent
while :; do
    n=$((n + 1))
    echo $n >&3 || echo open >&5
    for path in /work/same /work/new-$n /top-$n; do (echo $n >$path) || echo $path >&5; done
    mv /work/new-$n /work/moved-$n
    rm -f /top-$((n - 1))
    echo $n >&4
    read -t 0.1 nothing <&6
done
EOF
touch /dev/rounds /dev/errors; mkfifo /dev/silent; setsid sh /dev/writer </dev/null >/dev/null 2>&1 &";

/// Asks the kernel, because `lxc-info` knows only of freezes by `lxc-freeze`.
fn must_be_frozen(host: &Host, name: &str) -> anyhow::Result<()> {
    let cgroups = std::fs::read_to_string(format!("/proc/{}/cgroup", host.lxc("info", name, "-p -H")?.ok()?.trim()))?;
    let cgroup = cgroups.lines().find_map(|line| line.split_once(":/lxc.payload")).context("no cgroup")?.1;
    let files = [("", "cgroup.freeze"), ("unified", "cgroup.freeze"), ("freezer", "freezer.self_freezing")];
    let read = |(mount, file)| std::fs::read_to_string(format!("/sys/fs/cgroup/{mount}/lxc.payload{cgroup}/{file}"));
    ensure!(files.into_iter().flat_map(read).any(|value| value == "1\n"), "{name} is not frozen");
    Ok(())
}

/// Waits until the writer has done so many more rounds.
fn wait_for_rounds(rounds: &File, more: usize) -> anyhow::Result<()> {
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(rounds));
    let count = || anyhow::Ok(std::fs::read_to_string(&path)?.lines().count());
    let goal = count()? + more;
    eventually_ok("the writer makes progress", WITHIN, || {
        ensure!(count()? >= goal, "it has not reached round {goal}");
        Ok(())
    })
}

/// Starts the writer and returns the file in which it counts its rounds.
fn start_writer(host: &Host, name: &str) -> anyhow::Result<File> {
    host.inside(name, WRITER)?.ok()?;
    let rounds = File::open(format!("{}/dev/rounds", host.root_of(name)?))?;
    wait_for_rounds(&rounds, 3).map(|()| rounds)
}

/// A container's layers as the bricks hold them, so that no cache can hide a write.
fn layers_on_bricks(world: &World, name: &str) -> anyhow::Result<Vec<Tree>> {
    let directories = world.bricks.iter().map(|brick| brick.join("lxc/containers").join(name));
    directories.filter(|directory| directory.exists()).map(|directory| Tree::of(&directory, Detail::Contents)).collect()
}

#[test]
fn a_container_moves_with_its_changes_and_never_runs_twice() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        alpha.launch("web", "")?;
        let layer = alpha.layers("web")?;
        alpha.inside("web", "echo from alpha >/notes")?.ok()?;
        for command in ["start", "stop", "rm"] {
            must_contain(&beta.sh(&format!("brickctl container {command} web"))?.refused(1)?, "running on host alpha")?;
        }
        alpha.lxc("stop", "web", "--kill")?.ok()?;
        beta.sh("brickctl container start web")?.ok()?;
        must_print(beta.inside("web", "cat /notes; echo from beta >>/notes")?, &["from alpha"])?;
        ensure!(alpha.listed("web")?["host"] == "beta", "{}", alpha.listed("web")?);
        let refused = alpha.lxc("start", "web", "--foreground -- /bin/true")?;
        ensure!(refused.code != Some(0), "lxc-start ignored the lock");
        must_contain(&refused.stderr, "running on host beta")?;

        beta.sh("brickctl container stop web --timeout 0")?.ok()?;
        let start = |host: &Host| anyhow::Ok(host.command("lxc-start -q -P $BRICKFS_LXCPATH -n web")?.spawn()?);
        let (mut on_alpha, mut on_beta) = (start(alpha)?, start(beta)?);
        let (on_alpha, on_beta) = (on_alpha.wait()?.success(), on_beta.wait()?.success());
        ensure!(on_alpha != on_beta, "started on alpha: {on_alpha}, on beta: {on_beta}");
        let winner = if on_alpha { alpha } else { beta };
        must_print(winner.inside("web", "cat /notes")?, &["from alpha", "from beta"])?;
        ensure!(winner.layers("web")? == layer, "a clean move made a copy of the layer");

        winner.sh("brickctl container stop web --timeout 0")?.ok()?;
        beta.sh("brickctl container rm web; brickctl container create web --image base")?.ok()?;
        must_contain(&alpha.lxc("start", "web", "--foreground -- /bin/true")?.stderr, "an earlier container")?;
        alpha.sh("brickctl container start web")?.ok()?;
        alpha.inside("web", "test ! -e /notes")?.ok().map(drop)
    });
}

/// Three containers share one lease expiry. `rogue` also has its supervisor stopped, so it runs on after the mount wakes
/// up and only the copy of the layer protects beta. `taken` is supervised. Nobody takes `spared` over.
#[test]
fn a_host_that_wakes_after_its_lease_cannot_write_to_the_layer() {
    // The test has a third of the lease to see the container frozen and still owned.
    lease::shorten_to(std::time::Duration::from_secs(12));
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        ["rogue", "taken", "spared"].iter().try_for_each(|name| alpha.launch(name, "--format dir"))?;
        let (rogue, spared) = (start_writer(alpha, "rogue")?, start_writer(alpha, "spared")?);
        start_writer(alpha, "taken")?;
        let spared_layer = alpha.layers("spared")?;
        alpha.inside("rogue", "head -c 4096 /dev/zero >/mapped")?.ok()?;
        let mapped = File::options().read(true).write(true).open(format!("{}/mapped", alpha.root_of("rogue")?))?;
        let mut dirty_page = Mapping::of(&mapped, 4096, true)?;
        drop(mapped);
        let supervisor = alpha.helper("supervise", "rogue")?;
        supervisor.signal(Signal::STOP)?;
        dirty_page.set(0, b'!');
        alpha.signal_mount(Signal::STOP)?;
        // Dropped before the mapping if the test fails: unmapping waits for the mount.
        let _resume = Resume(alpha);

        must_contain(&beta.sh("brickctl container start taken")?.refused(1)?, "running on host alpha")?;
        eventually_ok("taken is frozen", WITHIN, || must_be_frozen(alpha, "taken"))?;
        ensure!(beta.listed("taken")?["state"] == "running", "the lease expired before the container was frozen");
        for name in ["rogue", "taken"] {
            beta.wait_for_state(name, "interrupted")?;
            must_contain(
                &beta.sh(&format!("brickctl container start {name} 2>&1"))?.ok()?,
                "not stop cleanly on host alpha",
            )?;
            let script = "cat /work/kept; for file in /work/open /work/same /mapped; do echo beta >$file; done";
            must_print(beta.inside(name, script)?, &["kept"])?;
        }
        let before = (layers_on_bricks(&world, "rogue")?, layers_on_bricks(&world, "taken")?);

        alpha.signal_mount(Signal::CONT)?;
        let _ = dirty_page.sync(); // it may fail, or reach the abandoned layer
        drop(dirty_page);
        wait_for_rounds(&rogue, 10)?;
        alpha.wait_until_exited("taken")?;
        supervisor.signal(Signal::CONT)?;
        alpha.wait_until_exited("rogue")?;
        for (name, before) in [("rogue", before.0), ("taken", before.1)] {
            layers_on_bricks(&world, name)?.iter().zip(&before).try_for_each(|(now, then)| now.must_equal(then))?;
            must_print(beta.inside(name, "cat /work/open /work/same /mapped")?, &["beta"; 3])?;
            ensure!(beta.layers(name)?.lines().count() == 1, "the old layer of {name} is still there");
            must_contain(&alpha.sh(&format!("brickctl container start {name}"))?.refused(1)?, "running on host beta")?;
        }

        wait_for_rounds(&spared, 3)?;
        must_print(alpha.inside("spared", "cat /dev/errors")?, &[])?;
        ensure!(alpha.layers("spared")? == spared_layer, "spared was moved to another layer");
        must_contain(&beta.sh("brickctl container start spared")?.refused(1)?, "running on host alpha")
    });
}

/// Each job waits for a byte from a FIFO, and then reports on the tmpfs /dev that it has run.
const JOBS: &str = "mkfifo /dev/due; touch /dev/ran; for n in $(seq 20); do
    setsid sh -c 'echo waits; read -n 1 byte; echo ran' <>/dev/due >>/dev/ran 2>&1 &
done; until [ $(wc -l </dev/ran) = 20 ]; do sleep 0.1; done";

/// Jobs become due in frozen containers. The supervisor ends `taken`. An operator thaws `stopped` and then kills it.
#[test]
fn no_process_of_a_frozen_instance_runs_after_a_takeover() {
    lease::shorten();
    case(LXC, |case| {
        let world = World::start(case, 1, "timeout=0")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        let mut instances = Vec::new();
        let mut launch = |name: &'static str, prepare: &str| {
            alpha.sh(&format!("brickctl container create {name} --image base --size 32M"))?.ok()?;
            alpha.sh(&format!("unshare -m sh -ec '{prepare}; brickctl container start {name}'"))?.ok()?;
            alpha.inside(name, JOBS)?.ok()?;
            let root = alpha.root_of(name)?;
            let due = File::options().write(true).open(format!("{root}/dev/due"))?;
            instances.push((name, due, File::open(format!("{root}/dev/ran"))?));
            anyhow::Ok(())
        };
        launch("taken", ":")?;
        launch("stopped", ":")?;
        if std::path::Path::new("/sys/fs/cgroup/freezer").exists() {
            let hide_v2 = "! mountpoint -q /sys/fs/cgroup/unified || umount -l /sys/fs/cgroup/unified";
            launch("taken-v1", hide_v2)?;
            launch("stopped-v1", hide_v2)?;
        }
        alpha.signal_mount(Signal::STOP)?;
        for (name, due, _) in &mut instances {
            beta.wait_for_state(name, "interrupted")?;
            must_be_frozen(alpha, name)?;
            beta.sh(&format!("brickctl container start {name} --assume-fenced"))?.ok()?;
            std::io::Write::write_all(due, &[b'x'; 20])?;
            if name.starts_with("stopped") {
                let init = alpha.lxc("info", name, "-p -H")?.ok()?;
                alpha.lxc("unfreeze", name, "")?.ok()?;
                Process::open(init.trim().parse()?)?.signal(Signal::KILL)?;
            }
        }
        alpha.signal_mount(Signal::CONT)?;
        for (name, _, ran) in instances {
            alpha.wait_until_exited(name)?;
            let count = std::io::read_to_string(ran)?.matches("ran").count();
            ensure!(count == 0, "{count} jobs of {name} ran beside the new instance");
        }
        Ok(())
    });
}

struct Resume<'a>(&'a Host);

impl Drop for Resume<'_> {
    fn drop(&mut self) {
        let _ = self.0.signal_mount(Signal::CONT);
    }
}

#[test]
fn a_container_survives_a_killed_server_and_leaves_a_partitioned_host() {
    case(LXC, |case| {
        let mut world = World::start(case, 3, "timeout=0")?;
        world.alpha.launch("web", "")?;
        let rounds = start_writer(&world.alpha, "web")?;
        // The server that holds the container's lock: the primary of the set that has the state file.
        let state = world.nodes.json(1, &["volume", "locate", VOLUME, "/lxc/containers/web/state"])?;
        let set = usize::try_from(state["pieces"][0]["set"].as_u64().context("no set has the state")?)?;
        let status = world.nodes.json(1, &["volume", "status", VOLUME])?;
        let primary = status["sets"][set]["primary"].as_str().context("no primary")?;
        let server =
            world.nodes.numbers().find(|number| primary.starts_with(&name_of(*number))).context("no such node")?;
        world.nodes.kill(server)?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        wait_for_rounds(&rounds, 10)?;
        must_print(alpha.inside("web", "sync /work/same; cat /dev/errors")?, &[])?;
        must_contain(&beta.sh("brickctl container start web")?.refused(1)?, "running on host alpha")?;

        let alpha_place = world.nodes.count() + 1;
        world.net.cut_off(alpha_place)?;
        beta.wait_for_state("web", "interrupted")?;
        must_be_frozen(alpha, "web")?;
        beta.sh("brickctl container start web")?.ok()?;
        must_print(beta.inside("web", "cat /work/kept; echo beta >/work/open")?, &["kept"])?;
        let contents = || beta.inside("web", "ls / /work; cat /work/open /work/same")?.ok();
        let before = contents()?;
        world.net.take_back(alpha_place)?;
        alpha.wait_until_exited("web")?;
        beta.sh("brickctl container stop web --timeout 0")?.ok()?;
        alpha.sh("brickctl container start web")?.ok()?;
        let after = alpha.inside("web", "ls / /work; cat /work/open /work/same")?.ok()?;
        ensure!(after == before, "alpha changed the layer: {before:?} became {after:?}");
        Ok(())
    });
}

#[test]
fn a_file_that_stays_open_after_a_stop_is_fenced_off() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        ["dir", "file"].into_iter().try_for_each(|name| {
            alpha.launch(name, &format!("--format {name}"))?;
            alpha.inside(name, "echo kept >/notes")?.ok()?;
            let leaked = File::options().write(true).open(format!("{}/notes", alpha.root_of(name)?))?;
            must_contain(
                &alpha.sh(&format!("brickctl container stop {name} --timeout 0"))?.ok()?,
                "did not stop cleanly",
            )?;
            beta.sh(&format!("brickctl container start {name}"))?.ok()?;
            let late = leaked.write_all_at(b"late", 0).and_then(|()| leaked.sync_all());
            ensure!(late.is_ok() == (name == "dir"), "only an abandoned directory takes the write: {late:?}");
            must_print(beta.inside(name, "cat /notes")?, &["kept"])
        })
    });
}

#[test]
fn a_container_does_not_outlive_the_processes_that_guard_its_lock() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        let name = &format!("guarded{}", std::process::id());
        alpha.launch(name, "")?;
        alpha.inside(name, "echo kept >/notes")?.ok()?;
        let monitor = || {
            let status = alpha
                .sh(&format!("grep PPid /proc/{}/status", alpha.lxc("info", name, "-p -H")?.ok()?.trim()))?
                .ok()?;
            Process::open(status.trim_start_matches("PPid:").trim().parse()?)
        };
        for (victim, state) in [("supervise", "stopped"), ("hold", "interrupted"), ("monitor", "stopped")] {
            let init = Process::open(alpha.lxc("info", name, "-p -H")?.ok()?.trim().parse()?)?;
            if victim == "monitor" { monitor() } else { alpha.helper(victim, name) }?.kill()?;
            ensure!(init.has_ended_within(WITHIN)?, "the container outlived its process '{victim}'");
            alpha.wait_until_exited(name)?;
            beta.wait_for_state(name, state)?;
            // A killed monitor leaves its empty cgroups behind.
            alpha.sh(&format!("find /sys/fs/cgroup -type d -path '*/lxc.*.{name}*' -delete"))?;
            alpha.sh(&format!("brickctl container start {name}"))?.ok()?;
            must_print(alpha.inside(name, "cat /notes")?, &["kept"])?;
        }

        let layer = alpha.layers(name)?;
        alpha.helper("hold", name)?.kill()?;
        alpha.wait_until_exited(name)?;
        alpha.sh(&format!("brickctl container start {name} --assume-fenced"))?.ok()?;
        ensure!(alpha.layers(name)? == layer, "--assume-fenced made a copy of the layer");
        alpha.kill_mount()?;
        alpha.wait_until_exited(name)
    });
}

/// The restarted mount would grant the lock again, but the container's image and layer were opened before.
#[test]
fn a_container_ends_when_its_mount_restarts() {
    case(LXC, |case| {
        brickfs_tests::lease::shorten();
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        let containers = [("file", "--format file"), ("dir", "--format dir")];
        for (name, options) in containers {
            alpha.launch(name, options)?;
            alpha.inside(name, "echo kept >/notes; sync /notes /")?.ok()?;
        }
        alpha.signal_mount(Signal::KILL)?;
        containers.iter().try_for_each(|(name, _)| alpha.wait_until_exited(name))?;
        for (name, _) in containers {
            alpha.wait_for_state(name, "interrupted")?;
            alpha.sh(&format!("brickctl container start {name}"))?.ok()?;
            must_print(alpha.inside(name, "cat /notes")?, &["kept"])?;
        }
        Ok(())
    });
}
