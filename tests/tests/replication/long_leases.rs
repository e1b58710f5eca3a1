//! Failure detection follows the `lease` option of each volume.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{HEALTHY_TIMEOUT, brick_on};
use std::time::{Duration, Instant};

/// With a lease of 10 s a node is lost after 6.25 s without an answer, counted from a probe up to 0.5 s before its end.
const TOLERATED: Duration = Duration::from_secs(5);

#[test]
fn a_node_is_lost_later_for_a_volume_with_a_longer_lease() {
    case(MOUNT, |case| {
        let mut safe = Copies::start(case, 1, 3)?;
        let volume = |args: &[&str]| safe.nodes.brickctl(1, &[&["volume"], args].concat())?.ok();
        volume(&["stop", VOLUME])?;
        volume(&["set", VOLUME, "lease", "10000ms"])?;
        volume(&["start", VOLUME])?;
        let [a, b, c] = [1, 2, 3].map(|node| brick_on(node, &safe.dir.join(format!("quick-{node}"))));
        volume(&["create", "quick", "--force", "--replica", "3", &a, &b, &c])?;
        volume(&["start", "quick"])?;
        safe.wait_whole(1)?;

        let killed = Instant::now();
        safe.nodes.kill(3)?;
        let lost_after = |name: &str| {
            eventually_ok("the brick leaves its set", HEALTHY_TIMEOUT, || {
                let set = &safe.nodes.cluster_json(1)?["volumes"][name]["map"]["sets"][0];
                ensure!(set["in_sync"].as_array().is_some_and(|bricks| bricks.len() == 2), "{set}");
                Ok(killed.elapsed())
            })
        };
        let (quick, patient) = (lost_after("quick")?, lost_after(VOLUME)?);
        ensure!(patient > TOLERATED, "lost after {patient:?} with a lease of 10 s, and {quick:?} with one of 2 s");
        Ok(())
    });
}
