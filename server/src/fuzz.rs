//! The decoders of what comes from other nodes and from disks, for the fuzzers in `fuzz/`: bytes in, and nothing may
//! happen but that they are taken or refused. What is taken has to read back as it was.

use crate::manager::backup::{Backup, with_checksum, write_backup};
use crate::manager::{BrickOrder, decode_raft_message, raft_messages};
use brickfs_cluster::command::{CreateVolume, NewBrick};
use brickfs_cluster::state::ClusterState;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::ids::{BrickId, ClusterId, Gfid, NodeId, SetId, TxId, VolumeId};
use brickfs_records::effect::{Claim, Commitment, CopyOf, Effect, Item, NewObject, Old, Outcome, Place, Rest, Step};
use brickfs_records::meta::{Meta, Position};
use brickfs_set::replication::inspect::{Answer, Question};
use brickfs_set::replication::payload::{decode_message, decode_payload, encode_message, without_data};
use brickfs_store::format::{BrickIdentity, parse_identity};
use brickfs_store::log::{HEADER_BYTES, parse_records};
use brickfs_volume::{PeerCall, PeerReply};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::Path;

/// What one is decoded from has to be encoded to what is decoded to the same again.
fn read_back<T: DeserializeOwned + Serialize>(data: &[u8]) -> Option<T> {
    let value: T = postcard::from_bytes(data).ok()?;
    let bytes = postcard::to_vec(&value).expect("what was decoded can be encoded");
    let again: T = postcard::from_bytes(&bytes).expect("what was encoded can be decoded");
    assert_eq!(postcard::to_vec(&again).expect("the same"), bytes, "it does not read back");
    Some(value)
}

/// A question from a set, a member or a healer of another node, and the answer to one.
pub fn set_question(data: &[u8]) {
    read_back::<PeerCall>(data);
    read_back::<Result<PeerReply, i32>>(data);
    read_back::<Question>(data);
    read_back::<Answer>(data);
    let bytes = Bytes::copy_from_slice(data);
    if let Ok((payload, _)) = decode_payload(&bytes) {
        let head = without_data(&bytes).expect("what was decoded has a head");
        assert_eq!(decode_payload(&head), Ok((payload, Bytes::new())));
    }
    if let Ok(message) = decode_message(data, bytes) {
        let (head, beside) = encode_message(&message).expect("what was decoded can be encoded");
        assert_eq!(decode_message(&head, beside.joined()), Ok(message));
    }
}

/// A record of the effect log, and a whole segment.
pub fn effect_log(data: &[u8]) {
    if let Some(effect) = read_back::<Effect>(data) {
        let shown: Vec<String> = effect.steps.iter().map(ToString::to_string).collect();
        assert_eq!(shown.len(), effect.steps.len());
        effect.steps.iter().for_each(|step| drop((step.change(effect.position), step.changed_object())));
    }
    let mut effects = Vec::new();
    let end = parse_records(data, &mut effects);
    assert!(end <= (data.len() as u64).max(HEADER_BYTES), "records behind the end");
}

/// `.brickfs/format`, and the record of an object.
pub fn brick_format(data: &[u8]) {
    if let Ok(identity) = parse_identity(Path::new("/brick"), data) {
        let text = serde_json::to_vec(&identity).expect("what was decoded can be encoded");
        let again: BrickIdentity = serde_json::from_slice(&text).expect("what was encoded can be decoded");
        assert_eq!(again, identity);
    }
    if let Ok(meta) = Meta::decode(data) {
        assert_eq!(Meta::decode(&meta.encode()), Ok(meta));
    }
}

/// What managers get: orders about bricks, messages of Raft, a backup.
pub fn brick_orders(data: &[u8]) {
    decode_raft_message(data);
    if let Ok(body) = str::from_utf8(data) {
        drop((Backup::read(body), Backup::read(&with_checksum(body))));
    }
    if let Ok(order) = serde_json::from_slice::<BrickOrder>(data) {
        let text = serde_json::to_vec(&order).expect("what was decoded can be encoded");
        assert_eq!(serde_json::from_slice::<BrickOrder>(&text).expect("what was encoded can be decoded"), order);
        order.describe();
    }
}

const TX: TxId = TxId([8; 16]);

fn place(name: &str) -> Place {
    Place { parent: Gfid::ROOT.0, name: name.as_bytes().to_vec() }
}

fn items() -> Vec<Item> {
    let new = Some(Claim { gfid: [5; 16], home: SetId(1) });
    vec![
        Item::Name { place: place("a"), new, old: Old::Native([4; 16], Kind::File) },
        Item::Drop { place: place("b"), gfid: [4; 16] },
        Item::Move { gfid: [4; 16], from: place("a"), to: place("b") },
        Item::Close { gfid: [6; 16] },
    ]
}

fn copy() -> CopyOf {
    let position = Position { epoch: 1, seq: 7 };
    let default_acl = Some(vec![2; 28]);
    CopyOf { gfid: [3; 16], home: SetId(2), position, perm: 0o2755, uid: 1, gid: 2, project: 0, default_acl }
}

/// What the fuzzer of questions begins with.
pub fn set_question_seeds() -> Vec<Vec<u8>> {
    let (tx, coordinator) = (TX, SetId(1));
    let calls = [
        PeerCall::Look { place: place("name") },
        PeerCall::MakeCopies { closings: 1, copies: vec![(place("dir"), copy())] },
        PeerCall::Prepare { tx, coordinator, items: items(), is_patient: true },
        PeerCall::Finish { tx, is_committed: true, items: items() },
        PeerCall::Barrier,
        PeerCall::SyncNames,
        PeerCall::Reclaim { place: place("c"), old: Old::Absent, claim: Claim { gfid: [5; 16], home: SetId(1) } },
        PeerCall::Inherit { copy: copy() },
        PeerCall::Outbox { by: coordinator, after: tx },
        PeerCall::MakeLostAndFound { denied: Some((Claim { gfid: [5; 16], home: SetId(1) }, 7)) },
    ];
    let replies = [
        Ok(PeerReply::Prepared { olds: vec![Old::Absent, Old::Native([1; 16], Kind::Directory)], is_held: true }),
        Ok(PeerReply::DoneIn { life: 1 << 40 }),
        Ok(PeerReply::Outbox { told: vec![(tx, Some(items())), (TX, None)], is_end: false }),
        Err(2),
    ];
    let calls = calls.iter().filter_map(|call| postcard::to_vec(call).ok());
    calls.chain(replies.iter().filter_map(|reply| postcard::to_vec(reply).ok())).collect()
}

/// What the fuzzer of the effect log begins with: records, and a segment of them.
pub fn effect_log_seeds() -> Vec<Vec<u8>> {
    let (kind, perm, gfid) = (Kind::File, 0o644, [4; 16]);
    let (target, access_acl, default_acl) = (Vec::new(), Some(vec![2; 28]), None);
    let object = NewObject { gfid, kind, perm, uid: 1, gid: 2, project: 0, rdev: 0, target, access_acl, default_acl };
    let steps = vec![
        Step::Make { place: place("made"), object },
        Step::Write { gfid, offset: 1 << 33, length: 4096, append: true },
        Step::Xattr { gfid, name: b"user.x".to_vec(), value: Some(b"y".to_vec()) },
        Step::Prepare { tx: TX, part: 0, coordinator: SetId(1), items: items() },
        Step::Finish {
            tx: TX,
            is_committed: true,
            items: items(),
            rests: vec![None, Some(Rest::Orphan)],
            parts: 1,
            is_parked: true,
        },
        Step::Commit { tx: TX, commitment: Commitment { participants: vec![(SetId(2), items())], change: None } },
        Step::TouchDir { gfid: [3; 16], subdirs: Some(2) },
    ];
    let effect = |steps: Vec<Step>| Effect {
        position: Position { epoch: 1, seq: 5 },
        time: Timestamp { sec: 5, nsec: 6 },
        client: [7; 16],
        request: 8,
        steps,
        outcome: Outcome { object: Some((gfid, SetId(1))), ..Outcome::default() },
    };
    let each = steps.iter().map(|step| effect(vec![step.clone()]));
    let mut seeds: Vec<Vec<u8>> = each.filter_map(|effect| postcard::to_vec(&effect).ok()).collect();
    let mut segment = vec![0; HEADER_BYTES as usize];
    for record in &seeds {
        segment.extend_from_slice(&(record.len() as u32).to_le_bytes());
        segment.extend_from_slice(&crc32c::crc32c(record).to_le_bytes());
        segment.extend_from_slice(record);
    }
    seeds.extend(postcard::to_vec(&effect(steps)).ok());
    seeds.push(segment);
    seeds
}

/// What the fuzzer of a brick's format begins with.
pub fn brick_format_seeds() -> Vec<Vec<u8>> {
    let text = r#"{"version":1,"features":[],"cluster":"01010101-0101-0101-0101-010101010101","volume":
        "02020202-0202-0202-0202-020202020202","volume_name":"demo","brick":"03030303-0303-0303-0303-030303030303",
        "incarnation":1,"set":0,"is_root_home":true}"#;
    let meta = Meta {
        gfid: Gfid([4; 16]),
        kind: Kind::Directory,
        flags: 0,
        project: 0,
        btime: Timestamp { sec: 5, nsec: 6 },
        ctime: Timestamp { sec: 7, nsec: 8 },
        position: Position { epoch: 1, seq: 9 },
        rdev: 0,
        home: SetId(1),
        subdirs: 2,
        spread: vec![(SetId(0), 1), (SetId(3), 4)],
    };
    vec![text.as_bytes().to_vec(), meta.encode(), Meta { spread: Vec::new(), ..meta }.encode()]
}

/// What the fuzzer of orders begins with.
pub fn brick_orders_seeds() -> Vec<Vec<u8>> {
    let new = NewBrick { brick: BrickId([3; 16]), node: NodeId([2; 16]), path: "/brick".to_owned(), weight: 1 };
    let create = CreateVolume {
        name: "demo".to_owned(),
        id: VolumeId([4; 16]),
        replica: 1,
        stripe: 1,
        force: true,
        bricks: vec![new],
    };
    let orders = [
        BrickOrder::Make { id: [4; 16], create, made_ms: 5 },
        BrickOrder::End { volume: VolumeId([4; 16]), is_done: true },
        BrickOrder::Status { volume: VolumeId([4; 16]), applied: 7 },
        BrickOrder::Check { volume: "demo".to_owned(), force: false, bricks: Vec::new(), applied: 7 },
    ];
    let backup = write_backup(&ClusterState::of_one_node(ClusterId([1; 16]), NodeId([2; 16]), "node-1"), None, 5);
    let body = backup.ok().and_then(|text| Some(text.lines().nth(1)?.into()));
    orders.iter().filter_map(|order| serde_json::to_vec(order).ok()).chain(raft_messages()).chain(body).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fuzzer, and what it begins with.
    type Target = (fn(&[u8]), Vec<Vec<u8>>);

    #[test]
    fn the_seeds_are_taken_and_what_is_cut_off_is_not() {
        let targets: [Target; 4] = [
            (set_question, set_question_seeds()),
            (effect_log, effect_log_seeds()),
            (brick_format, brick_format_seeds()),
            (brick_orders, brick_orders_seeds()),
        ];
        for (target, seeds) in targets {
            assert!(!seeds.is_empty());
            for seed in seeds {
                target(&seed);
                (0..seed.len()).for_each(|length| target(&seed[..length]));
            }
        }
        assert!(read_back::<Effect>(&effect_log_seeds()[0]).is_some());
        assert!(parse_identity(Path::new("/brick"), &brick_format_seeds()[0]).is_ok());
        let mut effects = Vec::new();
        parse_records(effect_log_seeds().last().unwrap(), &mut effects);
        assert_eq!(effects.len(), 7);
    }
}
