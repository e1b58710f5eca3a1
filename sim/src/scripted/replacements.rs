//! `replace-brick`.

use super::leases::mount;
use crate::script::*;
use std::time::Duration;
use tokio::time::timeout;

#[test]
fn a_brick_on_another_node_takes_the_place_of_the_primary() {
    play(Scenario { nodes: 3, ..volume(1, 2) }, |stage| {
        let file = stage.create((ROOT, "file"));
        stage.run(write(file, 0, b"data"));
        stage.replace_brick(0, 0, 2);
        stage.rest();
        assert_eq!((stage.primary(0), stage.in_sync(0)), (2, vec![2, 1]));
        assert_eq!(stage.read(file), b"data");
    });
}

#[test]
fn a_brick_that_is_out_of_sync_is_replaced_on_its_own_node() {
    play(volume(1, 2), |stage| {
        let file = stage.create((ROOT, "file"));
        stage.kill(1);
        stage.run(write(file, 0, b"data"));
        stage.boot(1);
        stage.replace_brick(0, 1, 1);
        assert!(!stage.brick_on(1, 0).has_file(&file.gfid));
        stage.rest();
        assert_eq!(stage.stored_data(1, 0, file), b"data");
    });
}

#[test] // PROTOCOL 13
fn a_waiting_change_follows_its_set_to_a_node_that_has_answered_later_calls() {
    // Nodes 0 and 2 share no set.
    play(Scenario { nodes: 4, ..volume(3, 2) }, |stage| {
        let (mount, [entry, elsewhere]) = (mount(stage), stage.names(ROOT, [0, 2]));
        let dir = object_of(stage.block_on(mount.make(mkdir(elsewhere))).unwrap());
        let is_make = body!(Call(SetId(0), Fop::Make { .. }));
        let held = stage.hold(move |message| message.to == Host::Node(0) && is_make(message));
        let mut waiting = Box::pin(mount.make(mkdir(entry)));
        assert!(stage.block_on(timeout(Duration::from_millis(200), &mut waiting)).is_err());
        stage.block_on(mount.make(mkdir(stage.name(dir, 2)))).unwrap();
        stage.replace_brick(0, 0, 2);
        stage.rest();
        assert_eq!(stage.primary(0), 2);
        assert_eq!(stage.block_on(waiting).err(), None);
        stage.discard(held);
    });
}
