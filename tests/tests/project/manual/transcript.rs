//! Extracts the commands of a manual page, with their expected output. `docs/contributing.md` describes the notation.

use anyhow::{Context as _, bail, ensure};

/// The commands under one `## ` heading.
pub struct Section {
    pub title: String,
    pub steps: Vec<Step>,
}

/// One command.
pub struct Step {
    /// Where it stands, as `page:line`.
    pub place: String,
    /// The prompt without its `#`.
    pub host: String,
    pub command: String,
    /// Patterns, each of which must match some line of the output.
    pub expected: Vec<String>,
}

impl Step {
    /// The first expected line that `output` lacks.
    pub fn missing_from(&self, output: &str) -> Option<&str> {
        let is_there = |pattern: &str| output.lines().any(|line| matches(&squeeze(pattern), &squeeze(line)));
        self.expected.iter().map(String::as_str).find(|pattern| !is_there(pattern))
    }
}

/// The sections of a page that have commands. Any other kind of code block is an error, as it would go untested.
pub fn parse(page: &str, text: &str) -> anyhow::Result<Vec<Section>> {
    let mut sections = vec![Section { title: page.to_owned(), steps: Vec::new() }];
    let mut in_block = false;
    for (index, line) in text.lines().enumerate() {
        let place = format!("{page}:{}", index + 1);
        let steps = &mut sections.last_mut().context("no section")?.steps;
        if line.trim_start().starts_with("```") {
            ensure!(in_block || line == "```console", "{place}: use an unindented 'console' block, so that it is run");
            in_block = !in_block;
        } else if in_block {
            match (parse_step(&place, line), steps.last_mut()) {
                (Some(step), _) => steps.push(step),
                (None, Some(step)) => step.expected.push(line.to_owned()),
                (None, None) => bail!("{place}: output without a command"),
            }
        } else if let Some(hidden) = line.strip_prefix("<!-- test: ") {
            let step = hidden.strip_suffix(" -->").and_then(|line| parse_step(&place, line));
            steps.push(step.with_context(|| format!("{place}: expected '<!-- test: HOST# COMMAND -->'"))?);
        } else if let Some(title) = line.strip_prefix("## ") {
            sections.push(Section { title: title.to_owned(), steps: Vec::new() });
        }
    }
    sections.retain(|section| !section.steps.is_empty());
    ensure!(!sections.is_empty(), "{page} has no commands");
    Ok(sections)
}

fn parse_step(place: &str, line: &str) -> Option<Step> {
    let (host, command) = line.split_once("# ")?;
    let is_prompt = !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric());
    let (place, host, command) = (place.to_owned(), host.to_owned(), command.to_owned());
    is_prompt.then_some(Step { place, host, command, expected: Vec::new() })
}

fn squeeze(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Whether `line` is `pattern`, in which `...` stands for any text.
fn matches(pattern: &str, line: &str) -> bool {
    let Some((head, tail)) = pattern.split_once("...") else { return pattern == line };
    let Some(rest) = line.strip_prefix(head) else { return false };
    (0..=rest.len()).filter_map(|skip| rest.get(skip..)).any(|rest| matches(tail, rest))
}

#[test]
fn commands_and_their_output_are_read_from_a_page() -> anyhow::Result<()> {
    let text = "## Prose\n## Run\n<!-- test: node2# false -->\n```console\nnode1# echo a # b\nset ...:  ok\n```\n";
    let sections = parse("page.md", text)?;
    let [Section { title, steps }] = &sections[..] else { bail!("expected one section") };
    let commands: Vec<_> = steps.iter().map(|step| (step.host.as_str(), step.command.as_str())).collect();
    assert_eq!((title.as_str(), commands), ("Run", vec![("node2", "false"), ("node1", "echo a # b")]));
    assert_eq!(steps[1].missing_from("header\nset 0: n:/b: ok\n"), None);
    assert_eq!(steps[1].missing_from("set 0: not ok\nset 1: okay\n"), Some("set ...:  ok"));
    assert!(parse("page.md", &format!("{text}```sh\nuntested\n```\n")).is_err());
    Ok(())
}
