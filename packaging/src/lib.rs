//! Man pages and shell completions for the Debian packages, which this crate's manifest defines.
//!
//! Each program generates its own from its clap definition, so `make deb` can package prebuilt programs.

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

/// Not in the programs' help: only packagers need it.
const FLAG: &str = "--write-manual";
/// Each shell's directory below `share`, and the text before and after the program's name in the file name.
const COMPLETIONS: [(Shell, &str, &str, &str); 3] = [
    (Shell::Bash, "bash-completion/completions", "", ""),
    (Shell::Zsh, "zsh/vendor-completions", "_", ""),
    (Shell::Fish, "fish/vendor_completions.d", "", ".fish"),
];

/// If the command line is `PROGRAM --write-manual DIR`, writes the man pages and shell completions into DIR, laid out like
/// `/usr/share`, and ends the process. Otherwise does nothing.
pub fn write_manual_if_asked<Arguments: CommandFactory>(section: u8) {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let [flag, share] = &arguments[..] else { return };
    if flag != FLAG {
        return;
    }
    let command = Arguments::command();
    if let Err(error) = write_manual(&command, section, Path::new(share)) {
        eprintln!("{}: cannot write the manual into {}: {error}", command.get_name(), share.display());
        std::process::exit(1);
    }
    std::process::exit(0);
}

fn write_manual(command: &Command, section: u8, share: &Path) -> io::Result<()> {
    let name = command.get_name();
    for (shell, dir, prefix, suffix) in COMPLETIONS {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut command.clone(), name, &mut script);
        fs::create_dir_all(share.join(dir))?;
        fs::write(share.join(dir).join(format!("{prefix}{name}{suffix}")), script)?;
    }
    let dir = share.join(format!("man/man{section}"));
    fs::create_dir_all(&dir)?;
    let mut command = command.clone().disable_help_subcommand(true);
    // Gives subcommands their full names and the global options.
    command.build();
    let source = format!("BrickFS {}", command.get_version().unwrap_or_default());
    write_pages(&command, section, &source, &dir)
}

/// Writes one page for a command and for each of its visible subcommands.
fn write_pages(command: &Command, section: u8, source: &str, dir: &Path) -> io::Result<()> {
    // The help of a program starts with its name, which the NAME section has already.
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let about = about.strip_prefix(&format!("{}: ", command.get_name())).unwrap_or(&about).to_owned();
    let plain = command.clone().about(about).after_help(None::<&str>);
    let man = Man::new(plain).section(section.to_string()).source(source).manual("BrickFS Manual");
    let mut page = Vec::new();
    man.render(&mut page)?;
    if let Some(notes) = command.get_after_help() {
        // The notes hold tables and examples, whose lines must not be refilled.
        writeln!(page, ".SH NOTES\n.nf")?;
        for line in notes.to_string().lines() {
            writeln!(page, "\\&{}", line.replace('\\', "\\e").replace('-', "\\-"))?;
        }
        writeln!(page, ".fi")?;
    }
    fs::write(dir.join(man.get_filename()), page)?;
    let mut visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    visible.try_for_each(|subcommand| write_pages(subcommand, section, source, dir))
}
