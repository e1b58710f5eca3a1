//! The steps of a comparison are bounded, and their cost per name, object and byte does not grow with the brick.

use super::support::*;
use crate::disk::Failure;
use brickfs_common::jobs::{JobKind, JobStatus};
use brickfs_replication::heal::portion::{compare_digests, compare_portions};
use brickfs_replication::key::Key;
use brickfs_set::Stop;
use brickfs_set::replication::comparison::{Ask, Purpose, Reply, SessionId};
use brickfs_set::replication::inspect::{Answer, Question, answer_heal};
use brickfs_set::replication::ordered_query;
use brickfs_store::walker::Walker;
use std::time::Duration;

fn try_step(stage: &Stage, node: usize, ask: Ask) -> Result<Reply, Stop> {
    let (volume, brick) = (stage.process(node).server().unwrap().volume, stage.map().sets[0].members[node].brick);
    match answer_heal(&volume, SetId(0), brick, Question::Step(SessionId { number: 1, purpose: Purpose::Check }, ask))?
    {
        Answer::Step(reply, _) => Ok(reply),
        other => panic!("{other:?}"),
    }
}

fn step(stage: &Stage, node: usize, ask: Ask) -> Reply {
    try_step(stage, node, ask).unwrap()
}

fn jobs(stage: &Stage) -> Vec<JobStatus> {
    let all = stage.process(0).server().unwrap().volume.lock().brick(SetId(0)).unwrap().jobs().list();
    all.into_iter().filter(|job| job.kind == JobKind::Comparison).collect()
}

/// Runs a script at two sizes, on two replicas of a directory with that many files.
fn with_files(script: impl Fn(&Stage, ObjectRef, &[ObjectRef])) {
    for count in [70, 280] {
        play(volume(1, 2), |stage| {
            let dir = stage.mkdir((ROOT, "dir"));
            let files: Vec<_> = (0..count).map(|number| stage.create((dir, format!("{number:03}").as_str()))).collect();
            stage.rest();
            stage.take_counts(0);
            script(stage, dir, &files);
        });
    }
}

#[test]
fn portions_list_each_handle_once() {
    with_files(|stage, dir, files| {
        let (mut next, mut suspects, mut entries) = (Some(Walker::START), Vec::new(), Vec::new());
        while let Some(from) = next {
            let (found, until) =
                compare_portions(&[0, 1].map(|node| match step(stage, node, Ask::Portion(from, false)) {
                    Reply::Portion(portion) => portion,
                    other => panic!("{other:?}"),
                }));
            suspects.extend(found.iter().map(|suspect| suspect.gfid));
            entries.push(stage.take_counts(0).entries as usize);
            next = until;
        }
        assert_eq!((suspects, jobs(stage)[0].objects as usize), (vec![dir.gfid], files.len() + 2));
        // A handle lies below two directories, and the first step lists up to 256 of the outer ones.
        assert!(entries.iter().sum::<usize>() <= 3 * files.len() + 30, "{entries:?}");
        assert!(entries[1..].iter().all(|count| *count < 64), "{entries:?}");
        step(stage, 0, Ask::End);
        assert_eq!(jobs(stage), []);
    });
}

#[test]
fn a_directory_is_read_once_even_if_replies_are_lost() {
    with_files(|stage, dir, files| {
        let (mut listed, mut page) = (0, 0);
        while let Reply::Names(names) = step(stage, 0, Ask::List(dir.gfid, page))
            && !names.is_empty()
        {
            assert!(page == 0 || step(stage, 0, Ask::List(dir.gfid, page)) == Reply::Names(names.clone()));
            let [first, second] = [0, 1].map(|node| step(stage, node, Ask::Entries(dir.gfid, names.clone())));
            assert_eq!((first, stage.take_counts(0).entries as usize), (second, names.len()));
            (listed, page) = (listed + names.len(), page + 1);
        }
        assert_eq!((listed, page as usize), (files.len(), files.len().div_ceil(32)));
        assert_eq!(step(stage, 1, Ask::List(dir.gfid, 1)), Reply::Lost);
        let missing = |name: &[u8]| try_step(stage, 1, Ask::Missing(dir.gfid, vec![b"001".to_vec(), name.to_vec()]));
        assert_eq!(missing(b"x"), Ok(Reply::Names(vec![b"x".to_vec()])));
        assert_eq!(missing(b"a/b"), Err(Errno::EINVAL.into()));
    });
}

#[test]
fn a_search_for_a_path_continues_from_step_to_step() {
    with_files(|stage, _, files| {
        let (last, mut entries) = (files.len() - 1, Vec::new());
        let paths = loop {
            let reply = step(stage, 0, Ask::Paths(vec![Key::Object { gfid: files[last].gfid }]));
            entries.push(stage.take_counts(0).entries as usize);
            if let Reply::Paths(paths, true) = reply {
                break paths;
            }
        };
        assert_eq!(paths, [Some(format!("/dir/{last:03}"))]);
        assert!(entries.iter().sum::<usize>() <= 4 * files.len() + 10, "{entries:?}");
        assert!(entries.len() > 1 && entries[1..].iter().all(|count| *count <= 80), "{entries:?}");
    });
}

#[test]
fn stored_checksums_show_which_span_of_a_large_file_differs() {
    for spans in [3, 12] {
        play(Scenario { checkpoint_ticks: Some(1), ..volume(1, 2) }, |stage| {
            let file = stage.create((ROOT, "image"));
            (0..spans).for_each(|span| drop(stage.run(write(file, span << 22, &[7; 100]))));
            stage.rest();
            stage.sleep(6_000);
            let ask = |node, from| match step(stage, node, Ask::Spans(file.gfid, from)) {
                Reply::Data(digests) => digests,
                other => panic!("{other:?}"),
            };
            let before = ask(1, 0);
            assert_eq!(compare_digests(&[ask(0, 0), before.clone()]), (vec![], Some(2)));
            stage.run(write(file, 1 << 22, &[8; 100]));
            assert_eq!(compare_digests(&[ask(0, 0), before]), (vec![1], Some(2)));
            assert_eq!(ask(0, spans - 1).until, None);
        });
    }
}

#[test]
fn the_job_shows_why_its_steps_fail_and_ends_without_its_coordinator() {
    play(volume(1, 1), |stage| {
        let file = stage.create((ROOT, "file"));
        let fail = |error| stage.cluster.nodes[0].disks.lock().fail_opens(file.home, file.gfid, error);
        fail(Some(Errno::EMFILE));
        for _ in 0..2 {
            try_step(stage, 0, Ask::Pieces(file.gfid, 0..1)).unwrap_err();
            stage.sleep(31_000);
        }
        fail(None);
        assert!(jobs(stage)[0].failing && jobs(stage)[0].error.as_ref().unwrap().contains("cannot read the brick"));
        stage.sleep(95_000);
        assert_eq!(jobs(stage), []);
    });
}

#[test]
fn a_disk_that_dies_during_a_comparison_leaves_its_set_instead_of_differing() {
    for node in [0, 2] {
        play(volume(1, 3), |stage| {
            let file = stage.create((ROOT, "file"));
            stage.run(write_sync(file, 0, b"data"));
            stage.rest();
            stage.fail_disk(node, 0, Some(Failure::AllReads));
            let keys = vec![Key::Data { gfid: file.gfid, start: 0, end: 4096 }];
            let ask = || {
                let primary = stage.process(stage.primary(0)).server().unwrap().volume;
                stage.block_on(ordered_query::ask(&primary, file.home, keys.clone(), Duration::from_secs(5)))
            };
            let answers = ask().unwrap_or_else(|_| {
                stage.until(|| stage.primary(0) != node);
                stage.run(write(file, 4096, b"more"));
                ask().unwrap()
            });
            assert_eq!(answers.len(), 2);
            assert_eq!(answers[0].1, answers[1].1);
            stage.fail_disk(node, 0, None);
            stage.restart(node);
        });
    }
}
