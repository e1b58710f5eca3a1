//! Versions of the peer protocol: how a connection negotiates one, and which messages each has.
//!
//! Each version of each kind of connection has an ALPN name. The connecting node offers all of its names, and the accepting
//! node picks the newest that it has. Postcard is not self-describing, so a message is sent only on a connection whose version
//! has it (`docs/internals/versions.md`).

use crate::security::rules::Line;
use brickfs_cluster::state::ClusterState;
use brickfs_common::versions::{PEER_VERSIONS, Versions};
use brickfs_replication::message::{Message, ToMember, ToPrimary};
use brickfs_volume::PeerCall;

/// The versions that a node speaks with this `max_protocol` setting.
pub fn limited_to(max_protocol: Option<u32>) -> anyhow::Result<Versions> {
    let max = max_protocol.unwrap_or(PEER_VERSIONS.max);
    let Versions { min: oldest, max: newest } = PEER_VERSIONS;
    anyhow::ensure!(PEER_VERSIONS.contains(max), "max_protocol must be from {oldest} to {newest}, not {max}");
    Ok(Versions { max, ..PEER_VERSIONS })
}

/// Refuses to serve a cluster whose features need messages that this node does not speak.
pub fn check_cluster(own: Versions, state: &ClusterState) -> anyhow::Result<()> {
    let (needed, supported) = (state.cluster_version, own.cluster_version());
    let fix = if needed <= PEER_VERSIONS.cluster_version() { "remove the setting max_protocol" } else { "upgrade it" };
    anyhow::ensure!(
        needed <= supported,
        "the cluster is at version {needed}, but with protocol {own} this brickd supports only {supported}: {fix}"
    );
    Ok(())
}

fn alpn_name(line: Line, version: u32) -> Vec<u8> {
    match version {
        1 => line.path().into(),
        _ => format!("{}/{version}", line.path()).into(),
    }
}

/// The ALPN names of one kind of connection, newest first: the order of preference.
pub fn alpn_names(line: Line, versions: Versions) -> Vec<Vec<u8>> {
    (versions.min..=versions.max).rev().map(|version| alpn_name(line, version)).collect()
}

/// The kind and version of a connection that has negotiated this ALPN name.
pub fn parse_alpn(name: &[u8]) -> Option<(Line, u32)> {
    let versions = |line| (PEER_VERSIONS.min..=PEER_VERSIONS.max).map(move |version| (line, version));
    Line::ALL.into_iter().flat_map(versions).find(|(line, version)| alpn_name(*line, *version) == name)
}

/// The version that introduced a replication message.
pub fn version_of_message(message: &Message) -> u32 {
    match message {
        Message::ToMember(_, ToMember::Offer { .. } | ToMember::ListPage { .. } | ToMember::Checkpoint(_)) => 4,
        Message::ToPrimary(_, ToPrimary::Matched { .. } | ToPrimary::Page(_)) => 4,
        Message::Pace(_) => 4,
        Message::SyncedMark { .. } => 5,
        Message::Forwarded(_) => 6,
        Message::ToMember(_, ToMember::Repair { .. }) | Message::Damaged(_) | Message::Differed => 3,
        Message::ToMember(..) | Message::ToPrimary(..) | Message::Request(_) | Message::Grant(_) | Message::Here => 1,
        Message::Disk(_) | Message::RolledBack(_) => 2,
        Message::CopiedOnWrite | Message::Barrier { .. } | Message::Diverged(_) => 3,
    }
}

/// The version that introduced a request between sets.
pub fn version_of_call(call: &PeerCall) -> u32 {
    match call {
        PeerCall::Stripe(call) => call.action.version(),
        PeerCall::Look { .. } | PeerCall::Describe { .. } | PeerCall::HasDir { .. } | PeerCall::MakeCopies { .. } => 1,
        PeerCall::Confirm { .. } | PeerCall::Await { .. } | PeerCall::Prepare { .. } | PeerCall::Finish { .. } => 1,
        PeerCall::Release { .. } | PeerCall::LockRenames { .. } | PeerCall::UnlockRenames { .. } => 1,
        PeerCall::Ask { .. } | PeerCall::Outbox { .. } | PeerCall::Barrier | PeerCall::Touch { .. } => 1,
        PeerCall::GetAttr { .. } | PeerCall::DropClaim { .. } | PeerCall::Reclaim { .. } => 1,
        PeerCall::Inherit { .. } | PeerCall::Follow { .. } | PeerCall::MakeLostAndFound { .. } => 1,
        PeerCall::Elastic(call) => call.version(),
        PeerCall::AccessAcl { .. } => 2,
        PeerCall::Fragment(_) => 6,
        PeerCall::Image(_) | PeerCall::SyncNames => 4,
        PeerCall::PrepareFor { .. } | PeerCall::TouchFor { .. } | PeerCall::Quota(_) | PeerCall::Snapshot(_) => 3,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_1_keeps_its_alpn_names_and_is_offered_last() {
        let names = alpn_names(Line::Members, Versions { min: 1, max: 2 });
        assert_eq!(names, [&b"/brickfs.v1.Line/Members/2"[..], b"/brickfs.v1.Line/Members"]);
        assert_eq!(parse_alpn(&names[0]), Some((Line::Members, 2)));
        assert_eq!(parse_alpn(b"/brickfs.v1.Line/Sets"), Some((Line::Sets, 1)));
        assert_eq!(parse_alpn(b"h2"), None);
    }
}
