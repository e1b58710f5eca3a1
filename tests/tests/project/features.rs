//! The Cargo features of test builds and of releases.

use crate::style::must_be_empty;
use anyhow::{Context as _, ensure};
use brickfs_tests::run::{project_dir, run};
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;

const WORKSPACE: [&str; 3] = ["--workspace", "--exclude", "brickfs-benches"];

fn cargo() -> Command {
    Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// A line `NAME VERSION|FEATURE,FEATURE` for each crate that these packages need.
fn resolve(packages: &[&str], edges: &str) -> anyhow::Result<BTreeSet<String>> {
    let mut cargo = cargo();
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

/// The root manifest explains why, at `build-override`.
#[test]
fn build_scripts_and_programs_share_no_compiled_crate() -> anyhow::Result<()> {
    let mut cargo = cargo();
    // Only this unstable option prints Cargo's plan. It compiles nothing.
    cargo.args(["build", "--offline", "--tests", "--unit-graph", "-Zunstable-options"]).env("RUSTC_BOOTSTRAP", "1");
    let graph: Value = serde_json::from_str(&run(cargo.args(WORKSPACE).current_dir(project_dir()))?.ok()?)?;
    let roots = graph["roots"].as_array().context("no roots")?;
    let (mut waiting, mut seen) = (Vec::from_iter(roots.iter().map(|root| (root, false))), BTreeSet::new());
    while let Some((index, is_for_build)) = waiting.pop() {
        let index = usize::try_from(index.as_u64().context("no index")?)?;
        let unit = &graph["units"][index];
        let is_for_build =
            is_for_build || matches!(unit["target"]["kind"][0].as_str(), Some("proc-macro" | "custom-build"));
        if seen.insert((index, is_for_build)) {
            let dependencies = unit["dependencies"].as_array().context("no dependencies")?;
            waiting.extend(dependencies.iter().map(|it| (&it["index"], is_for_build)));
        }
    }
    let shared = seen.iter().filter(|(index, is_for_build)| *is_for_build && seen.contains(&(*index, false)));
    let names: Vec<String> = shared.map(|(index, _)| graph["units"][index]["target"]["name"].to_string()).collect();
    must_be_empty("crates that some selections of tests would rebuild", &names)
}
