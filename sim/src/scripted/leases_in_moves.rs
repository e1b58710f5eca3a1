//! Cache leases while a rebalance or a removal moves objects between sets.

use super::leases::{is_cached, lease, mount, open_locally, stat};
use crate::mount::Mount;
use crate::script::*;
use brickfs_common::fop::Answer;
use brickfs_records::effect::Item;
use brickfs_volume::rebalance::calls::Call as ElasticCall;
use futures::FutureExt as _;
use std::time::Duration;

fn list(directory: ObjectRef) -> Fop {
    Fop::ReadDir { directory, after: 0, limit: 100, plus: false }
}

/// Starts to empty set 1 into set 0, and holds its handovers before they prepare or, for files, are staged.
fn hold_removal(stage: &Stage) -> Rule {
    let rule =
        stage.hold(peer!(Elastic(call) if matches!(**call, ElasticCall::Stage { .. } | ElasticCall::Hold { .. })));
    stage.run_flushes(true);
    stage.start_rebalance(&[1]);
    stage.until_caught(rule);
    rule
}

/// The number of names in a set's listing, if the mount would answer it from its cache now.
fn cached_names(mount: &Mount, directory: ObjectRef, set: u16) -> Option<usize> {
    match mount.fs.cached_reply(Some(SetId(set)), &list(directory)).now_or_never()??.result {
        Ok(Answer::Entries { entries, .. }) => Some(entries.len()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_the_file_that_moves_loses_its_lease() {
    play(volume(2, 1), |stage| {
        let (mount, [stays, moves]) = (mount(stage), stage.names(ROOT, [0, 1]).map(|entry| stage.create(entry)));
        let copying = hold_removal(stage);
        [stays, moves].into_iter().for_each(|file| lease(stage, &mount, stat(file)));
        stage.release(copying);
        stage.until_resized();
        assert_eq!([stays, moves].map(|file| is_cached(stage, &mount, stat(file))), [true, false]);
    });
}

#[test]
fn a_handover_waits_to_learn_of_local_opens() {
    for pause_s in [0, 6] {
        play(volume(2, 1), |stage| {
            let (mount, entry) = (mount(stage), stage.name(ROOT, 1));
            let file = stage.create(entry);
            let copying = hold_removal(stage);
            let open = open_locally(stage, &mount, entry, file);
            mount.pause(Duration::from_secs(pause_s));
            let holder = mount.id;
            let names_holder = move |call: &ElasticCall| {
                let ElasticCall::Hold { items, .. } = call else { return false };
                items.iter().filter_map(Item::arrival).any(|(_, arrival)| arrival.holders == [holder])
            };
            let prepared = stage.lose(peer!(Elastic(call) if names_holder(call)));
            stage.release(copying);
            stage.until_caught(prepared);
            stage.discard(prepared);
            stage.until_resized();
            assert_eq!(stage.block_on(mount.read(open, 1)), Ok("".into()));
            stage.block_on(mount.close(open)).unwrap();
        });
    }
}

#[test]
fn a_name_leaves_its_set_only_when_no_mount_uses_a_listing_of_the_destination_without_it() {
    // The last of these names do not fit into the handover's record.
    for (links, watched) in [(1, 0), (4, 0), (4, 1), (4, 2), (4, 3)] {
        play(volume(2, 1), |stage| {
            let (mount, dirs) = (mount(stage), stage.names(ROOT, [0; 4]).map(|entry| stage.mkdir(entry)));
            let file = stage.create(stage.name(dirs[0], 1));
            dirs[1..links].iter().for_each(|dir| _ = stage.run(link(file, stage.name(*dir, 1))));
            let copying = hold_removal(stage);
            stage.block_on(mount.list(dirs[watched], false)).unwrap();
            assert_eq!(cached_names(&mount, dirs[watched], 0), Some(0));
            stage.partition(&[mount.host()]);
            stage.release(copying);
            stage.until(|| !stage.brick(1).has_file(&file.gfid));
            assert_eq!(cached_names(&mount, dirs[watched], 0), None);
            stage.until_resized();
        });
    }
}

#[test]
fn a_name_is_removed_at_its_new_home_only_when_no_mount_lists_it_at_the_old_one() {
    for is_directory in [false, true] {
        play(volume(2, 1), |stage| {
            let (mount, dir) = (mount(stage), stage.mkdir(stage.name(ROOT, 0)));
            let entry = stage.name(dir, 1);
            stage.run(if is_directory { mkdir(entry) } else { create(entry) });
            let moving = hold_removal(stage);
            stage.block_on(mount.list(dir, false)).unwrap();
            assert_eq!(cached_names(&mount, dir, 1), Some(1));
            stage.partition(&[mount.host()]);
            stage.release(moving);
            assert!((0..100).any(|_| stage.find(entry).unwrap().home == SetId(0)), "it does not move");
            stage.run(if is_directory { rmdir(entry) } else { unlink(entry) });
            assert_eq!(cached_names(&mount, dir, 1), None);
            stage.until_resized();
        });
    }
}
