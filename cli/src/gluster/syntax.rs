//! Translates the syntax of the `gluster` command, or names the BrickFS way where there is no equivalent.
//!
//! A keyword is recognised only after the volume's name, where `brickctl`'s own syntax has no valid use for it. So a volume
//! may be named `replica` or `force`, and no valid command line changes its meaning.

use super::disperse::Keywords;
use crate::command_line::Typed;

const ARBITER: &str = "BrickFS has no arbiter bricks: a witness node breaks ties for all volumes; join a node that runs \
    'brickd --witness', and create the volume with 'replica 2' and only its data bricks";
const SPLIT_BRAIN: &str = "BrickFS has no split-brain: a replica set without a quorum blocks instead of diverging; \
    'brickctl volume heal VOLUME' shows the backlog";
const PROFILING: &str = "profiling needs no start or stop, because the counters are always on: 'brickctl volume profile \
    VOLUME' shows them";
const BITROT: &str = "'volume bitrot VOLUME' takes enable, disable, scrub-throttle VALUE, scrub-frequency VALUE, or scrub \
    with ondemand, status, pause or resume; see also 'brickctl volume scrub --help'";
const SOFT_LIMIT: &str =
    "there are no soft limits: leave the percentage out; the alert BrickfsQuotaNearlyFull fires at 80%";
const NEW_DISK: &str = "a brick gets a new disk without 'start' and 'commit', and is then always refilled from the other \
    replicas: read 'Replace a failed disk' in docs/operations.md first";

/// Returns the command line in `brickctl`'s syntax, or one line of advice.
pub fn translate(typed: &Typed) -> Result<Typed, String> {
    let mut options = typed.options.iter().map(|option| translate_option(option)).collect::<Result<Vec<_>, _>>()?;
    let words: Vec<&str> = typed.words.iter().map(String::as_str).collect();
    let words = match words[..] {
        ["peer", "status"] => vec!["cluster", "status"],
        ["pool", "list"] => vec!["peer", "list"],
        ["peer", "detach", node] | ["peer", "detach", node, "force"] => vec!["peer", "remove", node],
        ["peer", "detach"] => vec!["peer", "remove"],
        ["snapshot", "activate" | "deactivate", ..] => {
            return Err("a snapshot needs no activation: mount it as HOST:/VOLUME@NAME".into());
        }
        ["volume", "quota", name, action, ref rest @ ..] => {
            [vec!["volume", "quota", name], translate_quota(action, rest, &mut options)?].concat()
        }
        ["volume", "geo-replication", ..] => return Err("use 'brickctl mirror' instead: see docs/mirror.md".into()),
        ["volume", "clear-locks", ..] => {
            return Err("a lock ends with its mount's lease: 'brickctl volume locks VOLUME' shows the holders".into());
        }
        ["volume", "top", name, "open" | "read" | "write" | "opendir" | "readdir", ref rest @ ..] => {
            match rest {
                [] => {}
                ["list-cnt", count] => options.push(format!("--limit={count}")),
                _ => return Err("'volume top' covers all bricks together: only 'list-cnt N' may follow".into()),
            }
            vec!["volume", "top", name]
        }
        ["volume", "bitrot", ref rest @ ..] => translate_bitrot(rest)?,
        ["volume", command @ ("create" | "add-brick" | "remove-brick"), name, ref rest @ ..] => {
            [vec!["volume", command, name], extract_keywords(command, rest, &mut options)?].concat()
        }
        ["volume", command, name, ref rest @ ..] => {
            let (command, rest) = translate_volume(command, rest)?;
            [&["volume", command, name], rest].concat()
        }
        _ => words.clone(),
    };
    Ok(Typed { words: words.into_iter().map(str::to_owned).collect(), options })
}

fn translate_quota<'a>(
    action: &'a str,
    rest: &[&'a str],
    options: &mut Vec<String>,
) -> Result<Vec<&'a str>, &'static str> {
    let (path, option) = match (action, rest) {
        ("limit-usage", [path, size]) => (*path, format!("--bytes={size}")),
        ("limit-objects", [path, count]) => (*path, format!("--inodes={count}")),
        ("remove-objects", [path]) => (*path, "--inodes=none".to_owned()),
        ("limit-usage" | "limit-objects", [_, _, _]) | ("default-soft-limit" | "alert-time", _) => {
            return Err(SOFT_LIMIT);
        }
        ("limit-usage" | "limit-objects", _) => {
            return Err("give a path and a limit, as in 'limit-usage /projects 10GB'");
        }
        ("soft-timeout" | "hard-timeout", _) => return Err("quotas have no timeouts: the servers always enforce them"),
        ("disable", _) => return Err("quotas are removed one by one: run 'brickctl volume quota VOLUME remove PATH'"),
        ("list-objects", _) => return Ok([&["list"], rest].concat()),
        _ => return Ok([&[action], rest].concat()),
    };
    options.push(option);
    Ok(vec!["set", path])
}

fn translate_bitrot<'a>(words: &[&'a str]) -> Result<Vec<&'a str>, &'static str> {
    Ok(match *words {
        [name, switch @ ("enable" | "disable")] => vec!["volume", "set", name, "checksums", switch],
        [name, "scrub-throttle", value] => vec!["volume", "set", name, "scrub-throttle", value],
        [name, "scrub-frequency", value] => vec!["volume", "set", name, "scrub-interval", value],
        [name, "scrub", "ondemand"] => vec!["volume", "scrub", name, "start"],
        [name, "scrub", action @ ("status" | "pause" | "resume")] => vec!["volume", "scrub", name, action],
        [_, "signing-time" | "signer-threads", ..] => return Err("there is no signer: each write gets its checksums"),
        _ => return Err(BITROT),
    })
}

fn translate_option(option: &str) -> Result<String, &'static str> {
    match option.split('=').next().unwrap_or_default() {
        "--mode" if option == "--mode=script" => Ok("-y".to_owned()),
        "--xml" => Err("there is no XML output: use '-o json'"),
        "--arbiter" => Err(ARBITER),
        _ => Ok(option.to_owned()),
    }
}

/// Moves keywords such as `replica N` and `force` to the options, and returns the other words. A brick always contains a colon.
fn extract_keywords<'a>(command: &str, words: &[&'a str], options: &mut Vec<String>) -> Result<Vec<&'a str>, String> {
    let (mut others, mut words) = (Vec::new(), words.iter().copied().peekable());
    let mut disperse = Keywords::default();
    while let Some(word) = words.next() {
        match word {
            "disperse" | "disperse-data" | "redundancy" if command != "create" => {
                return Err(format!(
                    "'{word}' belongs to 'volume create': leave it out, and name whole groups of bricks"
                ));
            }
            "disperse" | "disperse-data" | "redundancy" => {
                disperse.add(word, words.next_if_map(|count| count.parse().map_err(|_| count)))?;
            }
            "arbiter" | "thin-arbiter" => return Err(ARBITER.to_owned()),
            "stripe" if command != "create" => {
                return Err("a volume keeps the stripe count that it was created with: leave out 'stripe N'".to_owned());
            }
            "replica" | "stripe" => {
                let count = words.next().filter(|count| count.parse::<u64>().is_ok());
                let count = count.ok_or_else(|| format!("'{word}' needs a count, as in '{word} 2'"))?;
                options.push(format!("--{word}={count}"));
            }
            "transport" => {
                words.next().filter(|kind| *kind == "tcp").ok_or("the only transport is tcp")?;
            }
            // For remove-brick it is the action.
            "force" if command != "remove-brick" => {
                if !options.iter().any(|option| option == "--force") {
                    options.push("--force".to_owned());
                }
            }
            _ => others.push(word),
        }
    }
    disperse.append_to(options, others.len())?;
    Ok(others)
}

/// Translates a volume command and the words after the volume's name.
fn translate_volume<'a, 'b>(command: &'a str, rest: &'b [&'a str]) -> Result<(&'a str, &'b [&'a str]), &'static str> {
    Ok(match (command, rest) {
        ("status", ["detail"]) | ("get" | "reset", ["all"]) | ("start" | "stop", ["force"]) => (command, &[]),
        ("status", ["clients" | "client-list"]) => ("clients", &[]),
        ("profile", ["info"] | ["info", "cumulative" | "peek"]) => (command, &[]),
        ("profile", ["start" | "stop"]) => return Err(PROFILING),
        ("profile", ["info", "incremental", ..]) => {
            return Err("'brickctl volume profile VOLUME --watch' shows intervals");
        }
        ("heal", ["info", "summary"] | ["statistics", "heal-count"]) => (command, &[]),
        ("heal", ["split-brain", ..] | ["info", "split-brain"]) => return Err(SPLIT_BRAIN),
        ("heal", ["enable" | "disable"]) => return Err("healing is always on and starts by itself"),
        ("rebalance", ["start", "force"]) => (command, &rest[..1]),
        ("rebalance", ["fix-layout", ..]) => return Err("fix-layout is not needed: new bricks take new files at once"),
        // GlusterFS demands these two words, so they are no request to allow the root file system.
        ("replace-brick", [_, _, "commit", "force"]) => (command, &rest[..2]),
        ("reset-brick", [_, "start"] | [_, _, "commit", ..]) => return Err(NEW_DISK),
        _ => (command, rest),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Args;
    use clap::CommandFactory as _;

    fn split(line: &str) -> Typed {
        Typed::split(&Args::command(), &line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn keywords_become_options() {
        let typed = split("-o json volume create v replica 2 a:/x --block-size 1M stripe 3 b:/x force");
        let meant = split("-o json volume create v --block-size 1M --replica=2 --stripe=3 --force a:/x b:/x");
        assert_eq!(translate(&typed), Ok(meant));
    }

    #[test]
    fn every_form_of_the_disperse_keywords_becomes_options() {
        let create = |words: &str| translate(&split(&format!("volume create v {words} a:/x b:/x c:/x")));
        for (keywords, options) in [
            ("disperse 6 redundancy 2", "--disperse=6 --redundancy=2"),
            ("redundancy 2 disperse-data 4", "--disperse=6 --redundancy=2"),
            ("disperse 6 disperse-data 4", "--disperse=6 --redundancy=2"),
            ("disperse 6 disperse-data 4 redundancy 2", "--disperse=6 --redundancy=2"),
            ("--disperse=6 redundancy 2", "--disperse=6 --redundancy=2"),
            ("disperse-data 2", "--disperse=3 --redundancy=1"),
            ("redundancy 1", "--disperse=3 --redundancy=1"),
            ("disperse", "--disperse=3"),
        ] {
            assert_eq!(create(keywords), create(options), "{keywords}");
        }
        for (keywords, problem) in [
            ("disperse 6 disperse-data 4 redundancy 1", "do not add up"),
            ("disperse-data 4", "do not add up"),
            ("disperse 3 disperse 6", "twice"),
            ("disperse 3 redundancy", "needs a count"),
        ] {
            assert!(create(keywords).unwrap_err().contains(problem), "{keywords}");
        }
    }

    #[test]
    fn native_command_lines_stay_as_they_are() {
        for line in [
            "volume create replica a:/x",
            "volume create force --replica 2 a:/x b:/x",
            "volume get all",
            "volume stop force",
            "volume status detail",
            "volume set v comment force",
            "volume remove-brick v a:/x force",
            "--socket peer volume start probe",
            "peer remove force",
        ] {
            assert_eq!(translate(&split(line)), Ok(split(line)), "{line}");
        }
    }
}
