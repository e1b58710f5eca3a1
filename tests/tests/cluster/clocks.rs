//! A voter whose clock was wrong for a while returns to its cluster by itself.

use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::Nodes;
use brickfs_tests::run::shell;
use std::fs;
use std::path::PathBuf;

const NEEDS: &[Need] = &[Need::Root, Need::Program("faketime")];

/// A cluster whose third node has been restarted with a wrong clock, and the file that sets the clock's offset.
fn start_with_offset(case: &Case, offset: &str) -> anyhow::Result<(Nodes, PathBuf)> {
    let dir = case.in_memory()?;
    let (mut nodes, file) = (Nodes::cluster(&dir, 3)?, dir.join("offset"));
    fs::write(&file, offset).at(&file)?;
    let library = shell("faketime -m -f +0 printenv LD_PRELOAD", &[])?.ok()?;
    nodes.stop(3)?;
    nodes.place_mut(3).words_before = vec![
        "env".to_owned(),
        format!("LD_PRELOAD={}", library.trim()),
        format!("FAKETIME_TIMESTAMP_FILE={}", file.display()),
        "FAKETIME_NO_CACHE=1".to_owned(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
    ];
    nodes.start(3)?;
    anyhow::ensure!(nodes.status(3)?["healthy"] == false, "the wrong clock has no effect");
    Ok((nodes, file))
}

#[test]
fn a_voter_that_started_a_year_ahead_returns_at_its_next_start() {
    case(NEEDS, |case| {
        let (mut nodes, _) = start_with_offset(case, "+1y")?;
        nodes.stop(3)?;
        nodes.place_mut(3).words_before.clear();
        nodes.start(3)?;
        nodes.wait_healthy()
    });
}

#[test]
fn a_voter_returns_when_its_clock_is_corrected_while_it_runs() {
    case(NEEDS, |case| {
        let (nodes, file) = start_with_offset(case, "+1y")?;
        let corrected = file.with_extension("new");
        fs::write(&corrected, "+0").and_then(|()| fs::rename(&corrected, &file)).at(&file)?;
        nodes.wait_healthy()
    });
}
