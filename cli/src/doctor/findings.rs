//! The findings of `brickctl doctor`, as text and as JSON.

use crate::output::printable;
use serde::Serialize;
use std::fmt::Write as _;

/// What a finding is about, in the order of the report.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(into = "&'static str")]
pub enum Check {
    Config,
    Service,
    Cluster,
    Ports,
    Clocks,
    Certificates,
    Versions,
    Bricks,
    FileSystems,
    StateDisk,
    Kernel,
    Mounts,
}

impl From<Check> for &'static str {
    fn from(check: Check) -> &'static str {
        match check {
            Check::Config => "config",
            Check::Service => "service",
            Check::Cluster => "cluster",
            Check::Ports => "ports",
            Check::Clocks => "clocks",
            Check::Certificates => "certificates",
            Check::Versions => "versions",
            Check::Bricks => "bricks",
            Check::FileSystems => "file-systems",
            Check::StateDisk => "state-disk",
            Check::Kernel => "kernel",
            Check::Mounts => "mounts",
        }
    }
}

/// How serious a finding is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Something does not work, or is about to fail.
    Problem,
    /// It works, but is risky, or could not be checked.
    Warning,
    /// It was checked and is fine.
    Ok,
}

/// One result of a check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct Finding {
    check: Check,
    level: Level,
    /// The node, brick, client or file.
    subject: String,
    message: String,
    /// What to do; none for `Level::Ok`.
    fix: Option<String>,
}

/// Everything found so far.
#[derive(Default)]
pub struct Findings(Vec<Finding>);

/// The JSON output.
#[derive(Serialize)]
pub struct Report {
    /// There is no problem; there may be warnings.
    pub healthy: bool,
    problems: usize,
    warnings: usize,
    findings: Vec<Finding>,
}

/// Adds findings of one check about one subject.
pub struct About<'a> {
    findings: &'a mut Findings,
    check: Check,
    subject: String,
}

impl About<'_> {
    /// Adds a problem.
    pub fn problem(&mut self, message: impl Into<String>, fix: impl Into<String>) {
        self.add(Level::Problem, message.into(), Some(fix.into()));
    }

    /// Adds a warning.
    pub fn warning(&mut self, message: impl Into<String>, fix: impl Into<String>) {
        self.add(Level::Warning, message.into(), Some(fix.into()));
    }

    /// Records what was checked. The report shows it unless the subject also has a problem or a warning of this check.
    pub fn ok(&mut self, message: impl Into<String>) {
        self.add(Level::Ok, message.into(), None);
    }

    /// Whether the subject already has a problem of this check.
    pub fn has_problem(&self) -> bool {
        let is_problem =
            |it: &Finding| (it.check, it.level, &it.subject) == (self.check, Level::Problem, &self.subject);
        self.findings.0.iter().any(is_problem)
    }

    fn add(&mut self, level: Level, message: String, fix: Option<String>) {
        let finding = Finding { check: self.check, level, subject: self.subject.clone(), message, fix };
        if !self.findings.0.contains(&finding) {
            self.findings.0.push(finding);
        }
    }
}

impl Findings {
    /// Starts findings of `check` about `subject`.
    pub fn about(&mut self, check: Check, subject: impl Into<String>) -> About<'_> {
        About { findings: self, check, subject: subject.into() }
    }

    /// Removes the problems of `check` about `subject`, and returns their messages.
    pub fn take_problems(&mut self, check: Check, subject: &str) -> Vec<String> {
        let is_meant = |it: &mut Finding| (it.check, it.level) == (check, Level::Problem) && it.subject == subject;
        self.0.extract_if(.., is_meant).map(|finding| finding.message).collect()
    }

    /// Sorts and counts the findings.
    pub fn into_report(self) -> Report {
        let is_superseded = |ok: &Finding| {
            self.0
                .iter()
                .any(|other| other.level != Level::Ok && (other.check, &other.subject) == (ok.check, &ok.subject))
        };
        let shown = self.0.iter().filter(|finding| finding.level != Level::Ok || !is_superseded(finding));
        let mut findings: Vec<Finding> = shown.cloned().collect();
        findings.sort_by(|a, b| (a.check, a.level, &a.subject).cmp(&(b.check, b.level, &b.subject)));
        let count = |level: Level| findings.iter().filter(|finding| finding.level == level).count();
        let (problems, warnings) = (count(Level::Problem), count(Level::Warning));
        Report { healthy: problems == 0, problems, warnings, findings }
    }
}

impl Report {
    /// Two lines for each problem or warning, and one line for all that passed a check or for each type of file system.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        let is_grouped = |a: &Finding, b: &Finding| {
            a.check == b.check && a.check != Check::FileSystems && (a.level, b.level) == (Level::Ok, Level::Ok)
        };
        for group in self.findings.chunk_by(is_grouped) {
            let Finding { check, level, subject, message, fix } = &group[0];
            let level = match level {
                Level::Problem => "PROBLEM",
                Level::Warning => "warning",
                Level::Ok => "ok",
            };
            let mut subjects: Vec<&str> = group.iter().map(|finding| finding.subject.as_str()).collect();
            subjects.dedup();
            let line = match group.len() {
                1 => format!("{subject}: {message}"),
                2..=6 => subjects.join(", "),
                count => format!("{count} checked"),
            };
            let _ = writeln!(text, "{level:<8} {:<13} {}", <&str>::from(*check), printable(&line));
            if let Some(fix) = fix {
                let _ = writeln!(text, "{:<22} Fix: {}", "", printable(fix));
            }
        }
        let plural = |count: usize| if count == 1 { "" } else { "s" };
        let (problems, warnings) = (self.problems, self.warnings);
        let _ = writeln!(text, "{problems} problem{}, {warnings} warning{}.", plural(problems), plural(warnings));
        text
    }
}
