//! The golden bytes of steps and outcomes, which later releases have to read.

use super::*;

const A: [u8; 16] = [0xa; 16];
const B: [u8; 16] = [0xb; 16];

fn place(parent: [u8; 16], name: &str) -> Place {
    Place { parent, name: name.into() }
}

fn position() -> Position {
    Position { epoch: 1, seq: 300 }
}

/// Steps on objects and names.
fn steps_on_names() -> Vec<Step> {
    let object = NewObject {
        gfid: A,
        kind: Kind::Symlink,
        perm: 0o777,
        uid: 1,
        gid: 2,
        project: 3,
        rdev: 4,
        target: b"t".to_vec(),
        access_acl: Some(vec![1]),
        default_acl: None,
    };
    let copy = CopyOf {
        gfid: A,
        home: SetId(1),
        position: position(),
        perm: 0o2755,
        uid: 1,
        gid: 2,
        project: 3,
        default_acl: Some(vec![9]),
    };
    vec![
        Step::Make { place: place(A, "m"), object },
        Step::Copy { place: place(A, "m"), copy: copy.clone() },
        Step::Link { gfid: A, place: place(B, "l") },
        Step::Unlink { gfid: A, place: place(B, "u"), rest: Rest::Linked },
        Step::RemoveDir { gfid: A },
        Step::Move { gfid: A, from: place(A, "f"), to: place(B, "t"), replaced: Some((B, Rest::Orphan)) },
        Step::Exchange { first: A, from: place(A, "f"), second: B, to: place(B, "t") },
        Step::Follow { gfid: A, to: place(B, "t"), position: position() },
        Step::Inherit { copy },
        Step::DropClaim { place: place(A, "c"), gfid: B },
        Step::TouchDir { gfid: A, subdirs: Some(2) },
    ]
}

/// Steps on attributes and data.
fn steps_on_contents() -> Vec<Step> {
    vec![
        Step::SetAttr {
            gfid: A,
            perm: Some(0o644),
            uid: None,
            gid: Some(5),
            size: Some(300),
            atime: Some(Timestamp { sec: -1, nsec: 5 }),
            mtime: None,
        },
        Step::Xattr { gfid: A, name: b"user.x".to_vec(), value: Some(b"v".to_vec()) },
        Step::Write { gfid: A, offset: 300, length: 5, append: true },
        Step::Fallocate { gfid: A, mode: -1, offset: 1, length: 300 },
    ]
}

/// Steps of transactions, with every kind of item in them.
fn steps_of_transactions() -> Vec<Step> {
    let tx = TxId([7; 16]);
    let claim = Claim { gfid: B, home: SetId(3) };
    let items = vec![
        Item::Name { place: place(A, "n"), new: Some(claim), old: Old::Absent },
        Item::Name { place: place(A, "o"), new: None, old: Old::Native(B, Kind::File) },
        Item::Name { place: place(A, "p"), new: None, old: Old::Claim(claim) },
        Item::Drop { place: place(A, "d"), gfid: B },
        Item::Move { gfid: B, from: place(A, "f"), to: place(B, "t") },
        Item::Close { gfid: B },
    ];
    let commitment = Commitment {
        participants: vec![(SetId(2), vec![Item::Close { gfid: B }])],
        change: Some(Change { gfid: A, name: Some(place(B, "c")), position: position() }),
    };
    let rests = vec![None, Some(Rest::Gone)];
    vec![
        Step::Prepare { tx, part: 1, coordinator: SetId(2), items: items.clone() },
        Step::Finish { tx, is_committed: true, items, rests, parts: 1, is_parked: true },
        Step::Release { tx, parts: 1, parked: vec![(0, A, Some(Rest::Gone)), (1, B, None)] },
        Step::Commit { tx, commitment },
        Step::Flushed { tx },
        Step::Forget { tx },
    ]
}

fn steps_of_replicas() -> Vec<Step> {
    let touch = TouchedAt { time: Some(Timestamp { sec: 5, nsec: 300 }), is_late: true };
    let key = Key::Object { gfid: Gfid(A) };
    vec![
        Step::DeleteOrphan { gfid: A },
        Step::TouchFrom { gfid: A, set: SetId(3), touch, subdirs: Some(300) },
        Step::Note(Note::Dropped),
        Step::Note(Note::Healed(vec![key])),
        Step::Note(Note::Void(Some(vec![position()]))),
        Step::Note(Note::Mark(position())),
        Step::Note(Note::Flushed(position())),
        Step::Note(Note::LostPower(position())),
        Step::Note(Note::MadeGood(position())),
        Step::Note(Note::Turned(position())),
        Step::Note(Note::Cut),
        Step::Note(Note::Overwritten { files: vec![A], is_all: true }),
    ]
}

#[test]
fn what_only_replicas_log_keeps_its_golden_bytes() {
    let golden = [
        "150a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a",
        "160a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a03010aac020101ac02",
        "1700",
        "170101010a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a",
        "1702010101ac02",
        "170301ac02",
        "170401ac02",
        "170501ac02",
        "170601ac02",
        "170701ac02",
        "1708",
        "1709010a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a01",
    ];
    let hex =
        |step: &Step| -> String { postcard::to_vec(step).unwrap().iter().map(|byte| format!("{byte:02x}")).collect() };
    assert_eq!(steps_of_replicas().iter().map(hex).collect::<Vec<_>>(), golden);
}

/// The bytes of these steps, in their order, as later versions have to read them.
const GOLDEN: [&str; 21] = [
    "000a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a016d0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a02ff0301020304017401010100",
    "010a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a016d0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0101ac02ed0b010203010109",
    "020a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b016c",
    "030a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b017500",
    "040a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a",
    "050a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a01660b0b0b0b0b0b0b0b0b0b0b0b0b0b0b\
     0b0174010b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b01",
    "060a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a01660b0b0b0b0b0b0b0b0b0b0b0b0b0b0b\
     0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0174",
    "070a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b017401ac02",
    "080a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0101ac02ed0b010203010109",
    "090a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a01630b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b",
    "0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0102",
    "0b0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a01a40300010501ac0201010500",
    "0c0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a06757365722e78010176",
    "0d0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0aac020501",
    "0e0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0101ac02",
    "0f07070707070707070707070707070707010206000a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a016e010b0b0b0b0b0b0b0b0b0b\
     0b0b0b0b0b0b0300000a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a016f00020b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b00000a0a0a\
     0a0a0a0a0a0a0a0a0a0a0a0a0a017000010b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b03010a0a0a0a0a0a0a0a0a0a0a0a0a0a0a\
     0a01640b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b020b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0a0a0a0a0a0a0a0a0a0a0a0a0a0a\
     0a0a01660b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0174030b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b",
    "10070707070707070707070707070707070106000a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a016e010b0b0b0b0b0b0b0b0b0b0b\
     0b0b0b0b0b0300000a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a016f00020b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b00000a0a0a0a\
     0a0a0a0a0a0a0a0a0a0a0a0a017000010b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b03010a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a\
     01640b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b020b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a\
     0a01660b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0174030b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b020001020101",
    "11070707070707070707070707070707070102000a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0102010b0b0b0b0b0b0b0b0b0b0b\
     0b0b0b0b0b00",
    "1207070707070707070707070707070707010201030b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b010a0a0a0a0a0a0a0a0a0a0a0a\
     0a0a0a0a010b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b016301ac02",
    "1307070707070707070707070707070707",
    "1407070707070707070707070707070707",
];

#[test]
fn every_step_keeps_its_golden_bytes() {
    let steps = [steps_on_names(), steps_on_contents(), steps_of_transactions()].concat();
    assert_eq!(steps.len(), GOLDEN.len());
    for (number, (step, golden)) in steps.iter().zip(GOLDEN).enumerate() {
        let bytes = postcard::to_vec(step).unwrap();
        assert_eq!(usize::from(bytes[0]), number, "{step}: a step keeps its number, and none is left out here");
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, golden, "{step}");
        assert_eq!(&postcard::from_bytes::<Step>(&bytes).unwrap(), step);
    }
}

#[test]
fn the_step_for_coded_rows_keeps_its_golden_bytes() {
    let (mtime, page) = (Timestamp { sec: 5, nsec: 300 }, Some((2, Some(vec![9]))));
    let bytes = postcard::to_vec(&Step::Rows { gfid: A, mtime, capability: None, page }).unwrap();
    assert_eq!(bytes, [&[26][..], &A, &[10, 172, 2, 0, 1, 2, 1, 1, 9]].concat());
}

#[test]
fn an_outcome_keeps_its_golden_bytes() {
    let outcome = Outcome {
        object: Some((A, SetId(1))),
        parent: None,
        new_parent: Some((B, SetId(2))),
        written: Some((5, 300)),
        aborted: true,
    };
    let hex: String = postcard::to_vec(&outcome).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex, "010a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0a0100010b0b0b0b0b0b0b0b0b0b0b0b0b0b0b0b020105ac0201");
}
