//! Background jobs appear in `brickctl volume jobs`, in the metrics and on the status page.

use crate::watched::{WITHIN, Watched};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use serde_json::json;
use std::fs;

#[test]
fn a_job_that_keeps_failing_is_shown_with_its_cause_and_makes_the_volume_unhealthy() {
    case(MOUNT, |case| {
        let watched = Watched::start(case)?;
        let nodes = &watched.volume.nodes;
        let volume = |command: &str, args: &[&str]| nodes.brickctl(3, &[&["volume", command, VOLUME], args].concat());
        ensure!(volume("set", &["job-budget", "0"]).and_then(|ran| ran.ok()).is_err());
        // The count of a quota cannot list a file that has the name of a directory of handles.
        let brick = &nodes.json(3, &["volume", "info", VOLUME])?["bricks"][1]["path"];
        let obstacle = format!("{}/.brickfs/handles/fe", brick.as_str().unwrap_or_default());
        fs::write(&obstacle, "")?;
        volume("quota", &["set", "/", "--bytes", "1GiB"])?.ok()?;
        let cause = "keeps failing: cannot list the brick's files";
        eventually_ok("the job counts as failing", WITHIN, || {
            let text = volume("jobs", &[])?.ok()?;
            ensure!(
                text.contains("TIME LEFT") && text.lines().any(|it| it.contains("quota-count") && it.contains(cause)),
                "{text}"
            );
            let (metrics, page) = (watched.get(2, "/metrics")?, watched.get(3, "/")?);
            ensure!(
                metrics.lines().any(|it| it.starts_with("brickfs_job_failing{") && it.ends_with(" 1")),
                "{metrics}"
            );
            ensure!(page.contains("<td>quota-count <") && page.contains("job-failing"), "{page}");
            Ok(())
        })?;
        ensure!(volume("status", &["--check"])?.ok().is_err() && volume("status", &[])?.ok()?.contains(cause));
        fs::remove_file(&obstacle)?;
        eventually_ok("the job ends", WITHIN, || {
            let report = nodes.json(3, &["volume", "jobs", VOLUME])?;
            ensure!(report == json!({"volume": VOLUME, "jobs": [], "unknown": []}), "{report:#}");
            volume("status", &["--check"])?.ok().map(drop)
        })
    });
}
