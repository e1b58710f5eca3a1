//! The config snippets and the hook in deploy/lxc, with containers that have an ordinary local root.

use crate::hosts::{Host, LXC, WITHIN, World, must_contain, must_print};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::kernel_features::Feature;
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::VOLUME;
use brickfs_tests::run::project_dir;
use rustix::process::Signal;
use std::fs;

const ID_MAP: &str = "lxc.idmap = u 0 100000 65536\nlxc.idmap = g 0 100000 65536\n";

/// Defines a container without /dev/fuse from a snippet, with the edits that the snippet asks for.
fn define(host: &Host, name: &str, snippet: &str, is_mapped: bool) -> anyhow::Result<()> {
    let (deploy, rootfs) = (project_dir().join("deploy/lxc"), host.dir.join(format!("root-{name}")));
    let owner = if is_mapped { 100_000 } else { 0 };
    let line = "mkdir $ROOT; brickctl image export base - | tar -xC $ROOT; chown -hR $OWNER:$OWNER $ROOT; mkdir $BRICKFS_LXCPATH/$NAME";
    let mut copy = host.command(line)?;
    brickfs_tests::run::run(copy.env("ROOT", &rootfs).env("OWNER", owner.to_string()).env("NAME", name))?.ok()?;
    let snippet = fs::read_to_string(deploy.join(snippet))?
        .replace("/usr/local/share/brickfs/lxc", &deploy.display().to_string())
        .replace("/mnt/data", &host.volume.display().to_string());
    // newuidmap requires these entries. They are mounted in this host's namespace only.
    host.sh("echo root:100000:65536 >$DIR/subid; for file in /etc/sub[ug]id; do mount --bind $DIR/subid $file; done")?
        .ok()?;
    let id_map = if is_mapped { ID_MAP } else { "" };
    let config = format!(
        "lxc.rootfs.path = dir:{}\nlxc.net.0.type = empty\nlxc.mount.auto = proc:mixed\n{id_map}{snippet}",
        rootfs.display()
    );
    Ok(fs::write(host.dir.join("lxc").join(name).join("config"), config)?)
}

fn start(host: &Host, name: &str) -> anyhow::Result<()> {
    host.lxc("start", name, &format!("--logfile $DIR/{name}.log"))?.ok().map(drop)
}

#[test]
fn privileged_and_unprivileged_containers_share_a_volume() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        alpha.sh("mkdir $VOLUME/www; chown 100000:100000 $VOLUME/www")?.ok()?;
        define(alpha, "whole", "volume.conf", false)?;
        define(alpha, "part", "subdirectory.conf", false)?;
        define(beta, "mapped", "unprivileged.conf", true)?;
        start(alpha, "whole")?;
        start(alpha, "part")?;
        start(beta, "mapped")?;
        alpha.inside("whole", "test ! -e /dev/fuse; echo one >/data/www/one")?.ok()?;
        must_print(alpha.inside("part", "cat /srv/one; echo two >/srv/two")?, &["one"])?;
        must_print(beta.inside("mapped", "cat /srv/two; echo three >/srv/three")?, &["two"])?;
        must_contain(&beta.inside("mapped", "echo no >>/srv/one")?.stderr, "Permission denied")?;
        eventually_ok("alpha sees beta's file", WITHIN, || {
            must_print(alpha.sh("cd $VOLUME/www; stat -c %u one three; cat three")?, &["0", "100000", "three"])
        })?;
        alpha.signal_mount(Signal::KILL)?;
        must_print(alpha.inside("part", "cat /srv/three; echo four >/srv/four")?, &["three"])?;
        must_print(alpha.inside("whole", "cat /data/www/four")?, &["four"])
    });
}

#[test]
fn the_hook_refuses_to_start_without_the_volume() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        define(alpha, "whole", "volume.conf", false)?;
        let refusal = || -> anyhow::Result<String> {
            let ran = alpha.lxc("start", "whole", "--foreground -- /bin/touch /data/lost")?;
            ensure!(ran.code != Some(0), "the container started");
            Ok(ran.stderr)
        };
        alpha.kill_mount()?;
        must_contain(&refusal()?, "is missing or does not answer")?;
        alpha.sh("umount -l $VOLUME")?.ok()?;
        must_contain(&refusal()?, "is not on a BrickFS volume")?;
        must_print(alpha.sh("ls $VOLUME")?, &[])?;
        must_contain(&alpha.sh("brickctl image bootstrap other --busybox")?.refused(1)?, "not on a mounted BrickFS")?;
        must_print(alpha.sh("ls $VOLUME")?, &[])
    });
}

#[test]
fn an_idmapped_mount_stores_the_container_s_own_ids() {
    case(&[LXC, &[Need::Kernel(Feature::FuseIdmap)]].concat(), |case| {
        let world = World::start(case, 1, "idmap")?;
        let alpha = &world.alpha;
        alpha.sh("mkdir $VOLUME/www")?.ok()?;
        define(alpha, "mapped", "idmapped.conf", true)?;
        start(alpha, "mapped")?;
        let as_root = "cd /srv; echo a >root; chmod 640 root; echo b >given; chown 33:34 given; mkdir -m 1777 tmp; \
                       echo c >tmp/setuid; chmod 4777 tmp/setuid; stat -c %u root";
        must_print(alpha.inside("mapped", as_root)?, &["0"])?;
        let as_nobody = |line: &str| alpha.inside("mapped", &format!("su -s /bin/sh nobody -c 'cd /srv; {line}'"));
        as_nobody("echo d >tmp/own; truncate -s 1 tmp/setuid")?.ok()?;
        must_contain(&as_nobody("chmod 777 root")?.stderr, "not permitted")?;
        must_contain(&as_nobody("cat root")?.stderr, "Permission denied")?;
        let stored = alpha.sh("cd $VOLUME/www; stat -c '%u:%g %a' root given tmp/setuid; stat -c %u tmp/own")?;
        must_print(stored, &["0:0 640", "33:34 644", "0:0 777", "65534"])?;

        // The same mount still serves as a store: overlayfs and clones need its trusted.* attributes.
        alpha.launch("web", "")?;
        alpha.inside("web", "rm -r /var; mkdir /var; chmod 600 /etc/hosts")?.ok()?;
        alpha.sh("cd /; for step in 'stop web --timeout 0' 'clone web copy' 'start copy'; do brickctl container $step; done")?.ok()?;
        must_print(alpha.inside("copy", "ls /var; stat -c %a /etc/hosts")?, &["600"])
    });
}

#[test]
fn a_user_in_a_container_restores_a_deleted_tree_from_the_snapshot_directory() {
    case(&[LXC, &[Need::Kernel(Feature::FuseIdmap)]].concat(), |case| {
        let world = World::start(case, 1, "idmap")?;
        let alpha = &world.alpha;
        world.nodes.brickctl(1, &["volume", "set", VOLUME, "snapshot-directory", "on"])?.ok()?;
        let files = "cd $VOLUME; mkdir -p home/tree/dir; echo mine >home/tree/dir/file; chown -R 65534:65534 home
            chmod 700 home; echo secret >private; chown 33 private; chmod 600 private";
        alpha.sh(files)?.ok()?;
        world.nodes.brickctl(1, &["snapshot", "create", VOLUME, "monday", "--copy"])?.ok()?;
        eventually_ok("alpha has heard of the snapshot", WITHIN, || alpha.sh("ls $VOLUME/.snapshots/monday")?.ok())?;
        define(alpha, "plain", "volume.conf", false)?;
        define(alpha, "mapped", "idmapped.conf", true)?;
        alpha.sh("sed -i 's|/www||; s| srv | data |' $BRICKFS_LXCPATH/mapped/config")?.ok()?;
        for name in ["plain", "mapped"] {
            start(alpha, name)?;
            let as_nobody = |line: &str| alpha.inside(name, &format!("su -s /bin/sh nobody -c 'cd /data && {line}'"));
            let restore = "rm -r home/tree && cp -a .snapshots/monday/home/tree home/ && cat home/tree/dir/file";
            must_print(as_nobody(restore)?, &["mine"])?;
            must_contain(&as_nobody("cat .snapshots/monday/private")?.stderr, "Permission denied")?;
        }
        Ok(())
    });
}
