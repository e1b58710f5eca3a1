//! The Cargo features of test builds and of releases.

use crate::style::must_be_empty;
use anyhow::ensure;
use brickfs_tests::run::{project_dir, run};
use std::collections::BTreeSet;
use std::process::Command;

const WORKSPACE: [&str; 3] = ["--workspace", "--exclude", "brickfs-benches"];

/// A line `NAME VERSION|FEATURE,FEATURE` for each crate that these packages need.
fn resolve(packages: &[&str], edges: &str) -> anyhow::Result<BTreeSet<String>> {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["tree", "--offline", "--color=never", "--prefix=none", "--format={p}|{f}", "--edges", edges]);
    let tree = run(cargo.args(packages).current_dir(project_dir()))?.ok()?;
    Ok(tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
}

#[test]
fn the_tests_of_one_crate_get_the_features_of_the_workspace() -> anyhow::Result<()> {
    let all = resolve(&WORKSPACE, "normal,build,dev")?;
    let selected = resolve(&["--package", "brickfs-test-features"], "normal,build,dev")?;
    let has_features = |line: &&String| !line.is_empty() && !line.ends_with('|');
    let missing: Vec<String> = all.difference(&selected).filter(has_features).cloned().collect();
    must_be_empty("features that tests/features/Cargo.toml must select", &missing)
}

#[test]
fn a_build_without_tests_has_no_test_feature() -> anyhow::Result<()> {
    let (with_tests, without) = (resolve(&WORKSPACE, "normal,build,dev")?, resolve(&WORKSPACE, "normal,build")?);
    for feature in ["simulated", "mistakes", "test-util"] {
        let has_it = |line: &&String| line.split(['|', ',']).any(|word| word == feature);
        ensure!(with_tests.iter().any(|line| has_it(&line)), "no crate has the feature {feature}");
        let wrong: Vec<String> = without.iter().filter(has_it).cloned().collect();
        must_be_empty("test features that a release would get", &wrong)?;
    }
    Ok(())
}
