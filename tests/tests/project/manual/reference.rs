//! Checks the reference pages against the built programs. `make reference` regenerates the command reference.

use super::read_page;
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::needs::Need;
use brickfs_tests::run::{program, run};
use std::fmt::Write as _;
use std::process::Command;

const MARKER: &str =
    "<!-- The rest of this page is generated from the programs' help by `make reference`. Do not edit it. -->\n";
const TABLES: [&str; 3] = ["Commands", "Arguments", "Options"];
/// clap indents a term by 2 or 6 spaces, and the further lines of its description by more.
const TERM_INDENT_MAX: usize = 6;
/// Up to this length, a repeated description is quicker to read than a link is to follow.
const REPEATED_LENGTH_MAX: usize = 70;

/// The parts of a `--help` text.
#[derive(Default)]
struct Help {
    about: String,
    usage: String,
    rows: Vec<Row>,
    footer: String,
}

/// One subcommand, argument or option.
#[derive(Clone)]
struct Row {
    table: &'static str,
    term: String,
    description: String,
}

fn help_of(words: &[&str]) -> anyhow::Result<Help> {
    let text = run(Command::new(program(words[0])?).args(&words[1..]).arg("--help").env_clear())?.ok()?;
    let (about, rest) = text.split_once("Usage: ").with_context(|| format!("{words:?} prints no usage"))?;
    let (usage, rest) = rest.split_once("\n\n").unwrap_or((rest, ""));
    let mut help = Help { about: about.trim().to_owned(), usage: usage.replace("\n       ", "\n"), ..Help::default() };
    let mut table = None;
    for line in rest.lines() {
        let content = line.trim_start();
        let indent = line.len() - content.len();
        if indent == 0 && !line.is_empty() {
            table = TABLES.into_iter().find(|title| line.strip_suffix(':') == Some(*title));
        }
        match (table, help.rows.last_mut()) {
            (None, _) => help.footer += &format!("{line}\n"),
            _ if indent == 0 || content.is_empty() => {}
            (_, Some(row)) if indent > TERM_INDENT_MAX => row.description += &format!(" {content}"),
            (Some(table), _) => {
                let (term, description) = content.split_once("  ").unwrap_or((content, ""));
                help.rows.push(Row { table, term: term.to_owned(), description: description.to_owned() });
            }
        }
    }
    Ok(help)
}

/// Keeps Markdown from taking help text for markup.
fn escape(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    text.replace('|', "\\|").replace('<', "&lt;").replace('*', "\\*").replace("](", "]\\(")
}

/// Whether a row says no more than the usage line, like "The volume" for the name in `volume start`.
fn is_obvious(row: &Row) -> bool {
    row.table == "Arguments" && row.description.split_whitespace().count() <= 2
}

/// A list item for an argument or option. A long one that the page already has becomes a link to that command.
fn list_item(page: &str, row: &Row) -> String {
    let description = escape(&row.description);
    let description = match description.split_once(" Possible values:") {
        Some((summary, values)) => {
            let (values, default) = values.split_at(values.find(" [default:").unwrap_or(values.len()));
            format!("{summary}{default}{}", values.replace(" - ", "\n  - "))
        }
        None => description,
    };
    let item = format!("- `{}`: {description}\n", row.term);
    let earlier = page.split_once(&item).and_then(|(before, _)| before.lines().rfind(|line| line.starts_with('#')));
    match earlier.map(|heading| heading.trim_start_matches(['#', ' '])) {
        Some(command) if description.len() > REPEATED_LENGTH_MAX => {
            format!("- `{}`: See [{command}](#{})\n", row.term, command.replace(' ', "-"))
        }
        _ => item,
    }
}

/// Appends the sections of a command and all its subcommands, without the options in `inherited`.
fn render(page: &mut String, words: &[&str], inherited: &[Row]) -> anyhow::Result<()> {
    let mut help = help_of(words)?;
    let is_inherited = |row: &Row| row.table == "Options" && inherited.iter().any(|other| other.term == row.term);
    help.rows.retain(|row| !["help", "-h, --help"].contains(&row.term.as_str()) && !is_inherited(row));
    let (commands, parameters): (Vec<&Row>, Vec<&Row>) = help.rows.iter().partition(|row| row.table == "Commands");
    let name = words.join(" ");
    write!(page, "\n{} {name}\n\n{}\n", "#".repeat(words.len() + 1), escape(&help.about))?;
    if commands.is_empty() {
        for usage in help.usage.replace(" [OPTIONS]", "").lines().filter(|usage| *usage != name) {
            write!(page, "\n`{usage}`\n")?;
        }
    } else {
        let link = |row: &&Row| format!("[`{0}`](#{1}-{0})", row.term, words.join("-"));
        write!(page, "\nCommands: {}\n", commands.iter().map(link).collect::<Vec<_>>().join(", "))?;
    }
    let list: String = parameters.iter().filter(|row| !is_obvious(row)).map(|row| list_item(page, row)).collect();
    if !list.is_empty() {
        write!(page, "\n{list}")?;
    }
    if !help.footer.trim().is_empty() {
        write!(page, "\n```text\n{}\n```\n", help.footer.trim())?;
    }
    let inherited = [inherited, &help.rows].concat();
    for row in commands {
        render(page, &[words, &[row.term.as_str()]].concat(), &inherited)?;
    }
    Ok(())
}

#[test]
fn the_command_reference_matches_the_programs() -> anyhow::Result<()> {
    let current = read_page("reference.md")?;
    let mut wanted = current.split_once(MARKER).context("docs/reference.md has lost its marker")?.0.to_owned() + MARKER;
    for name in ["brickctl", "brickd", "brickfs"] {
        render(&mut wanted, &[name], &[])?;
    }
    if let Some(path) = std::env::var_os("BRICKFS_WRITE_REFERENCE") {
        return Ok(std::fs::write(path, wanted)?);
    }
    let missing: Vec<&str> = wanted.lines().filter(|line| !current.lines().any(|other| other == *line)).collect();
    ensure!(current == wanted, "docs/reference.md is out of date: run 'make reference'\n{}", missing.join("\n"));
    Ok(())
}

/// Checks that each name is in the first column of a table under a heading of the configuration page.
fn check_documented<'a>(heading: &str, names: impl IntoIterator<Item = &'a str>) -> anyhow::Result<()> {
    let page = read_page("configuration.md")?;
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).context("no such heading")?;
    let cells = section.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    let documented: Vec<&str> = cells.flat_map(|cell| cell.split(['`', '='])).collect();
    let names: Vec<&str> = names.into_iter().collect();
    ensure!(!names.is_empty(), "found no names for '{heading}'");
    let missing: Vec<&str> = names.into_iter().filter(|name| !documented.contains(name)).collect();
    ensure!(missing.is_empty(), "docs/configuration.md lacks {missing:?} under '{heading}'");
    Ok(())
}

#[test]
fn every_configuration_key_is_documented() {
    case(&[], |case| {
        let dir = case.in_memory()?;
        let file = dir.join("unknown-key.toml");
        std::fs::write(&file, "no_such_key = 1\n")?;
        for (name, arguments, heading) in [("brickd", vec![], "brickd.toml"), ("brickfs", vec![&dir], "client.toml")] {
            let error = run(Command::new(program(name)?).args(arguments).arg("--config").arg(&file))?.refused(1)?;
            // The error lists the valid keys, each in backquotes.
            let keys = error.split_once("expected").with_context(|| format!("no list of keys in: {error}"))?.1;
            check_documented(heading, keys.split('`').skip(1).step_by(2))?;
        }
        Ok(())
    });
}

#[test]
fn every_volume_option_is_documented() {
    case(&[Need::Root], |case| {
        let dir = case.in_memory()?;
        let cluster = Cluster::over(&dir, &[dir.join("brick")])?;
        let mut brickctl = Command::new(program("brickctl")?);
        let table = run(brickctl.arg("--socket").arg(cluster.socket()).args(["volume", "get", VOLUME]))?.ok()?;
        check_documented("Volume options", table.lines().skip(1).filter_map(|line| line.split(' ').next()))
    });
}

#[test]
fn every_mount_option_is_documented() -> anyhow::Result<()> {
    let footer = help_of(&["brickfs"])?.footer;
    let list = footer.split_once("Mount options:\n").context("brickfs --help lists no mount options")?.1;
    let rows = list.lines().take_while(|line| !line.is_empty()).filter_map(|line| line.trim_start().split_once("  "));
    let names = rows.flat_map(|(term, _)| term.split(", ")).filter_map(|option| option.split('=').next());
    check_documented("Mount options", names)
}
