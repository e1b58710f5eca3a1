//! Reading containers and images from a mounted snapshot of their volume.

use crate::hosts::{LXC, WITHIN, World, must_contain, must_print};
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::nodes::VOLUME;

#[test]
fn a_running_container_gets_a_file_back_from_a_snapshot() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        let formats = ["file", "dir"];
        for name in formats {
            alpha.launch(name, &format!("--format {name}"))?;
        }
        // In the layer file, only the journal has these changes when the snapshot is taken.
        for name in formats {
            alpha.inside(name, "rm /etc/group; echo precious | dd of=/note conv=fsync")?.ok()?;
        }
        world.nodes.brickctl(1, &["snapshot", "create", VOLUME, "monday", "--copy"])?.ok()?;
        let source = format!("{}:/{VOLUME}@monday", world.nodes.address(1));
        alpha
            .sh(&format!("cd $DIR; mkdir monday look; brickfs --config $DIR/etc/client.toml {source} $DIR/monday"))?
            .ok()?;
        let in_snapshot = |line: &str| alpha.sh(&format!("cd $DIR; BRICKFS_STORE=$DIR/monday/lxc; {line}"));

        for name in formats {
            alpha.inside(name, "rm /note")?.ok()?;
            let restore = format!(
                "brickctl container mount {name} look; test -x look/bin/busybox; test ! -e look/etc/group
                lxc-attach -P $BRICKFS_LXCPATH -n {name} -- /bin/sh -c 'cat >/note' <look/note; umount look"
            );
            in_snapshot(&restore)?.ok()?;
            must_contain(&in_snapshot(&format!("brickctl container stop {name}"))?.refused(1)?, "is in a snapshot")?;
            must_print(alpha.inside(name, "cat /note")?, &["precious"])?;
        }
        must_print(in_snapshot("brickctl image export base - | tar -t ./etc/group")?, &["./etc/group"])?;
        must_print(in_snapshot("brickctl container list | grep -c interrupted")?, &["2"])?;
        must_print(alpha.sh("unset BRICKFS_STORE; brickctl container list | grep -c running")?, &["2"])?;
        eventually_ok("nothing uses the snapshot", WITHIN, || alpha.sh("umount $DIR/monday")?.ok())?;
        alpha.stop_and_check("file")
    });
}
