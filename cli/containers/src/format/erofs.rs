//! Running `mkfs.erofs`, whose defaults differ between releases.

use crate::kernel::process::find_program;
use anyhow::{Context as _, ensure};
use std::process::Command;

/// `mkfs.erofs` with options for an image that keeps its times and mounts on every host. Refuses a release that cannot
/// make one. The help text tells releases apart, because older ones have no `--version`.
pub fn mkfs() -> anyhow::Result<Command> {
    let program = find_program("mkfs.erofs", "erofs-utils")?;
    let output = Command::new(&program).arg("--help").output();
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    let help = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let has_option = |option: &str| help.split_whitespace().any(|word| word.starts_with(option));
    ensure!(
        has_option("--preserve-mtime"),
        "{} would lose modification times; install erofs-utils 1.5 or later, or use the directory format (--format dir)",
        program.display()
    );
    let mut command = Command::new(program);
    command.env_remove("SOURCE_DATE_EPOCH"); // it would change modification times
    // Releases with -b default to this host's page size, and no kernel mounts blocks that are larger than its pages.
    command.arg("-d0").args(has_option("-b").then_some("-b4096"));
    Ok(command)
}
