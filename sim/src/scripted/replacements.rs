//! `replace-brick`.

use crate::script::*;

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
