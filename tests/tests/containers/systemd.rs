//! Debian with systemd in a container, and what systemd does to the processes that start a container.

use crate::hosts::{Host, LXC, WITHIN, World, must_print};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::Need;
use brickfs_tests::process::Process;
use brickfs_tests::run::run;
use rustix::process::Signal;

const DEBIAN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/tools/debian.tar");

fn boot(host: &Host, name: &str) -> anyhow::Result<String> {
    host.sh(&format!("brickctl container start {name}"))?.ok()?;
    eventually_ok("Debian has booted", WITHIN, || host.inside(name, "systemctl is-active multi-user.target")?.ok())?;
    host.inside(name, "systemctl is-system-running --wait || { systemctl --failed >&2; false; }")?.ok()?;
    host.inside(name, "cat /etc/machine-id")?.ok()
}

#[test]
fn debian_boots_installs_a_package_and_moves_to_another_host() {
    case(&[LXC, &[Need::Path(DEBIAN)]].concat(), |case| {
        let world = World::start(case, 1, "rw")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        let create = "brickctl image import debian \"$ARCHIVE\"; brickctl container create web --image debian";
        run(alpha.command(create)?.env("ARCHIVE", DEBIAN))?.ok()?;
        let id = boot(alpha, "web")?;
        let install = "export PATH=/usr/sbin:/usr/bin:/sbin:/bin; dpkg -i /root/*.deb; touch /usr/bin/su";
        alpha.inside("web", install)?.ok()?;
        must_print(alpha.sh("brickctl container stop web")?, &["Container 'web' is stopped."])?;

        beta.allow_ids("root:300000:65536")?;
        beta.sh("brickctl container clone web mapped --unprivileged")?.ok()?;
        ensure!(boot(beta, "web")? == id, "the machine ID changed in the move");
        ensure!(boot(beta, "mapped")? != id, "the clone has the same machine ID");
        beta.inside("mapped", install)?.ok()?;
        for name in ["web", "mapped"] {
            let check = "dpkg -V; hello; hostname -f; test -u /usr/bin/su; test -u /usr/bin/passwd";
            must_print(beta.inside(name, check)?, &["Hello, world!", name])?;
            beta.stop_and_check(name)?;
        }
        Ok(())
    });
}

/// Runs `lxc-autostart` in a cgroup of its own, like `lxc.service`. The cgroup can be removed only if nothing stays in it.
const AUTOSTART_FROM_A_UNIT: &str = "echo 'lxc.start.auto = 1' >>$BRICKFS_LXCPATH/web/config
    root=/sys/fs/cgroup; [ ! -d $root/systemd ] || root=$root/systemd; unit=$root/brickfs-test-$$; mkdir $unit
    sh -ec 'echo $$ >$0/cgroup.procs; exec lxc-autostart -P $BRICKFS_LXCPATH' $unit; rmdir $unit";

#[test]
fn a_container_outlives_its_unit_and_is_stopped_when_lxc_start_exits() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        let defaults = "printf 'lxc.net.0.link = no\\nlxc.apparmor.allow_nesting = 1\\n' >$DIR/defaults
            mount --bind $DIR/defaults /etc/lxc/default.conf; brickctl container create web --image base >/dev/null
            grep -e apparmor -e link $BRICKFS_LXCPATH/web/config";
        must_print(alpha.sh(defaults)?, &["lxc.apparmor.allow_nesting = 1"])?;
        alpha.sh(AUTOSTART_FROM_A_UNIT)?.ok()?;
        alpha.inside("web", "true")?.ok()?;
        alpha.stop_and_check("web")?;
        // As lxc@.service does it. A host that shuts down unmounts the volume next.
        let foreground = "lxc-start -F -P $BRICKFS_LXCPATH -n web -- /bin/cp /bin/busybox /saved
            grep '\"phase\":\"stopped\"' $BRICKFS_STORE/containers/web/state; umount $VOLUME";
        alpha.sh(foreground)?.ok()?;
        world.beta.sh("brickctl container start web")?.ok()?;
        world.beta.inside("web", "cmp /bin/busybox /saved")?.ok().map(drop)
    });
}

#[test]
fn a_container_dies_when_its_guards_are_killed_together_or_its_disk_is() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let (alpha, name) = (&world.alpha, &format!("unguarded{}", std::process::id()));
        alpha.launch(name, "")?;
        for roles in [&["supervise", "hold"][..], &["disk"], &["supervise", "hold", "disk"]] {
            alpha.inside(name, "echo line >>/notes; sync /notes; cp -a /bin $(mktemp -d)")?.ok()?;
            let init = Process::open(alpha.lxc("info", name, "-p -H")?.ok()?.trim().parse()?)?;
            let victims = roles.iter().map(|role| alpha.helper(role, name)).collect::<anyhow::Result<Vec<_>>>()?;
            for signal in [Signal::STOP, Signal::KILL] {
                victims.iter().try_for_each(|victim| victim.signal(signal))?;
            }
            ensure!(init.has_ended_within(WITHIN)?, "the container outlived {roles:?}");
            alpha.wait_until_exited(name)?;
            alpha.wait_for_state(name, "interrupted")?;
            alpha.sh(&format!("find /sys/fs/cgroup -type d -path '*/lxc.*.{name}*' -delete"))?; // of a killed monitor
            alpha.sh(&format!("brickctl container start {name}"))?.ok()?;
        }
        must_print(alpha.inside(name, "cat /notes")?, &["line"; 3])?;
        alpha.stop_and_check(name)
    });
}
