//! What a volume can be: its name, its type and its options. The one table of options holds key, kind,
//! default and help; whoever needs an option's value asks here, so a default exists once.

mod values;

pub use values::*;

use crate::coding::Geometry;
use crate::spelling::{parse_duration_ms, parse_switch};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Longest volume name.
pub const VOLUME_NAME_MAX_CHARS: usize = 64;
/// Most bricks in a volume.
pub const VOLUME_BRICKS_MAX: usize = 256;
/// Most bricks in a volume below cluster version 6.
pub const VOLUME_BRICKS_MAX_V5: usize = 64;
/// Most bricks in a replica set.
pub const REPLICA_MAX: u16 = 5;
/// The option that says by how few members a set acknowledges a change.
pub const MIN_IN_SYNC: &str = "min-in-sync";
/// The option that says how long a lease is.
pub const LEASE: &str = "lease";
/// The option that says what is compared with the other copies before a program reads it.
pub const READ_CHECK: &str = "read-check";
/// The option for whether one of two nodes is read while the only voter is lost.
pub const READ_WITHOUT_LEASE: &str = "read-without-lease";
/// The option that says when a replica set is too full for new files.
pub const MIN_FREE_DISK: &str = "min-free-disk";
/// The option that says how much of its time a rebalance leaves to applications.
pub const REBALANCE_THROTTLE: &str = "rebalance-throttle";
/// The option that says whether a lock can be reclaimed without a proof.
pub const LOCK_RECLAIM: &str = "lock-reclaim";
/// The option that says whether mounts cache under leases.
pub const CACHE_LEASES: &str = "cache-leases";
/// The option that says whether bricks keep and verify checksums. New volumes are created with it set to `on`.
pub const CHECKSUMS: &str = "checksums";
/// The option that takes an erasure code, or `off`. `VolumeState::coding` stores it.
pub const CODING: &str = "coding";
/// The option that takes `Coding::idle_ms`.
pub const CODING_IDLE: &str = "coding-idle";
/// The option that says how often a scrub starts by itself.
pub const SCRUB_INTERVAL: &str = "scrub-interval";
/// The option that says how much of its time a scrub leaves to applications.
pub const SCRUB_THROTTLE: &str = "scrub-throttle";
/// The option that says how much of a brick's time its background jobs may take together.
pub const JOB_BUDGET: &str = "job-budget";
/// The option that says how much memory the change index of a brick may take.
pub const CHANGE_INDEX_MIB: &str = "change-index-mib";
/// The option that says whether mounts read leased files from backups too.
pub const REPLICA_READS: &str = "replica-reads";
/// The option that says whether mounts have a `.snapshots` directory.
pub const SNAPSHOT_DIRECTORY: &str = "snapshot-directory";
/// The option that says how long a replica may be down before a spare replaces it.
pub const SPARE_AFTER: &str = "spare-after";
/// The options that need cluster version 7.
pub const OPTIONS_0_3: [&str; 5] = [CACHE_LEASES, CHECKSUMS, LOCK_RECLAIM, SCRUB_INTERVAL, SCRUB_THROTTLE];
/// The options that only volumes with replicas have.
pub const SET_OPTIONS: [&str; 4] = [LEASE, MIN_IN_SYNC, READ_CHECK, READ_WITHOUT_LEASE];
/// Lengths that a lease may have, in milliseconds. Below, a primary that asks for its grants each 0.5 s would lose them
/// to a late answer; above, the death of a member would be a long pause.
pub const LEASE_RANGE_MS: RangeInclusive<u64> = 1_000..=10_000;
/// Longest `comment`.
pub const COMMENT_MAX_BYTES: usize = 256;
/// Largest `reserve`.
pub const RESERVE_MAX_PERCENT: u8 = 50;
const THROTTLES: OptionKind = OptionKind::Choice(&["lazy", "normal", "aggressive"]);
/// The units of a stored interval, longest first, in milliseconds.
const INTERVAL_UNITS: [(char, u64); 4] = [('d', 86_400_000), ('h', 3_600_000), ('m', 60_000), ('s', 1_000)];
const INTERVAL_RANGE_MS: RangeInclusive<u64> = 1_000..=3_650 * 86_400_000;

/// What the values of an option look like.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OptionKind {
    /// Free text of at most this many bytes, without control characters.
    Text(usize),
    /// `on` or `off`.
    Switch,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A whole percentage from 0 to this, written with or without `%`.
    Percent(u8),
    /// A whole percentage from 1 to 100.
    Share,
    /// `auto`, or a whole number from 1 to this.
    CountOrAuto(u16),
    /// Whole milliseconds from and to these, written with or without `ms`.
    Milliseconds(u64, u64),
    /// `off`, or a whole number followed by `s`, `m`, `h` or `d`.
    IntervalOrOff,
    /// The same without `off`.
    Interval,
    /// `off`, or an erasure code such as `4+2`.
    CodeOrOff,
}

/// One volume option.
#[derive(Debug)]
pub struct OptionSpec {
    /// Its name.
    pub key: &'static str,
    /// The values it takes.
    pub kind: OptionKind,
    /// The value where none was set.
    pub default: &'static str,
    /// One line for people.
    pub help: &'static str,
}

/// Every option, in alphabetical order.
pub const OPTIONS: &[OptionSpec] = &[
    OptionSpec {
        key: "atime",
        kind: OptionKind::Choice(&["relatime", "noatime", "strict"]),
        default: "relatime",
        help: "when a read updates a file's access time",
    },
    OptionSpec {
        key: CACHE_LEASES,
        kind: OptionKind::Switch,
        default: "on",
        help: "let mounts cache files and directories until a server recalls them",
    },
    OptionSpec {
        key: CHANGE_INDEX_MIB,
        kind: OptionKind::CountOrAuto(4_096),
        default: "auto",
        help: "memory in MiB in which each brick remembers changes for an absent replica; auto is 96",
    },
    OptionSpec {
        key: CHECKSUMS,
        kind: OptionKind::Switch,
        default: "off",
        help: "keep checksums of file data, verify reads and repair damage from a replica; on for new volumes",
    },
    OptionSpec {
        key: CODING,
        kind: OptionKind::CodeOrOff,
        default: "off",
        help: "erasure-code the idle data of large files; off turns coded data back into replicas",
    },
    OptionSpec {
        key: CODING_IDLE,
        kind: OptionKind::Interval,
        default: "1m",
        help: "how long data must be unchanged before it is erasure-coded",
    },
    OptionSpec {
        key: "comment",
        kind: OptionKind::Text(COMMENT_MAX_BYTES),
        default: "",
        help: "free text shown by 'volume info'",
    },
    OptionSpec {
        key: JOB_BUDGET,
        kind: OptionKind::Share,
        default: "100%",
        help: "how much of each brick's time heals, scrubs and other background jobs may take together",
    },
    OptionSpec {
        key: LEASE,
        kind: OptionKind::Milliseconds(*LEASE_RANGE_MS.start(), *LEASE_RANGE_MS.end()),
        default: "2000ms",
        help: "primary lease duration; if a replica's node fails, I/O to its replica set pauses for about this long",
    },
    OptionSpec {
        key: LOCK_RECLAIM,
        kind: OptionKind::Choice(&["compatible", "verified"]),
        default: "compatible",
        help: "verified: only locks that come with a server's proof survive a failover, which excludes mounts before 0.3.0",
    },
    OptionSpec {
        key: MIN_FREE_DISK,
        kind: OptionKind::Percent(100),
        default: "10%",
        help: "a replica set with less free space takes no new files while another set has more",
    },
    OptionSpec {
        key: MIN_IN_SYNC,
        kind: OptionKind::CountOrAuto(REPLICA_MAX),
        default: "auto",
        help: "minimum number of in-sync replicas needed to accept a change; auto is 1 for replica 2, the \
             replica count minus the redundancy with coding, and otherwise a majority",
    },
    OptionSpec {
        key: READ_CHECK,
        kind: OptionKind::Choice(&["off", "open", "full"]),
        default: "off",
        help: "compare a file's replicas on open (open) or on every read (full), and never return data from a \
             diverged replica",
    },
    OptionSpec {
        key: "read-only",
        kind: OptionKind::Switch,
        default: "off",
        help: "reject every change to the volume's contents (EROFS)",
    },
    OptionSpec {
        key: READ_WITHOUT_LEASE,
        kind: OptionKind::Switch,
        default: "on",
        help: "in a two-node cluster without a witness, serve possibly stale reads while the only voter is unreachable",
    },
    OptionSpec {
        key: REBALANCE_THROTTLE,
        kind: THROTTLES,
        default: "normal",
        help: "how much of the time rebalance and remove-brick move files: a tenth, a third, or all of it",
    },
    OptionSpec {
        key: REPLICA_READS,
        kind: OptionKind::Switch,
        default: "on",
        help: "let mounts read from any in-sync replica; needs checksums and cache leases",
    },
    OptionSpec {
        key: "reserve",
        kind: OptionKind::Percent(RESERVE_MAX_PERCENT),
        default: "1%",
        help: "percentage of each brick's file system that new data must leave free",
    },
    OptionSpec {
        key: SCRUB_INTERVAL,
        kind: OptionKind::IntervalOrOff,
        default: "30d",
        help: "time from the end of one scrub to the automatic start of the next",
    },
    OptionSpec {
        key: SCRUB_THROTTLE,
        kind: THROTTLES,
        default: "normal",
        help: "how much of the time a scrub reads: a tenth, a third, or all of it",
    },
    OptionSpec {
        key: SNAPSHOT_DIRECTORY,
        kind: OptionKind::Switch,
        default: "off",
        help: "show the snapshots, read-only, in the unlisted directory .snapshots at the top of each mount",
    },
    OptionSpec {
        key: SPARE_AFTER,
        kind: OptionKind::IntervalOrOff,
        default: "30m",
        help: "how long a replica may be down before a spare replaces it",
    },
];

/// An option or a value that does not exist.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadOption {
    /// No option has this name.
    #[error("there is no volume option '{0}'; the options are {known}", known = known_keys())]
    UnknownKey(String),
    /// The option does not take this value.
    #[error("option '{key}' does not take '{value}': give {wanted}")]
    BadValue {
        /// The option.
        key: &'static str,
        /// What was given, shortened.
        value: String,
        /// What it takes.
        wanted: String,
    },
}

fn known_keys() -> String {
    OPTIONS.iter().map(|option| option.key).collect::<Vec<_>>().join(", ")
}

impl OptionKind {
    /// What a value must look like, for people.
    pub fn describe(&self) -> String {
        match self {
            OptionKind::Text(max) => format!("text of at most {max} bytes without control characters"),
            OptionKind::Switch => "on or off".to_owned(),
            OptionKind::Choice(words) => format!("one of {}", words.join(", ")),
            OptionKind::Percent(max) => format!("a whole percentage from 0% to {max}%"),
            OptionKind::Share => "a whole percentage from 1% to 100%".to_owned(),
            OptionKind::CountOrAuto(max) => format!("auto, or a whole number from 1 to {max}"),
            OptionKind::Milliseconds(from, to) => format!("whole milliseconds from {from}ms to {to}ms"),
            OptionKind::IntervalOrOff => "off, or a duration from 1s to 3650d, such as 12h or 30d".to_owned(),
            OptionKind::Interval => "a duration from 1s to 3650d, such as 90s or 5m".to_owned(),
            OptionKind::CodeOrOff => {
                "off, or the numbers of data and parity bricks, such as 2+1, 4+1, 4+2, 8+2, 9+3 or 16+4".to_owned()
            }
        }
    }

    /// The value in its stored form, or `None` if it is not one.
    fn normalise(&self, value: &str) -> Option<String> {
        match self {
            OptionKind::Text(max) => {
                (value.len() <= *max && !value.chars().any(char::is_control)).then(|| value.to_owned())
            }
            OptionKind::Switch => match value {
                "on" | "yes" | "true" | "1" => Some("on".to_owned()),
                "off" | "no" | "false" | "0" => Some("off".to_owned()),
                _ => None,
            },
            OptionKind::Choice(words) => words.contains(&value).then(|| value.to_owned()),
            OptionKind::Percent(max) => parse_percent(value, *max).map(|percent| format!("{percent}%")),
            OptionKind::Share => OptionKind::Percent(100).normalise(value).filter(|share| share != "0%"),
            OptionKind::CountOrAuto(_) if value == "auto" => Some("auto".to_owned()),
            OptionKind::CountOrAuto(max) => {
                parse_number(value).filter(|count| (1..=u64::from(*max)).contains(count)).map(|count| count.to_string())
            }
            OptionKind::Milliseconds(from, to) => {
                let number = parse_number(value.strip_suffix("ms").unwrap_or(value));
                number.filter(|ms| (*from..=*to).contains(ms)).map(|ms| format!("{ms}ms"))
            }
            OptionKind::IntervalOrOff | OptionKind::CodeOrOff if value == "off" => Some("off".to_owned()),
            OptionKind::IntervalOrOff | OptionKind::Interval => parse_interval_ms(value).and_then(format_interval),
            OptionKind::CodeOrOff => Geometry::parse(value).map(|code| code.to_string()),
        }
    }
}

fn parse_interval_ms(value: &str) -> Option<u64> {
    let in_unit = |(unit, unit_ms): &(char, u64)| parse_number(value.strip_suffix(*unit)?)?.checked_mul(*unit_ms);
    INTERVAL_UNITS.iter().find_map(in_unit).filter(|ms| INTERVAL_RANGE_MS.contains(ms))
}

/// A whole number of seconds in the longest unit that fits, such as `90s` or `2h`.
pub fn format_interval(ms: u64) -> Option<String> {
    let (unit, unit_ms) = INTERVAL_UNITS.iter().find(|(_, unit_ms)| ms.is_multiple_of(*unit_ms))?;
    Some(format!("{}{unit}", ms / unit_ms))
}

fn parse_percent(value: &str, max: u8) -> Option<u8> {
    let percent = parse_number(value.strip_suffix('%').unwrap_or(value))?;
    u8::try_from(percent).ok().filter(|percent| *percent <= max)
}

/// Digits alone: no sign, no blanks.
fn parse_number(digits: &str) -> Option<u64> {
    let is_number = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    digits.parse().ok().filter(|_| is_number)
}

/// The option of this name.
pub fn find_option(key: &str) -> Result<&'static OptionSpec, BadOption> {
    OPTIONS.iter().find(|option| option.key == key).ok_or_else(|| BadOption::UnknownKey(shorten(key)))
}

/// Checks a value for an option and gives the form to store.
pub fn check_option(key: &str, value: &str) -> Result<String, BadOption> {
    let option = find_option(key)?;
    option.kind.normalise(value).ok_or_else(|| BadOption::BadValue {
        key: option.key,
        value: shorten(value),
        wanted: option.kind.describe(),
    })
}

/// Translates other spellings of a value, such as `ON`, `enable`, `2s` or `5 %`, to the stored form. Returns `None` if the option
/// takes no such value.
///
/// `brickctl` does this before it sends a value. `check_option` must not: it runs in the Raft state machine, where nodes of
/// different releases have to accept exactly the same values.
pub fn respell_value(key: &str, value: &str) -> Option<String> {
    let (kind, word) = (find_option(key).ok()?.kind, value.trim().to_ascii_lowercase());
    let switch = || parse_switch(&word).ok().map(|is_on| if is_on { "on" } else { "off" }.to_owned());
    let respelled = match kind {
        OptionKind::Text(_) => Some(value.to_owned()),
        OptionKind::Switch | OptionKind::Choice(_) | OptionKind::CodeOrOff => switch(),
        OptionKind::Interval => parse_duration_ms(&word).and_then(format_interval),
        OptionKind::Percent(_) | OptionKind::Share => word.strip_suffix('%').map(|number| number.trim_end().to_owned()),
        OptionKind::CountOrAuto(_) => None,
        OptionKind::Milliseconds(..) => parse_duration_ms(&word).map(|ms| ms.to_string()),
        OptionKind::IntervalOrOff => match word.as_str() {
            "hourly" => Some("1h".to_owned()),
            "daily" => Some("1d".to_owned()),
            "weekly" => Some("7d".to_owned()),
            "biweekly" => Some("14d".to_owned()),
            "monthly" => Some("30d".to_owned()),
            _ => parse_duration_ms(&word).and_then(format_interval).or_else(switch),
        },
    };
    kind.normalise(&respelled.unwrap_or(word))
}

/// The value in force: the one that was set, else the default.
pub fn option_value<'a>(options: &'a BTreeMap<String, String>, key: &str) -> Result<&'a str, BadOption> {
    let option = find_option(key)?;
    Ok(options.get(key).map_or(option.default, String::as_str))
}

/// Whether a text can name a volume: 1 to 64 of `A-Z a-z 0-9 _ -`, not starting with a dash.
pub fn is_volume_name(name: &str) -> bool {
    (1..=VOLUME_NAME_MAX_CHARS).contains(&name.len())
        && !name.starts_with('-')
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-')
}

/// Whether a text can name a node: 1 to 253 of `A-Z a-z 0-9 . _ -`, not starting with a dash or dot.
pub fn is_node_name(name: &str) -> bool {
    (1..=253).contains(&name.len())
        && !name.starts_with(['-', '.'])
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.'))
}

/// The type that `volume info` prints for `bricks` = D x `stripe` x `replica`.
pub fn type_name(bricks: usize, replica: u16, stripe: u16) -> &'static str {
    let groups = bricks / usize::from(replica.max(1)) / usize::from(stripe.max(1));
    match (groups > 1, stripe > 1, replica > 1) {
        (_, false, false) => "Distribute",
        (false, true, false) => "Stripe",
        (false, false, true) => "Replicate",
        (false, true, true) => "Striped-Replicate",
        (true, true, false) => "Distributed-Stripe",
        (true, false, true) => "Distributed-Replicate",
        (true, true, true) => "Distributed-Striped-Replicate",
    }
}

/// At most 40 characters of a text that somebody typed, safe to print on one line.
pub fn shorten(text: &str) -> String {
    let safe = |c: char| if c.is_control() { '?' } else { c };
    let mut short: String = text.chars().take(40).map(safe).collect();
    if text.chars().count() > 40 {
        short.push_str("...");
    }
    short
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_default_is_a_value_of_its_option_in_stored_form() {
        for option in OPTIONS {
            assert_eq!(check_option(option.key, option.default).unwrap(), option.default, "{}", option.key);
        }
        assert!(OPTIONS.is_sorted_by_key(|option| option.key));
        let none = BTreeMap::new();
        assert_eq!(format!("{}%", reserve_percent(&none)), option_value(&none, "reserve").unwrap());
        assert_eq!(atime_of(&none), Atime::Relatime);
        assert_eq!((read_check_of(&none), option_value(&none, READ_CHECK).unwrap()), (ReadCheck::Off, "off"));
        assert!(!is_read_only(&none));
        assert_eq!(format!("{}ms", lease_ms(&none)), option_value(&none, LEASE).unwrap());
    }

    #[test]
    fn values_are_checked_and_written_in_one_form() {
        assert_eq!(check_option("reserve", "50").unwrap(), "50%");
        for bad in ["51", "-1", "", "%", "+3", "1.5%", "300%"] {
            assert!(check_option("reserve", bad).is_err(), "{bad}");
        }
        assert_eq!(check_option("lease", "1500").unwrap(), "1500ms");
        assert_eq!(lease_ms(&BTreeMap::from([(LEASE.to_owned(), "1500ms".to_owned())])), 1_500);
        for bad in ["999", "10001", "2s", "ms", "-1", "2000 ms"] {
            assert!(check_option("lease", bad).is_err(), "{bad}");
        }
        assert_eq!(check_option("min-in-sync", "03").unwrap(), "3");
        assert_eq!((parse_min_in_sync("3"), parse_min_in_sync("auto")), (Some(3), None));
        for bad in ["0", "6", "", "Auto", "two"] {
            assert!(check_option("min-in-sync", bad).is_err(), "{bad}");
        }
        assert_eq!(check_option("read-only", "yes").unwrap(), "on");
        assert!(check_option("read-only", "ON").is_err());
        assert!(check_option("atime", "sometimes").is_err() && check_option("read-check", "on").is_err());
        let full = BTreeMap::from([(READ_CHECK.to_owned(), check_option("read-check", "full").unwrap())]);
        assert_eq!(read_check_of(&full), ReadCheck::Full);
        assert!(check_option("comment", &"x".repeat(257)).is_err());
        assert!(check_option("comment", "two\nlines").is_err());
        let unknown = check_option("colour", "red").unwrap_err().to_string();
        assert!(unknown.contains("'colour'") && unknown.contains("read-only"), "{unknown}");
    }

    #[test]
    fn intervals_are_stored_in_their_longest_unit() {
        for (typed, stored) in [("48h", "2d"), ("1.5 hours", "90m"), ("Weekly", "7d"), ("disable", "off")] {
            assert_eq!(respell_value(SCRUB_INTERVAL, typed).unwrap(), stored);
        }
        for bad in ["", "30", "on", "0d", "1500ms", "3651d", "-1d", "999999999999999999d"] {
            assert_eq!(respell_value(SCRUB_INTERVAL, bad), None, "{bad}");
        }
        assert_eq!(scrub_interval_ms(&BTreeMap::new()), Some(30 * 86_400_000));
    }

    #[test]
    fn names_are_short_and_plain() {
        assert!(is_volume_name("a") && is_volume_name(&"v".repeat(64)) && is_volume_name("Data_1-x"));
        for bad in ["", "a b", "a/b", "-a", "..", "ä", "a\n", &"v".repeat(65)] {
            assert!(!is_volume_name(bad), "{bad:?}");
        }
        assert!(is_node_name("node-1") && is_node_name("a.example") && !is_node_name("a:b") && !is_node_name(""));
    }

    #[test]
    fn types_are_named_by_the_one_formula() {
        let expected = [
            (4, 1, 1, "Distribute"),
            (1, 1, 1, "Distribute"),
            (3, 1, 3, "Stripe"),
            (2, 2, 1, "Replicate"),
            (4, 2, 2, "Striped-Replicate"),
            (4, 1, 2, "Distributed-Stripe"),
            (4, 2, 1, "Distributed-Replicate"),
            (8, 2, 2, "Distributed-Striped-Replicate"),
        ];
        for (bricks, replica, stripe, name) in expected {
            assert_eq!(type_name(bricks, replica, stripe), name);
        }
    }
}
