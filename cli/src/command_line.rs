//! Parses the command line: GlusterFS's syntax is translated first, and clap's tips are filtered afterwards.

use crate::args::{Args, Format};
use crate::gluster;
use crate::output::print_error;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory as _, Parser as _};
use std::ffi::OsString;
use std::process::ExitCode;

/// A tip never contains one of these words: a user who mistyped something else must not be led to stop, remove or overwrite.
const DESTRUCTIVE: &str = "commit cut delete detach evict fenced force full kill loss new pause remove replace reset restore \
    rm stop yes";

/// A command line, split without being validated.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Typed {
    /// The subcommands and positional arguments.
    pub words: Vec<String>,
    /// The options, each followed by its value.
    pub options: Vec<String>,
}

impl Typed {
    /// Splits the arguments after the program's name. `root` knows which options take a value.
    pub fn split(root: &Command, arguments: &[String]) -> Typed {
        let (mut typed, mut commands, mut rest) = (Typed::default(), vec![root], arguments.iter().cloned());
        while let Some(argument) = rest.next() {
            if argument == "--" {
                typed.words.extend(rest.by_ref());
            } else if argument.len() > 1 && argument.starts_with('-') {
                let has_value = commands.iter().any(|command| is_followed_by_value(command, &argument));
                typed.options.push(argument);
                typed.options.extend(if has_value { rest.next() } else { None });
            } else {
                let subcommand = commands.last().and_then(|command| command.find_subcommand(&argument));
                commands.extend(subcommand);
                typed.words.push(argument);
            }
        }
        typed
    }

    /// The output format that was asked for, even if the rest is not valid.
    fn format(&self) -> Format {
        let joined = format!(" {} ", self.options.join(" ")).replace('=', " ");
        let forms = [" -o json ", " -ojson ", " -yo json ", " -yojson ", " --output json "];
        if forms.iter().any(|form| joined.contains(form)) { Format::Json } else { Format::Text }
    }

    /// Joins the parts again. The options follow the group and its command, because some exist only there.
    fn join(self) -> impl Iterator<Item = String> {
        let mut command = self.words;
        // The subcommands of 'volume quota' follow the volume's name.
        let length = if command.get(1).is_some_and(|word| word == "quota") { 4 } else { 2 };
        let operands = command.split_off(command.len().min(length));
        let separator = (!operands.is_empty()).then(|| "--".to_owned());
        command.into_iter().chain(self.options).chain(separator).chain(operands)
    }
}

fn is_followed_by_value(command: &Command, option: &str) -> bool {
    let mut with_values = command.get_arguments().filter(|argument| argument.get_action().takes_values());
    match option.strip_prefix("--") {
        Some(long) => with_values.any(|argument| argument.get_long() == Some(long)),
        None => with_values.filter_map(clap::Arg::get_short).any(|short| option.find(short) == Some(option.len() - 1)),
    }
}

/// Parses the arguments of this process. On an error, or for `--help`, it has printed everything and returns the exit code.
pub fn parse() -> Result<Args, ExitCode> {
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    let texts: Vec<String> = arguments.iter().skip(1).map(|text| text.to_string_lossy().into_owned()).collect();
    let typed = Typed::split(&Args::command(), &texts);
    let format = typed.format();
    let translated =
        gluster::translate(&typed).map_err(|advice| print_error(format, &crate::manual::locate_pages(&advice), 2))?;
    // A path that is not UTF-8 would not survive the translation.
    if translated != typed && arguments.iter().all(|argument| argument.to_str().is_some()) {
        arguments.truncate(1);
        arguments.extend(translated.join().map(OsString::from));
    }
    Args::try_parse_from(arguments).map_err(|mut error| {
        remove_destructive_tips(&mut error);
        if format == Format::Json && error.use_stderr() {
            return print_error(format, &summarise(&error), 2);
        }
        error.print().ok();
        ExitCode::from(if error.use_stderr() { 2 } else { 0 })
    })
}

fn is_destructive(tip: &str) -> bool {
    tip.split(|c: char| !c.is_ascii_alphabetic()).any(|word| DESTRUCTIVE.split_whitespace().any(|bad| bad == word))
}

fn remove_destructive_tips(error: &mut clap::Error) {
    use ContextKind::{Suggested, SuggestedArg, SuggestedCommand, SuggestedSubcommand, SuggestedValue};
    for kind in [SuggestedSubcommand, SuggestedCommand, SuggestedArg, SuggestedValue, Suggested] {
        let kept = match error.remove(kind) {
            Some(ContextValue::Strings(mut tips)) => {
                tips.retain(|tip| !is_destructive(tip));
                (!tips.is_empty()).then_some(ContextValue::Strings(tips))
            }
            Some(tip) => Some(tip).filter(|tip| !tip.to_string().is_empty() && !is_destructive(&tip.to_string())),
            None => continue,
        };
        match kept {
            Some(tip) => drop(error.insert(kind, tip)),
            // clap has also written the suggested option into the usage line.
            None if kind == SuggestedArg => drop(error.remove(ContextKind::Usage)),
            None => {}
        }
    }
}

/// clap's message on one line, without the usage.
fn summarise(error: &clap::Error) -> String {
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        return "a subcommand is required; --help lists them".to_owned();
    }
    let text = error.render().to_string();
    let is_message = |part: &&str| !part.starts_with("Usage:") && !part.starts_with("For more information");
    let parts = text.trim_start_matches("error: ").split("\n\n").take_while(is_message);
    parts.map(|part| part.split_whitespace().collect::<Vec<_>>().join(" ")).collect::<Vec<_>>().join("; ")
}
