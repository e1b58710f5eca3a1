//! Rules for the integration tests themselves.

use crate::style::{files_with, must_be_empty, short};
use brickfs_tests::at::At as _;
use std::collections::BTreeMap;
use std::fs;

/// CI leaves out the tests whose names begin like this.
const NOT_IN_CI: [&str; 3] = ["soak_", "speed_", "the_previous_release_"];

/// The path and the text of each source file below a directory, except for this file.
fn sources(directory: &str) -> anyhow::Result<Vec<(String, String)>> {
    let paths = files_with(&["rs"])?.into_iter();
    let paths = paths.filter(|path| short(path).starts_with(directory) && !path.ends_with("project/suite.rs"));
    paths.map(|path| Ok((short(&path), fs::read_to_string(&path).at(&path)?))).collect()
}

/// Whether a file has a test that runs in CI with the default polling.
fn has_polling_test(text: &str) -> bool {
    text.split("\n#[test]").skip(1).filter_map(|rest| rest.split_once("\n}\n")).any(|(test, _)| {
        let is_left_out = NOT_IN_CI.iter().any(|prefix| test.contains(&format!("\nfn {prefix}")));
        !is_left_out && test.lines().any(|line| line == "    polling::keep_default();")
    })
}

#[test]
fn each_area_has_a_test_with_the_default_polling() -> anyhow::Result<()> {
    let mut areas = BTreeMap::<String, bool>::new();
    for (path, text) in sources("tests/tests/")? {
        let area = path.split('/').nth(2).unwrap_or(&path);
        *areas.entry(area.to_owned()).or_default() |= has_polling_test(&text);
    }
    anyhow::ensure!(!areas.is_empty(), "no area was found");
    let wrong: Vec<String> = areas.into_iter().filter(|(_, polls)| !polls).map(|(area, _)| area).collect();
    must_be_empty("areas in which no test of CI calls polling::keep_default()", &wrong)
}

#[test]
fn no_test_reads_the_kernel_s_version() -> anyhow::Result<()> {
    let ways = ["kernel/osrelease", "/proc/version", "uname -r", "uname().release()"];
    let sources = sources("tests/")?.into_iter();
    let wrong: Vec<String> =
        sources.filter(|(_, text)| ways.iter().any(|way| text.contains(way))).map(|(path, _)| path).collect();
    must_be_empty("tests that need a probe in tests/src/kernel_features.rs instead", &wrong)
}
