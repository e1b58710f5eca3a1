//! Blocks without a good replica in a container's layer, image and state file.

use crate::hosts::{LXC, WITHIN, World, must_contain, must_print};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::nodes::VOLUME;
use std::fs::File;
use std::os::unix::fs::FileExt as _;

/// Changes the first byte of each `text` in a file of the store, directly on its brick.
fn damage(world: &World, path: &str, text: &str) -> anyhow::Result<()> {
    world.nodes.brickctl(1, &["volume", "sync", VOLUME])?.ok()?;
    let bricks = world.bricks[0].parent().context("no parent")?.display();
    for line in world.alpha.sh(&format!("LC_ALL=C grep -Habo {text} {bricks}/*/lxc/{path}"))?.ok()?.lines() {
        let fields: Vec<&str> = line.rsplitn(3, ':').collect();
        File::options().write(true).open(fields[2])?.write_all_at(b"!", fields[1].parse()?)?;
    }
    Ok(())
}

#[test]
fn a_damaged_block_of_a_layer_fails_only_its_readers() {
    case(LXC, |case| {
        let world = World::start(case, 1, "timeout=0")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        alpha.launch("web", "--size 32M")?;
        alpha.inside("web", "echo rotting-data >/bad; echo kept >/good; mkdir /dir; touch /dir/rotting-name")?.ok()?;
        alpha.stop_and_check("web")?;
        damage(&world, "containers/web/layer-*", "rotting-data")?;
        let salvage = "mkdir $DIR/view; brickctl container mount web $DIR/view >&2
            cat $DIR/view/bad || cat $DIR/view/good; umount $DIR/view";
        must_print(alpha.sh(salvage)?, &["kept"])?;
        beta.sh("brickctl container start web")?.ok()?;
        must_contain(&beta.inside("web", "cat /bad")?.stderr, "Input/output error")?;
        alpha.wait_for_problem("web", Some("damaged"))?;
        let repair = "cat /good; dd if=/dev/zero of=/bad bs=4k count=1 conv=notrunc,fsync; dd if=/bad bs=4k iflag=direct | wc -c";
        must_print(beta.inside("web", repair)?, &["kept", "4096"])?;
        beta.stop_and_check("web")?;

        damage(&world, "containers/web/layer-*", "rotting-name")?;
        alpha.sh("brickctl container start web")?.ok()?;
        must_contain(&alpha.inside("web", "cat /dir/rotting-name")?.stderr, "Input/output error")?;
        beta.wait_for_problem("web", Some("read-only"))?;
        alpha.sh("brickctl container stop web --timeout 0")?; // whether the flush fails depends on the kernel
        alpha.wait_until_exited("web")?;
        must_contain(&alpha.sh("brickctl container start web --assume-fenced")?.refused(1)?, "no good replica")?;
        let layer = format!("/lxc/containers/web/{}", alpha.layers("web")?.trim());
        world.nodes.brickctl(1, &["volume", "scrub", VOLUME, "accept", &layer])?.ok()?;
        alpha.sh("brickctl container start web --assume-fenced")?.ok()?;
        must_print(alpha.inside("web", "cat /good")?, &["kept"])
    });
}

#[test]
fn a_container_with_a_damaged_image_or_state_file_can_be_stopped() {
    case(LXC, |case| {
        let world = World::start(case, 1, "timeout=0")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        let import = "cd $DIR; mkdir root; brickctl image export base - | tar -xC root; brickctl image rm base
            (seq 50000; echo rotting-data; seq 50000) >root/bad; brickctl image import base root
            brickctl container create web --image base --size 32M";
        alpha.sh(import)?.ok()?;
        damage(&world, "images/base/rootfs.erofs", "rotting-data")?;
        beta.sh("brickctl container start web")?.ok()?;
        for script in ["md5sum /bad", "echo more >>/bad"] {
            must_contain(&beta.inside("web", script)?.stderr, "Input/output error")?;
        }
        must_print(beta.inside("web", "head -n 1 /bad; rm /bad; echo new >/bad; sync /bad")?, &["1"])?;
        beta.stop_and_check("web")?;

        beta.sh("brickctl container start web")?.ok()?;
        damage(&world, "containers/web/state", "phase")?;
        alpha.wait_for_state("web", "unreadable")?;
        must_contain(&beta.sh("brickctl container stop web --timeout 0")?.refused(1)?, "is not running here")?;
        beta.wait_until_exited("web")?;
        // The end of the run has replaced the damaged record.
        alpha.wait_for_state("web", "stopped")?;
        damage(&world, "containers/web/state", "phase")?;
        let again = beta.sh("brickctl container stop web --timeout 0")?.refused(1)?;
        ensure!(!again.contains("may be lost"), "{again}");
        Ok(())
    });
}

#[test]
fn a_stop_in_an_unreadable_store_spares_the_container_of_another_store() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let (alpha, beta) = (&world.alpha, &world.beta);
        let in_other_store = "brickctl image export base $DIR/base.tar; export BRICKFS_STORE=$VOLUME/other
            brickctl image import base $DIR/base.tar; brickctl container create web --image base --size 32M
            brickctl container start web";
        alpha.sh(in_other_store)?.ok()?;
        beta.sh("brickctl container create web --image base --size 32M")?.ok()?;
        damage(&world, "containers/web/state", "phase")?;
        alpha.sh("brickctl container stop web --timeout 0")?.refused(1)?;
        must_print(alpha.inside("web", "echo alive")?, &["alive"])
    });
}

#[test]
fn a_problem_that_a_failed_update_has_left_in_the_state_file_is_cleared() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        world.alpha.launch("web", "--size 32M")?;
        let plant = r#"cd $BRICKFS_STORE/containers/web
            sed -E 's/\} {20}/,"problem":"damaged"}/' state >$DIR/state; grep -q damaged $DIR/state
            dd if=$DIR/state of=state bs=4k conv=notrunc,fsync"#;
        world.alpha.sh(plant)?.ok()?;
        world.beta.wait_for_problem("web", None)
    });
}

#[test]
fn the_errors_of_a_stopped_volume_are_not_taken_for_damage() {
    case(LXC, |case| {
        let world = World::start(case, 1, "rw")?;
        let alpha = &world.alpha;
        alpha.launch("web", "--size 32M")?;
        alpha.inside("web", "echo kept >/notes")?.ok()?;
        alpha.stop_and_check("web")?;
        alpha.sh("brickctl container start web")?.ok()?;
        let notes = File::open(format!("{}/notes", alpha.root_of("web")?))?;
        world.nodes.brickctl(1, &["volume", "stop", VOLUME])?.ok()?;
        let wait_for_log =
            |text| eventually_ok(text, WITHIN, || alpha.sh(&format!("grep '{text}' /run/brickfs-lxc/*/log"))?.ok());
        wait_for_log("cannot confirm")?;
        let reader = std::thread::spawn(|| std::io::read_to_string(notes));
        wait_for_log("waiting for the volume")?;
        world.nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        must_contain(&reader.join().ok().context("the reader panicked")??, "kept")
    });
}
