//! Layer files on one host: semantics, size, space, memory limits, ID mapping and conversion.

use crate::hosts::{Host, LXC, WITHIN, World, must_contain, must_print};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::kernel_features::Feature;
use brickfs_tests::needs::Need;
use brickfs_tests::run::project_dir;

/// Replaces the image `base` by one with a privileged program and a machine ID.
const RICHER_IMAGE: &str = "cd $DIR; mkdir root; brickctl image export base - | tar -xC root; brickctl image rm base; cd root
    for name in linked moved touched; do
        echo x >opt/$name; chown 5:6 opt/$name; chmod 6755 opt/$name
        setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 opt/$name
    done
    mkdir -p var/lib/dbus; printf '%032d\\n' 7 | tee etc/machine-id >var/lib/dbus/machine-id; brickctl image import base .";

fn allocated_mib(host: &Host) -> anyhow::Result<u64> {
    Ok(host.sh("du -m $BRICKFS_STORE/containers/web/layer-* | cut -f 1")?.ok()?.trim().parse()?)
}

#[test]
fn privileged_and_unprivileged_roots_behave_like_a_local_overlay() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        alpha.sh(RICHER_IMAGE)?.ok()?;
        alpha.allow_ids("")?;
        must_contain(&alpha.sh("brickctl container create x --image base --unprivileged")?.refused(1)?, "/etc/subuid")?;
        alpha.allow_ids("root:300000:65536")?;
        let mut ids = std::collections::HashSet::from([format!("{:032}\n", 7)]);
        for (name, options, host_uid) in [("plain", "", "0"), ("mapped", "--unprivileged", "300000")] {
            alpha.launch(name, options)?;
            let script = "cd /opt; ln linked x; rm x; mv moved x; mv x moved; touch touched; rm /etc/group
                stat -c %a:%u:%g * | uniq; echo data >/a; ln /a /b; rm /a; cat /b; stat -c %d / /b /bin/busybox | uniq | wc -l
                awk '{print $2}' /proc/self/uid_map; hostname -f";
            must_print(alpha.inside(name, script)?, &["6755:5:6", "data", "1", host_uid, name])?;
            let id = alpha.inside(name, "cat /etc/machine-id /var/lib/dbus/machine-id | uniq")?.ok()?;
            ensure!(id.len() == 33 && ids.insert(id.clone()), "{name} has the machine ID {id}");
        }
        let devices = "cat /sys/block/loop*/loop/backing_file 2>/dev/null | grep -c $BRICKFS_STORE/images || true";
        must_print(alpha.sh(devices)?, &["1"])?;
        for name in ["plain", "mapped"] {
            let mount = format!("mkdir -p $DIR/view; brickctl container mount {name} $DIR/view");
            must_contain(&alpha.sh(&mount)?.refused(1)?, "running on host alpha")?;
            alpha.sh(&format!("brickctl container stop {name} --timeout 0; {mount}"))?.ok()?;
            let look = "cd $DIR/view; test ! -e etc/group; stat -c %u b; touch b || echo read-only
                getfattr -e hex -n security.capability opt/* | grep -c =0x0100000200200000000000000000000000000000";
            must_print(alpha.sh(look)?, &["0", "read-only", "3"])?;
            must_contain(&world.beta.sh(&format!("brickctl container rm {name}"))?.refused(1)?, "is mounted")?;
            if name == "plain" {
                alpha.helper("expose", name)?.signal(rustix::process::Signal::TERM)?;
                eventually_ok("the view is gone", WITHIN, || alpha.sh("rmdir $DIR/view")?.ok())?;
            } else {
                alpha.sh("umount $DIR/view")?.ok()?;
            }
        }
        world.beta.allow_ids("root:500000:65536")?;
        world.beta.sh("brickctl container start mapped")?.ok()?;
        must_print(world.beta.inside("mapped", "stat -c %u /b /opt/moved")?, &["0", "5"])?;
        eventually_ok("the image is unmounted", WITHIN, || must_print(alpha.sh(devices)?, &["0"]))
    });
}

#[test]
fn a_layer_has_a_limit_grows_and_returns_deleted_data() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        alpha.launch("web", "--size 32M")?;
        let fill = "dd if=/dev/urandom of=/big bs=1M count=48 conv=fsync";
        must_contain(&alpha.inside("web", &format!("echo kept >/notes; {fill}"))?.stderr, "No space left")?;
        must_contain(&alpha.sh("brickctl container resize web --size 1G")?.refused(1)?, "running on host alpha")?;
        alpha.stop_and_check("web")?;
        let killed = r#"printf '#!/bin/sh\nexec strace -o /dev/null -e inject=pwrite64:signal=KILL:when=5 %s "$@"' \
            $(command -v resize2fs) >/run/brickfs-lxc/resize2fs; chmod +x /run/brickfs-lxc/resize2fs
            PATH=/run/brickfs-lxc:$PATH brickctl container resize web --size 20G"#;
        must_contain(&alpha.sh(killed)?.refused(1)?, "SIGKILL")?;
        alpha.sh("brickctl container resize web --size 20G")?.ok()?;
        must_contain(&alpha.sh("brickctl container resize web --size 1G")?.refused(1)?, "cannot shrink")?;
        ensure!(alpha.listed("web")?["size_bytes"] == 20u64 << 30, "{}", alpha.listed("web")?);
        alpha.sh("brickctl container start web")?.ok()?;
        alpha.inside("web", fill)?.ok()?;
        ensure!(allocated_mib(alpha)? >= 48, "the data is not on the volume");
        must_print(alpha.inside("web", "rm /big; sync -f /; cat /notes")?, &["kept"])?;
        eventually_ok("the space is returned", WITHIN, || {
            ensure!(allocated_mib(alpha)? < 12, "the layer still takes {} MiB", allocated_mib(alpha)?);
            Ok(())
        })?;
        alpha.stop_and_check("web")
    });
}

#[test]
fn a_container_writes_far_more_than_its_memory_limit() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        let start = "brickctl container create web --image base
            key=cgroup2.memory.max; [ ! -d /sys/fs/cgroup/memory ] || key=cgroup.memory.limit_in_bytes
            echo lxc.$key = 24M >>$BRICKFS_LXCPATH/web/config; brickctl container start web";
        alpha.sh(start)?.ok()?;
        let script =
            "dd if=/dev/urandom bs=1M count=150 | tee /big | md5sum >/sum; sync -f /; md5sum </big | cmp - /sum";
        alpha.inside("web", script)?.ok()?;
        let hungry = alpha.inside("web", "dd if=/dev/zero of=/dev/null bs=2000M count=1")?;
        let has_swap = std::fs::read_to_string("/proc/swaps")?.lines().count() > 1;
        ensure!(has_swap || hungry.code != Some(0), "the limit is not in force");
        alpha.stop_and_check("web")
    });
}

/// `store-0.2.0.tar.xz` is a store that release 0.2.0 wrote, except that the image's BusyBox program is emptied.
#[test]
fn a_store_of_release_0_2_runs_and_survives_killed_conversions() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        let archive = project_dir().join("tests/tests/containers/store-0.2.0.tar.xz");
        let restore = "rm -r $BRICKFS_STORE; tar --xattrs --xattrs-include='*' -xpf \"$ARCHIVE\" -C $VOLUME
            cat $(command -v busybox) >$BRICKFS_STORE/images/base/rootfs/bin/busybox";
        brickfs_tests::run::run(alpha.command(restore)?.env("ARCHIVE", archive))?.ok()?;
        let run_on = |host: &Host| {
            host.sh("brickctl container start web")?.ok()?;
            let look = "test ! -e /etc/group; ls /var; cat /notes; stat -c %h /link; stat -c %a:%u:%g /program";
            must_print(host.inside("web", look)?, &["kept", "2", "4755:5:6"])?;
            must_contain(&host.sh("brickctl container convert web")?.refused(1)?, "is running")?;
            host.sh("brickctl container stop web --timeout 0")?.ok()
        };
        run_on(alpha)?;
        must_contain(&alpha.sh("brickctl container create second --image base 2>&1")?.ok()?, "image convert")?;
        ensure!(alpha.listed("second")?["format"] == "dir");
        alpha.sh("brickctl container start second")?.ok()?;
        must_contain(&alpha.sh("brickctl image convert base")?.refused(1)?, "'second' is running")?;
        alpha.sh("brickctl container stop second --timeout 0; grep '\"format\":1' $BRICKFS_STORE/store.json")?.ok()?;

        // Each conversion is killed at its Nth such system call: once before it switches to the copy, and once after.
        for (command, call, count, formats) in [
            ("container convert web", "syncfs", 1, ["dir", "dir"]),
            ("container convert web", "unlinkat", 3, ["dir", "file"]),
            ("image convert base", "fsync", 1, ["dir", "file"]),
            ("image convert base", "unlinkat -P $BRICKFS_STORE/images/base/rootfs/bin", 9, ["file", "file"]),
        ] {
            let (call, filter) = call.split_once(' ').unwrap_or((call, ""));
            let kill =
                format!("strace -o /dev/null {filter} -e inject={call}:signal=KILL:when={count} brickctl {command}");
            must_print(alpha.sh(&format!("{kill} || echo $?"))?, &["137"])?;
            must_contain(&alpha.sh("brickctl image list -o json")?.ok()?, &format!("\"format\": \"{}\"", formats[0]))?;
            ensure!(alpha.listed("web")?["format"] == formats[1], "after {kill}: {}", alpha.listed("web")?);
            run_on(beta)?;
        }
        alpha
            .sh("brickctl container convert web; brickctl image convert base; brickctl container start second")?
            .ok()?;
        run_on(alpha)?;
        ensure!(alpha.layers("web")?.lines().count() == 1, "an old layer is left");
        must_print(alpha.sh("cd $BRICKFS_STORE; ls -A images/base; ls $TMPDIR")?, &["image.json", "rootfs.erofs"])?;
        must_contain(&beta.sh("brickctl container clone second third 2>&1 || true")?.ok()?, "is running")?;
        beta.sh("brickctl container clone web third")?.ok()?;
        ensure!(beta.listed("third")?["format"] == "file");
        Ok(())
    });
}

#[test]
fn a_host_without_loop_devices_uses_directories() {
    case(&[LXC, &[Need::Kernel(Feature::FuseTmpfile)]].concat(), |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        alpha.sh("mount -o bind,nodev /dev/loop-control /dev/loop-control; brickctl image rm base")?.ok()?;
        let bootstrap = "brickctl image bootstrap base --busybox";
        must_contain(&alpha.sh(&format!("{bootstrap} --format file"))?.refused(1)?, "no loop devices")?;
        must_contain(&alpha.sh(&format!("{bootstrap} 2>&1"))?.ok()?, "no loop devices")?;
        alpha.sh(RICHER_IMAGE)?.ok()?;
        alpha.launch("web", "")?;
        must_print(
            alpha.inside(
                "web",
                "cat /etc/hostname; cd /opt; touch touched; mv moved x; ln linked y; stat -c %a * | uniq",
            )?,
            &["web", "6755"],
        )
    });
}
