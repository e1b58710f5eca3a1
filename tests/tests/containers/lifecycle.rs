//! `brickctl container` on one host: create, run, clone, commit and delete.

use crate::hosts::{LXC, WITHIN, World, must_contain, must_print};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::polling;
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree};
use std::collections::HashSet;

const BRIDGE: &str = "ip link add br0 type bridge; ip address add 172.16.1.1/24 dev br0; ip link set br0 up";

#[test]
fn lxc_s_own_tools_run_a_container_and_its_image_stays_unchanged() {
    polling::keep_default();
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        let image = || Tree::of(&alpha.seen_from_outside(&alpha.volume.join("lxc/images")), Detail::Everything);
        let before = image()?;
        alpha.sh("brickctl container create web --image base; brickctl container create other --image base")?.ok()?;
        must_print(
            alpha.sh("cd $BRICKFS_LXCPATH; lxc-ls -1 -P $PWD; find web -mindepth 1")?,
            &["other", "web", "web/config"],
        )?;
        must_contain(&alpha.sh("cat $BRICKFS_LXCPATH/web/config")?.ok()?, "\nlxc.net.0.type = empty\n")?;

        alpha.lxc("start", "web", "")?.ok()?;
        let changes = "hostname; cat /etc/hostname; echo changed >>/etc/passwd; rm /etc/hosts; echo new >/new";
        must_print(alpha.inside("web", changes)?, &["web", "web"])?;
        let layer = alpha.layers("web")?;
        let first_init = alpha.lxc("info", "web", "-p -H")?.ok()?;
        alpha.inside("web", "reboot -f")?;
        eventually_ok("web has rebooted", WITHIN, || {
            ensure!(alpha.lxc("info", "web", "-p -H")?.ok()? != first_init, "it has the same init");
            alpha.inside("web", "true")?.ok()
        })?;
        alpha.lxc("stop", "web", "")?.ok()?;
        alpha.lxc("start", "web", "")?.ok()?;
        must_print(alpha.inside("web", "tail -n 1 /etc/passwd; test ! -e /etc/hosts; cat /new")?, &["changed", "new"])?;
        ensure!(alpha.layers("web")? == layer, "a reboot or a clean stop made a copy of the layer");

        alpha.sh("brickctl container start other")?.ok()?;
        alpha.inside("other", "test -e /etc/hosts; test ! -e /new")?.ok()?;
        must_contain(&alpha.sh("brickctl container start web")?.refused(1)?, "already running on this host")?;
        must_contain(&alpha.sh("brickctl container rm web")?.refused(1)?, "stop it first")?;
        must_contain(&alpha.sh("brickctl image rm base")?.refused(1)?, "other, web")?;
        image()?.must_equal(&before)?;

        alpha.sh("for name in web other; do brickctl container stop $name --timeout 0; brickctl container rm $name; done")?.ok()?;
        alpha.sh("brickctl image rm base")?.ok()?;
        must_print(
            alpha.sh(
                "cd $BRICKFS_STORE; find images containers staging $BRICKFS_LXCPATH /run/brickfs-lxc -mindepth 1",
            )?,
            &[],
        )
    });
}

#[test]
fn twenty_containers_store_their_image_once() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let stored = || -> anyhow::Result<u64> {
            let line = "find \"$@\" -name .brickfs -prune -o -type f -printf '%s\\n'";
            let sizes = shell(line, &[&world.bricks[0], &world.bricks[1]])?.ok()?;
            Ok(sizes.lines().map(str::parse::<u64>).sum::<Result<u64, _>>()?)
        };
        let with_image = stored()?;
        ensure!(with_image > 500_000, "the bricks hold only {with_image} bytes");
        world
            .alpha
            .sh("for n in $(seq 20); do brickctl container create c$n --image base --format dir --ip 10.0.3.$n/24; done")?
            .ok()?;
        let added = stored()? - with_image;
        ensure!(added < 20 * 2048, "20 containers added {added} bytes");
        let unique = world
            .alpha
            .sh("cat $BRICKFS_LXCPATH/*/config | grep -E 'uts.name|hwaddr|veth.pair|address|rootfs'")?
            .ok()?;
        ensure!(unique.lines().collect::<HashSet<_>>().len() == 20 * 5, "settings are repeated: {unique}");
        Ok(())
    });
}

#[test]
fn a_container_gets_its_network_and_its_mounts() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        alpha.sh("mkdir \"$VOLUME/it's shared\" $VOLUME/docs; echo text >$VOLUME/docs/readme")?.ok()?;
        let options = "--ip 172.16.1.30/24 --gateway 172.16.1.1 --bridge br0 --veth veth30 \
                       --mount \"/it's shared:/srv/my files\" --mount $VOLUME/docs:/docs:ro";
        alpha.sh(&format!("brickctl container create web --image base {options}"))?.ok()?;
        // Beta mounts the volume at another path and has never seen the config.
        must_contain(&beta.sh("brickctl container start web")?.refused(1)?, "no bridge br0")?;
        beta.sh(&format!("{BRIDGE}; brickctl container start web; ip link show veth30 | grep 'master br0'"))?.ok()?;
        let network = beta.inside("web", "ip address show eth0; ip route; ping -c 1 172.16.1.1")?.ok()?;
        for part in
            ["172.16.1.30/24", "default via 172.16.1.1", beta.listed("web")?["network"]["mac"].as_str().unwrap()]
        {
            must_contain(&network, part)?;
        }
        must_print(beta.inside("web", "cat /docs/readme; echo out >'/srv/my files/out'")?, &["text"])?;
        must_contain(&beta.inside("web", "touch /docs/no")?.stderr, "Read-only")?;
        must_print(beta.sh("cat \"$VOLUME/it's shared/out\"")?, &["out"])?;

        beta.sh("brickctl container stop web --timeout 0; echo 'lxc.start.auto = 1' >>$BRICKFS_LXCPATH/web/config")?
            .ok()?;
        beta.sh("sed -i s/172.16.1.30/172.16.1.99/ $BRICKFS_LXCPATH/web/config; brickctl container start web")?.ok()?;
        must_print(
            beta.sh("grep -ho -e 172.16.1.30 -e start.auto $BRICKFS_LXCPATH/web/config")?,
            &["172.16.1.30", "start.auto"],
        )
    });
}

#[test]
fn clones_and_commits_carry_changes_and_deletions() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        alpha.launch("web", "")?;
        let changes = "rm /etc/hosts; rm -r /var; mkdir /var; echo 1 >/one; ln /one /two; echo id >/etc/machine-id";
        alpha.inside("web", changes)?.ok()?;
        for line in ["clone web copy", "commit web golden"] {
            must_contain(&world.beta.sh(&format!("brickctl container {line}"))?.refused(1)?, "running on host alpha")?;
        }
        alpha.sh("brickctl container stop web --timeout 0; brickctl container clone web copy; brickctl container start copy")?.ok()?;
        let check = "test ! -e /etc/hosts; ls /var; cat /etc/hostname /etc/machine-id /two; stat -c %h /two";
        must_print(alpha.inside("copy", check)?, &["copy", "1", "2"])?;
        alpha.inside("copy", "echo only in the copy >/one")?.ok()?;

        alpha.sh("brickctl container commit web golden; brickctl container stop copy --timeout 0")?.ok()?;
        alpha.sh("brickctl container rm web; brickctl container rm copy; brickctl image rm base")?.ok()?;
        alpha.sh("brickctl container create third --image golden; brickctl container start third")?.ok()?;
        must_print(alpha.inside("third", check)?, &["third", "1", "2"])
    });
}

#[test]
fn changed_settings_apply_on_every_host() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        alpha.sh(&format!("{BRIDGE}; mkdir $VOLUME/old $VOLUME/new; touch $VOLUME/old/1 $VOLUME/new/2"))?.ok()?;
        alpha
            .sh("brickctl container create web --image base --ip 172.16.1.5/24 --gateway 172.16.1.1 --mount /old:/mnt")?
            .ok()?;
        alpha.sh("brickctl container create other --image base --ip 172.16.1.6/24")?.ok()?;
        let before = alpha.listed("web")?;
        for (options, reason) in [("--ip 172.16.1.6/24", "container 'other'"), ("--unmount /x", "no mount on")] {
            must_contain(&beta.sh(&format!("brickctl container set web {options}"))?.refused(1)?, reason)?;
        }
        ensure!(beta.listed("web")?["network"] == before["network"]);
        beta.sh("brickctl container set web --ip 172.16.1.7/24 --bridge br0 --unmount /mnt --mount /new:/srv")?.ok()?;
        must_contain(&alpha.lxc("start", "web", "--foreground -- /bin/true")?.stderr, "out of date")?;
        alpha.sh("brickctl container start web")?.ok()?;
        must_print(alpha.inside("web", "find /mnt /srv -type f")?, &["/srv/2"])?;
        let network = alpha.inside("web", "ip address show eth0; ip route")?.ok()?;
        for part in ["172.16.1.7/24", "via 172.16.1.1", before["network"]["mac"].as_str().unwrap()] {
            must_contain(&network, part)?;
        }
        must_contain(&beta.sh("brickctl container set web --no-network")?.refused(1)?, "running on host alpha")?;
        alpha.sh("brickctl container set other --no-network")?.ok()?;
        alpha.lxc("start", "other", "")?.ok()?;
        must_print(alpha.inside("other", "grep -c eth0 /proc/net/dev || true")?, &["0"])
    });
}

/// Arguments of `container create`, and a part of the refusal.
const BAD_CREATES: [(&str, &str); 17] = [
    ("web --image base", "'web' already exists"),
    ("plain --image base", "another LXC container"),
    ("new --image missing", "no image 'missing'"),
    ("../new --image base", "not a valid container name"),
    ("'new\nlxc.x = 1' --image base", "not a valid container name"),
    ("new --image base --ip 10.0.3.5/16", "10.0.3.5 is in use by container 'web'"),
    ("new --image base --ip 10.0.3.9/24", "10.0.3.9 is in use by container 'plain'"),
    ("new --image base --veth peer", "peer is in use by container 'web'"),
    ("new --image base --veth lan", "already has an interface lan"),
    ("new --image base --ip 10.0.3.6", "prefix length"),
    ("new --image base --ip '10.0.3.6/24\nlxc.x = 1'", "prefix length"),
    ("new --image base --ip 10.0.3.6/24 --gateway fd00::1", "both be IPv4"),
    ("new --image base --bridge 'br0\nlxc.x = 1'", "not an interface name"),
    ("new --image base --mount '/:/a\nlxc.x = 1'", "control characters"),
    ("new --image base --mount /etc:/etc", "not a directory on a mounted volume"),
    ("new --image base --mount /:/a/../..", "without '..'"),
    ("new --image base --mount /lxc/images:/images", "inside the store"),
];

#[test]
fn bad_names_and_values_are_refused_and_change_nothing() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        alpha.sh("brickctl container create web --image base --ip 10.0.3.5/24 --veth peer")?.ok()?;
        alpha
            .sh("cd $BRICKFS_LXCPATH; mkdir plain; echo 'lxc.net.0.ipv4.address = 10.0.3.9/24' >plain/config")?
            .ok()?;
        let snapshot = || alpha.sh("find $BRICKFS_STORE $BRICKFS_LXCPATH | sort; cat $BRICKFS_LXCPATH/*/config")?.ok();
        let before = snapshot()?;
        for (arguments, reason) in BAD_CREATES {
            must_contain(&alpha.sh(&format!("brickctl container create {arguments}"))?.refused(1)?, reason)?;
        }
        for command in ["start", "stop", "rm"] {
            must_contain(
                &alpha.sh(&format!("brickctl container {command} plain"))?.refused(1)?,
                "no container 'plain'",
            )?;
        }
        ensure!(snapshot()? == before, "a refused command changed something");

        let race = |host: &crate::hosts::Host, name: &str| {
            let mut command =
                host.command(&format!("brickctl container create {name} --image base --ip 10.0.3.7/24"))?;
            anyhow::Ok(command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null()).spawn()?)
        };
        let (mut first, mut second) = (race(alpha, "first")?, race(&world.beta, "second")?);
        ensure!(first.wait()?.success() != second.wait()?.success(), "exactly one host must get the address");
        Ok(())
    });
}
