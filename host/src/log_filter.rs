//! Checks the log filter that a user gives to `brickd` or `brickfs`.
//!
//! `tracing_subscriber::EnvFilter` reads every unknown word as the name of a module and then logs nothing else, not even errors.

/// Crates that may be named without a level, in addition to any path that contains `_` or `::`.
const CRATES: [&str; 10] =
    ["brickd", "brickfs", "fuser", "h2", "hyper", "openraft", "rustls", "sled", "tonic", "tower"];

/// A word in a log filter that should be a level and is not.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{}' is not a log level: use error, warn, info, debug, trace or off", .0.escape_debug())]
pub struct BadLogLevel(String);

/// Translates a level, including GlusterFS's names, to its name in `tracing`.
fn level(word: &str) -> Result<&'static str, BadLogLevel> {
    Ok(match word.trim().to_ascii_lowercase().as_str() {
        "off" | "none" | "0" => "off",
        "error" | "critical" | "1" => "error",
        "warn" | "warning" | "2" => "warn",
        "info" | "3" => "info",
        "debug" | "4" => "debug",
        "trace" | "5" => "trace",
        _ => return Err(BadLogLevel(word.to_owned())),
    })
}

/// Returns the filter in the syntax of `EnvFilter`. Modules that the filter does not cover log warnings and errors.
pub fn normalize(filter: &str) -> Result<String, BadLogLevel> {
    let (mut directives, mut has_default) = (Vec::new(), false);
    for directive in filter.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
        let is_span = directive.contains(['[', ']', '{', '}']);
        directives.push(match directive.split_once('=') {
            Some((module, word)) if !is_span => format!("{}={}", module.trim(), level(word)?),
            None if !is_span && !directive.contains(['_', ':']) && !CRATES.contains(&directive) => {
                has_default = true;
                level(directive)?.to_owned()
            }
            _ => directive.to_owned(),
        });
    }
    if !has_default {
        directives.insert(0, "warn".to_owned());
    }
    Ok(directives.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_filter_silences_errors_by_accident() {
        for (typed, meant) in [
            ("WARNING", "warn"),
            ("Critical", "error"),
            ("NONE", "off"),
            ("info, openraft=off", "info,openraft=off"),
            ("brickfs_server=DEBUG", "warn,brickfs_server=debug"),
            ("openraft", "warn,openraft"),
            ("", "warn"),
        ] {
            assert_eq!(normalize(typed).as_deref(), Ok(meant));
        }
        for typed in ["verbose", "inof", "info,openraft=loud"] {
            assert!(normalize(typed).unwrap_err().to_string().contains("is not a log level"), "{typed}");
        }
    }
}
