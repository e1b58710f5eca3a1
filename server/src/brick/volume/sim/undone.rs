//! Transactions that are done here, and that their coordinator has lost with the power: what is in the way of their undoing
//! (PROTOCOL 8).

use super::losses::{flush, lose_power, nodes, seen};
use super::stage::rename;
use brickfs_common::errno::Errno;

#[test] // N2; PROTOCOL 8: a seed found it
fn a_name_that_is_still_to_be_given_back_is_no_absence() {
    let mut stage = nodes(3, 7);
    let root = stage.root();
    let (first, old, new) = (stage.name_on(0, root, 0), stage.name_on(1, root, 0), stage.name_on(1, root, 1));
    let others = [0, 1].map(|nth| stage.name_on(2, root, nth));
    let later = others.clone().map(|text| stage.create(root, &text));
    stage.create(root, &first);
    stage.run(rename((root, &first), (root, &old)));
    let target = stage.create(root, &new);
    flush(&mut stage);
    stage.run(rename((root, &old), (root, &new)));
    // This one may be undone too, until its set has passed its barriers: the first one waits for that.
    stage.run(rename((root, &others[0]), (root, &old)));
    lose_power(&mut stage, 0);
    stage.restart(0);
    assert_eq!(seen(&mut stage, root, &new), Err(Errno::EHOSTDOWN), "it was only ever replaced");
    assert_eq!(seen(&mut stage, root, &old), Ok(later[0].gfid));
    let op = stage.start(rename((root, &others[1]), (root, &old)));
    stage.settle();
    assert_eq!(stage.errno(op), Some(Errno::EHOSTDOWN), "it would be waited for as well");
    for _ in 0..2 {
        stage.cluster.pass_barriers(2);
        stage.settle();
    }
    assert_eq!(seen(&mut stage, root, &new), Ok(target.gfid));
    stage.repeat(op);
    assert_eq!(seen(&mut stage, root, &old), Ok(later[1].gfid));
    stage.finish("a name that is to be given back");
}

#[test] // N3; PROTOCOL 8: a seed found it
fn a_transaction_is_undone_where_the_directory_of_what_it_took_is_lost() {
    let mut stage = nodes(3, 7);
    let root = stage.root();
    let [first, dir_name, other] = [0, 1, 2].map(|set| stage.name_on(set, root, 0));
    let (dir, moved) = (stage.mkdir(root, &dir_name), stage.create(root, &other));
    let text = stage.name_on(1, dir, 0);
    flush(&mut stage);
    stage.create(root, &first);
    stage.run(rename((root, &first), (dir, &text)));
    stage.run(rename((root, &other), (dir, &text)));
    // The home of what was replaced loses it, with its copy of the directory; then the coordinator loses the replacement.
    for node in [0, 2] {
        lose_power(&mut stage, node);
        stage.restart(node);
    }
    assert_eq!(seen(&mut stage, root, &other), Ok(moved.gfid));
    stage.finish("no directory to go back to");
}
