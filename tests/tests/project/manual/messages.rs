//! Checks that the programs still have each message that the troubleshooting page quotes.

use super::read_page;
use crate::layers::sources;
use crate::style::must_be_empty;
use anyhow::ensure;

/// Messages of programs that are not ours, here mount(8).
const FOREIGN: [&str; 1] = ["unknown filesystem type 'brickfs'"];
/// With fewer, the page's tables have probably changed their form.
const MESSAGES_MIN: usize = 30;

/// The code spans in the first column of each table that is headed "Message".
fn messages_of(page: &str) -> Vec<&str> {
    let tables = page.split("\n| Message |").skip(1);
    let rows = tables.flat_map(|table| table.lines().skip(2).take_while(|line| line.starts_with('|')));
    let cells = rows.filter_map(|row| row.split('|').nth(1));
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
}

/// The string literals of Rust code, with continued lines joined. Escapes lose their backslash.
fn literals_of(code: &str) -> Vec<String> {
    let code = code.replace("'\"'", "");
    let (mut chars, mut literals) = (code.chars().peekable(), Vec::new());
    while let Some(first) = chars.next() {
        if first == '/' && chars.peek() == Some(&'/') {
            while chars.next_if(|c| *c != '\n').is_some() {}
        } else if first == '"' {
            let mut literal = String::new();
            while let Some(c) = chars.next().filter(|c| *c != '"') {
                if c != '\\' {
                    literal.push(c);
                } else if chars.peek() == Some(&'\n') {
                    while chars.next_if(char::is_ascii_whitespace).is_some() {}
                } else {
                    literal.extend(chars.next());
                }
            }
            literals.push(literal);
        }
    }
    literals
}

/// Whether `literal` contains `message`, in which `...` stands for any text.
fn contains(literal: &str, message: &str) -> bool {
    message.split("...").try_fold(literal, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

fn missing(messages: &[&str], literals: &[String]) -> Vec<String> {
    let is_known = |message: &str| FOREIGN.contains(&message) || literals.iter().any(|it| contains(it, message));
    messages.iter().copied().filter(|message| !is_known(message)).map(str::to_owned).collect()
}

#[test]
fn each_message_of_the_troubleshooting_page_is_in_the_source() -> anyhow::Result<()> {
    let page = read_page("troubleshooting.md")?;
    let messages = messages_of(&page);
    ensure!(messages.len() >= MESSAGES_MIN, "found only these messages: {messages:?}");
    let literals: Vec<String> = sources("")?.iter().flat_map(|(_, code)| literals_of(code)).collect();
    must_be_empty("messages in docs/troubleshooting.md that no program has", &missing(&messages, &literals))
}

#[test]
fn a_message_is_missing_unless_one_literal_has_it() {
    let page = "
| Message | Fix |
|---|---|
| `brick ... is full`, `in a comment` | Run `df`. |
| `is full ... brick`, `first ... second` | |

| Symptom | Fix |
|---|---|
| `not a message` | |
";
    let code = r#"let quote = '"'; bail!("brick \"{name}\" is \
        full", "first ", " second"); // "in a comment""#;
    let expected = ["in a comment", "is full ... brick", "first ... second"];
    assert_eq!(missing(&messages_of(page), &literals_of(code)), expected);
}
