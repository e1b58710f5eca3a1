//! What sets answer to a mount that resolves a file handle.

use super::support::*;
use brickfs_common::file_handles::{decode, query};

#[test]
fn a_file_that_has_left_its_source_and_not_arrived_is_not_reported_missing() {
    play(Scenario { nodes: 2, ..volume(2, 1) }, |stage| {
        let file = stage.create(stage.name(ROOT, 1));
        let ask = |set| query(SetId(set), file.gfid.ino());
        let home_in = |op| decode(stage.wait(&op).unwrap().result.unwrap()).unwrap().map(|found| found.object.home);
        assert_eq!([0, 1].map(|set| home_in(stage.start(ask(set)))), [None, Some(SetId(1))]);
        stage.rest();
        stage.run_flushes(true);
        let outcome = stage.hold(peer!(Finish { .. }));
        let inquiry = stage.hold(peer!(Ask { .. }));
        stage.start_rebalance(&[1]);
        stage.until_caught(outcome);
        let at_destination = start_waiting(stage, ask(0));
        stage.sleep(500);
        [outcome, inquiry].into_iter().for_each(|rule| stage.release(rule));
        assert_eq!(home_in(at_destination), Some(SetId(0)));
        stage.until_resized();
        assert_eq!(home_in(stage.start(ask(1))), None);
    });
}
