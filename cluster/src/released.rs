//! Converts between the cluster state and its released view, `brickfs_common::cluster::state`. That view is part of the
//! `client` crate's API, and is the stored form before cluster version 10.
//!
//! What the view has no field for is JSON among a volume's options, under a key that begins with `internal.`. The first
//! volume carries the cluster's spares. A field that only later cluster versions fill needs no key here.

use crate::state::{ClusterState, STATE_VERSION, VolumeState, is_default};
use crate::stored::BadState;
use brickfs_common::cluster::internal::PREFIX;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::cluster::state as view;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::sync::Arc;

const SPARES: &str = "spares";

/// Calls `$convert(map, key, field)` for each field of a volume that the view keeps among the options.
macro_rules! for_each_option {
    ($convert:ident, $map:expr, $($volume:tt)+) => {
        $convert($map, "mirrors", $($volume)+.mirrors)?;
        $convert($map, "mirror-quotas", $($volume)+.pending_quotas)?;
        $convert($map, "discard-offers", $($volume)+.discard_offers)?;
        $convert($map, "former-bricks", $($volume)+.former_bricks)?;
        $convert($map, "drained-sets", $($volume)+.drained_sets)?;
        $convert($map, "browsed-snapshots", $($volume)+.browsed_snapshots)?;
        $convert($map, "schedule-counts", $($volume)+.schedule_counts)?;
        $convert($map, "schedule-starved", $($volume)+.schedule_starved)?;
        $convert($map, "restore-skips", $($volume)+.restore_skips)?;
        $convert($map, "missed-restore", $($volume)+.missed_restore)?;
        $convert($map, "coding", $($volume)+.coding)?;
    };
}

/// The released view of a state.
pub fn to_view(state: &ClusterState) -> serde_json::Result<view::ClusterState> {
    let ClusterState {
        applied,
        cluster,
        cluster_version,
        nodes,
        tokens,
        clients,
        revoked,
        ca,
        lock_key,
        spare_pool,
        ..
    } = state.clone();
    let mut volumes = BTreeMap::new();
    for (name, volume) in &state.volumes {
        let VolumeState { mut map, replica, stripe, started, force, progress, scrub, quotas, snapshots, .. } =
            VolumeState::clone(volume);
        for_each_option!(encode, &mut map, &volume);
        if volumes.is_empty() {
            encode(&mut map, SPARES, &spare_pool)?;
        }
        volumes.insert(
            name.clone(),
            Arc::new(view::VolumeState { map, replica, stripe, started, force, progress, scrub, quotas, snapshots }),
        );
    }
    let version = view::STATE_VERSION;
    Ok(view::ClusterState {
        version,
        applied,
        cluster,
        cluster_version,
        nodes,
        tokens,
        clients,
        revoked,
        ca,
        lock_key,
        volumes,
    })
}

/// The state that a view stands for. An internal option that is unknown or cannot be decoded is an error.
pub fn from_view(view: view::ClusterState) -> Result<ClusterState, BadState> {
    let view::ClusterState {
        applied,
        cluster,
        cluster_version,
        nodes,
        tokens,
        clients,
        revoked,
        ca,
        lock_key,
        volumes: views,
        ..
    } = view;
    let (mut volumes, mut spare_pool) = (BTreeMap::new(), Default::default());
    for (name, view) in views {
        let view::VolumeState { map, replica, stripe, started, force, progress, scrub, quotas, snapshots } =
            Arc::unwrap_or_clone(view);
        let new = VolumeState::new(map, replica, stripe, force);
        let mut volume = VolumeState { started, progress, scrub, quotas, snapshots, ..new };
        for_each_option!(decode, &mut volume.map, &mut volume);
        decode(&mut volume.map, SPARES, &mut spare_pool)?;
        if let Some(key) = volume.map.options.keys().find(|key| key.starts_with(PREFIX)) {
            return Err(BadState::Option { volume: name, key: key.clone(), why: "it is unknown".to_owned() });
        }
        volumes.insert(name, Arc::new(volume));
    }
    let version = STATE_VERSION;
    Ok(ClusterState {
        version,
        applied,
        cluster,
        cluster_version,
        nodes,
        tokens,
        clients,
        revoked,
        ca,
        lock_key,
        spare_pool,
        volumes,
    })
}

fn encode<T: Serialize + Default + PartialEq>(map: &mut VolumeMap, name: &str, value: &T) -> serde_json::Result<()> {
    if !is_default(value) {
        map.options.insert(format!("{PREFIX}{name}"), serde_json::to_string(value)?);
    }
    Ok(())
}

/// Moves an option into its field, if the volume has it.
fn decode<T: DeserializeOwned>(map: &mut VolumeMap, name: &str, field: &mut T) -> Result<(), BadState> {
    let key = format!("{PREFIX}{name}");
    if let Some(json) = map.options.remove(&key) {
        let damaged =
            |error: serde_json::Error| BadState::Option { volume: map.name.clone(), key, why: error.to_string() };
        *field = serde_json::from_str(&json).map_err(damaged)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::command::spare::SpareAction;
    use crate::command::{Command, apply};
    use crate::state::ClusterState;
    use crate::stored::read_state;
    use brickfs_common::cluster::state as view;
    use brickfs_common::ids::NodeId;
    use serde_json::{Value, json};

    const BRICK: &str = "0b0b0b0b-0b0b-0b0b-0b0b-0b0b0b0b0b0b";

    /// A state of cluster version 9 whose first volume has these internal options.
    fn stored_with(options: &Value) -> anyhow::Result<Value> {
        let golden = read_state(include_bytes!("golden_state_v2.json"))?;
        let mut stored = serde_json::to_value(ClusterState { cluster_version: 9, ..golden })?;
        let first = stored["volumes"].as_object_mut().and_then(|it| it.values_mut().next());
        let map = &mut first.ok_or_else(|| anyhow::anyhow!("no volume"))?["map"];
        for (key, value) in options.as_object().into_iter().flatten() {
            map["options"][format!("internal.{key}")] = value.clone();
        }
        Ok(stored)
    }

    fn read(stored: &Value) -> anyhow::Result<ClusterState> {
        Ok(read_state(&serde_json::to_vec(stored)?)?)
    }

    #[test]
    fn internal_options_become_fields_and_are_written_back_until_version_10() -> anyhow::Result<()> {
        let node = NodeId([1; 16]);
        let findings = r#"{"unusable":{},"obstacles":{},"protected":[]}"#;
        let stored = stored_with(&json!({
            "mirrors": format!(r#"{{"identity":"{BRICK}","incoming":null,"outgoing":[]}}"#),
            "discard-offers": format!(r#"[7,["{BRICK}"]]"#),
            "browsed-snapshots": "[3]",
            "schedule-counts": "[4,12]",
            "schedule-starved": r#"{"daily":5}"#,
            "restore-skips": format!(r#"["{BRICK}"]"#),
            "missed-restore": "6",
            "spares": format!(r#"{{"spares":[],"maintenance":{{"{node}":9}},"findings":{findings}}}"#),
        }))?;
        let state = read(&stored)?;
        let volume = state.volumes.values().next().ok_or_else(|| anyhow::anyhow!("no volume"))?;
        assert_eq!((volume.schedule_counts, volume.missed_restore, volume.discard_offers.0), ((4, 12), Some(6), 7));
        assert!(volume.mirrors.identity.is_some() && state.spare_pool.maintenance[&node] == 9);
        assert!(volume.map.options.keys().all(|key| !key.starts_with("internal.")));
        assert_eq!(serde_json::to_value(&state)?, stored);
        serde_json::from_value::<view::ClusterState>(stored)?;

        let upgraded = ClusterState { cluster_version: 10, ..state };
        let stored = serde_json::to_value(&upgraded)?;
        assert!(stored["version"] == 4 && !stored.to_string().contains("internal."));
        assert_eq!(read(&stored)?, upgraded);
        Ok(())
    }

    #[test]
    fn an_option_that_cannot_be_decoded_is_an_error() -> anyhow::Result<()> {
        for (key, value) in [("mirrors", r#"{"incoming":{"role":"idle"}}"#), ("spares", "[1"), ("later", "1")] {
            let error = read(&stored_with(&json!({ key: value }))?).err().map(|error| error.to_string());
            assert!(error.as_ref().is_some_and(|it| it.contains(&format!("'internal.{key}' of volume"))), "{error:?}");
        }
        Ok(())
    }

    #[test]
    fn the_spares_outlive_the_last_volume_from_version_10() -> anyhow::Result<()> {
        for (cluster_version, count) in [(9, 0), (10, 1)] {
            let mut state = ClusterState { cluster_version, ..read(&stored_with(&json!({}))?)? };
            let maintenance = SpareAction::Maintenance { node: NodeId([1; 16]), ends_ms: Some(9) };
            state = apply(&state, &Command::Spare(maintenance))?;
            for (name, volume) in state.volumes.clone() {
                if volume.started {
                    state = apply(&state, &Command::StopVolume { name: name.clone() })?;
                }
                state = apply(&state, &Command::DeleteVolume { name })?;
            }
            assert_eq!(state.spare_pool.maintenance.len(), count);
            assert_eq!(read(&serde_json::to_value(&state)?)?, state);
        }
        Ok(())
    }
}
