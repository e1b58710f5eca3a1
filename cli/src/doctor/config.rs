//! Checks the configuration files of this machine.

use super::findings::{Check, Findings};
use brickfs_client::config_file::{self, CLIENT_KEYS, SERVER_KEYS, Setting};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Checks `client.toml`.
pub fn check_client(findings: &mut Findings, path: &Path) {
    read(findings, path, CLIENT_KEYS);
}

/// Checks `brickd.toml` and returns its settings. `brickd` judges the values, so that its rules exist only once.
pub fn check_server(findings: &mut Findings, path: &Path) -> Vec<Setting> {
    let Some(settings) = read(findings, path, SERVER_KEYS) else { return Vec::new() };
    let beside = std::env::current_exe().map(|own| own.with_file_name("brickd")).ok().filter(|path| path.exists());
    let mut brickd = Command::new(beside.unwrap_or_else(|| PathBuf::from("brickd")));
    // A release without this flag exits with 2.
    if let Ok(output) = brickd.args(["--check-config", "--config"]).arg(path).output()
        && output.status.code() == Some(1)
    {
        report(findings, path, String::from_utf8_lossy(&output.stderr).trim().trim_start_matches("brickd: "));
    }
    settings
}

fn read(findings: &mut Findings, path: &Path, keys: &[&'static str]) -> Option<Vec<Setting>> {
    findings.about(Check::Config, path.display().to_string()).ok("no error found");
    config_file::read(path, keys).map_err(|error| report(findings, path, &format!("{error:#}"))).ok()
}

fn report(findings: &mut Findings, path: &Path, error: &str) {
    let name = path.display().to_string();
    let message = error.strip_prefix(&format!("{name}, ")).unwrap_or(error);
    findings.about(Check::Config, name).problem(message, "correct the file; docs/configuration.md lists the keys");
}
