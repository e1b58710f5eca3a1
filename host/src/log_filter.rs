//! Checks the log filter that a user gives to `brickd` or `brickfs`.
//!
//! `tracing_subscriber::EnvFilter` reads every unknown word as the name of a module and then logs nothing else, not even errors.

/// Crates that may be named without a level, in addition to any path that contains `_` or `::`.
const CRATES: [&str; 10] =
    ["brickd", "brickfs", "fuser", "h2", "hyper", "openraft", "rustls", "sled", "tonic", "tower"];

/// The module paths that filters written for releases up to 0.4.0 name, and the targets under which that code logs.
const ALIASES: [(&str, &str); 7] = [
    ("brickfs_server::brick::images", "brickfs_volume::images"),
    ("brickfs_server::brick::jobs", "brickfs_jobs"),
    ("brickfs_server::brick::lifecycle", "brickfs_lifecycle"),
    ("brickfs_server::brick::records", "brickfs_records"),
    ("brickfs_server::brick::set", "brickfs_set"),
    ("brickfs_server::brick::store", "brickfs_store"),
    ("brickfs_server::brick::volume", "brickfs_volume"),
];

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

/// Repeats directives for the aliases of the modules that they cover. Of two directives for one target, `EnvFilter`
/// keeps the later, so those that come from a longer path are last.
fn for_aliases(directives: &[String]) -> Vec<String> {
    let mut split: Vec<_> = directives.iter().map(|it| it.split_at(it.find(['=', '[']).unwrap_or(it.len()))).collect();
    split.sort_by_key(|(target, _)| target.len());
    let mut added = Vec::new();
    for (target, rest) in split {
        for (module, alias) in ALIASES {
            if let Some(below) = target.strip_prefix(module) {
                added.push(format!("{alias}{below}{rest}"));
            } else if module.starts_with(target) && !alias.starts_with(target) {
                added.push(format!("{alias}{rest}"));
            }
        }
    }
    added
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
    Ok([for_aliases(&directives), directives].concat().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;
    use tracing_subscriber::EnvFilter;
    use tracing_subscriber::layer::SubscriberExt as _;

    #[test]
    fn filters_for_the_server_cover_its_crates() {
        for (typed, expected) in [
            ("info", [false, false]),
            ("brickfs_server=debug", [true, true]),
            ("brickfs_server::brick", [true, true]),
            ("brickfs_server::manager=debug", [false, false]),
            ("brickfs_server::brick::volume::stripes=debug", [false, true]),
            ("brickfs_server::brick::store=off,brickfs_server=debug", [false, true]),
            ("brickfs_volume=off,brickfs_server=debug", [true, false]),
        ] {
            let log = tracing_subscriber::registry().with(EnvFilter::try_new(normalize(typed).unwrap()).unwrap());
            let _guard = tracing::subscriber::set_default(log);
            let store = tracing::enabled!(target: "brickfs_store::log", Level::DEBUG);
            let stripes = tracing::enabled!(target: "brickfs_volume::stripes", Level::DEBUG);
            assert_eq!([store, stripes], expected, "{typed}");
        }
    }

    #[test]
    fn no_filter_silences_errors_by_accident() {
        for (typed, meant) in [
            ("WARNING", "warn"),
            ("Critical", "error"),
            ("NONE", "off"),
            ("info, openraft=off", "info,openraft=off"),
            ("brickfs_client=DEBUG", "warn,brickfs_client=debug"),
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
