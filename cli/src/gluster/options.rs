//! GlusterFS's names for volume options, and other spellings of their values.

use anyhow::bail;
use brickfs_cluster::command::coding::bad_idle;
use brickfs_common::volume_spec::{
    CHECKSUMS, CODING_IDLE, MIN_FREE_DISK, REBALANCE_THROTTLE, SCRUB_INTERVAL, SCRUB_THROTTLE, find_option,
    respell_value, shorten,
};

/// Rewrites a key and its value. What is not recognised stays as typed, so `brickd` refuses it in the user's own words.
pub fn respell(key: &mut String, value: Option<&mut String>) -> anyhow::Result<()> {
    let normal = key.to_ascii_lowercase().replace('_', "-");
    let name = match normal.as_str() {
        "features.read-only" => "read-only",
        "storage.reserve" => "reserve",
        "cluster.min-free-disk" => MIN_FREE_DISK,
        "cluster.rebal-throttle" => REBALANCE_THROTTLE,
        "features.bitrot" => CHECKSUMS,
        "features.scrub-freq" => SCRUB_INTERVAL,
        "features.scrub-throttle" => SCRUB_THROTTLE,
        other => other,
    };
    if let Some(advice) = advice_for(name) {
        bail!("there is no volume option '{}': {advice}", shorten(key));
    }
    if let Ok(option) = find_option(name) {
        option.key.clone_into(key);
    }
    let Some(value) = value else { return Ok(()) };
    match respell_value(key, value) {
        Some(respelled) => *value = respelled,
        // The cluster also takes times below a second, which only the simulator should use.
        None if key == CODING_IDLE => bail!(bad_idle(value)),
        None => {}
    }
    Ok(())
}

/// The BrickFS way for options that have no exact equivalent.
fn advice_for(key: &str) -> Option<&'static str> {
    Some(match key {
        "auth.allow" | "auth.reject" | "auth.ssl-allow" => "give each client a bundle with 'brickctl client add'",
        "client.ssl" | "server.ssl" => "TLS is always on",
        "server.root-squash" => "add the client with 'brickctl client add --squash-root'",
        "cluster.quorum-type" | "cluster.quorum-count" => "the option min-in-sync sets the write quorum",
        "cluster.server-quorum-type" => "failover always needs a majority of the voters",
        "network.ping-timeout" => "see the volume option lease and the mount option timeout",
        "features.shard" => "create a striped volume with 'brickctl volume create --stripe N'",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coding_idle_takes_a_second_or_more() {
        let sent = |typed: &str| {
            let mut value = typed.to_owned();
            respell(&mut CODING_IDLE.to_owned(), Some(&mut value)).ok().map(|()| value)
        };
        assert_eq!(["1s", "1.5 min"].map(sent), ["1s", "90s"].map(|it| Some(it.to_owned())));
        assert_eq!(["999ms", "0s", "60", "off"].map(sent), [None, None, None, None]);
    }
}
