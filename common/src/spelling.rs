//! Switches and durations as people type them. Flags, mount options, volume options and configuration files all use these parsers.

use crate::volume_spec::shorten;

const ON: [&str; 8] = ["on", "yes", "y", "true", "t", "1", "enable", "enabled"];
const OFF: [&str; 8] = ["off", "no", "n", "false", "f", "0", "disable", "disabled"];
/// Each unit with its length in milliseconds.
const UNITS: [(&[&str], u64); 5] = [
    (&["ms", "msec"], 1),
    (&["s", "sec", "second", "seconds"], 1_000),
    (&["m", "min", "minute", "minutes"], 60_000),
    (&["h", "hr", "hour", "hours"], 3_600_000),
    (&["d", "day", "days"], 86_400_000),
];

/// A value that could not be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadSpelling {
    /// Neither on nor off.
    #[error("'{0}' is neither on nor off")]
    Switch(String),
    /// No whole number of seconds.
    #[error("'{0}' is not a number of seconds: give a number, or a duration such as 30s, 5m, 12h or 90d")]
    Seconds(String),
}

/// Parses `on`, `OFF`, `enable`, `true`, `0` and the like.
pub fn parse_switch(text: &str) -> Result<bool, BadSpelling> {
    let word = text.trim().to_ascii_lowercase();
    let is_on = ON.contains(&word.as_str());
    if is_on || OFF.contains(&word.as_str()) { Ok(is_on) } else { Err(BadSpelling::Switch(shorten(text))) }
}

/// Parses a duration with a unit, such as `2s`, `1.5 s` or `2000ms`, into whole milliseconds.
pub fn parse_duration_ms(text: &str) -> Option<u64> {
    let text = text.trim().to_ascii_lowercase();
    let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic())?);
    let (_, unit_ms) = UNITS.iter().find(|(names, _)| names.contains(&unit))?;
    let number = number.trim_end();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    if whole.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let scaled = digits.parse::<u64>().ok()?.checked_mul(*unit_ms)?;
    let scale = 10_u64.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    scaled.is_multiple_of(scale).then_some(scaled / scale)
}

/// Parses a number of seconds, or a duration with a unit that amounts to whole seconds.
pub fn parse_seconds(text: &str) -> Result<u64, BadSpelling> {
    let with_unit = || parse_duration_ms(text).filter(|ms| ms.is_multiple_of(1_000)).map(|ms| ms / 1_000);
    text.trim().parse().ok().or_else(with_unit).ok_or_else(|| BadSpelling::Seconds(shorten(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_exact_or_refused() {
        for (text, ms) in [("2s", 2_000), ("1.5 S", 1_500), (" 250 ms ", 250), ("2min", 120_000), ("1d", 86_400_000)] {
            assert_eq!(parse_duration_ms(text), Some(ms), "{text}");
        }
        for bad in ["", "2", "s", ".5s", "1,5s", "-1s", "0.5ms", "1e3s", "2 weeks", "1.2.3s", "99999999999999999999d"] {
            assert_eq!(parse_duration_ms(bad), None, "{bad}");
        }
        assert_eq!((parse_seconds("30"), parse_seconds("90d")), (Ok(30), Ok(7_776_000)));
        assert!(parse_seconds("1500ms").is_err());
    }

    #[test]
    fn switches_ignore_case() {
        assert_eq!((parse_switch("ON"), parse_switch("Disable")), (Ok(true), Ok(false)));
        assert!(parse_switch("").is_err() && parse_switch("maybe").is_err());
    }
}
