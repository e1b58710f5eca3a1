//! Stores a text in a file of a volume and reads it back, without a mount: `released_api SOCKET VOLUME NAME TEXT`.
//!
//! This program is written against release 0.2.0, and must compile unchanged with every later release. It names every field
//! of the structs that it uses, so a new field breaks it. Carry new data in a new type or behind a method instead.

use anyhow::{Context as _, bail};
use brickfs_client::probe::ClockOffset;
use brickfs_client::security::accept::{Limits, Remote};
use brickfs_client::security::authority::Grant;
use brickfs_client::security::installed::Installed;
use brickfs_client::security::role::{Holder, PeerIdentity};
use brickfs_client::security::token::Token;
use brickfs_client::volume::{Caller, ConnectError, ConnectOptions, Target, Volume};
use brickfs_client::write_behind::{Change, Piece, Setting, Waiter, Write};
use brickfs_common::attr::{Attr, SetAttr, StatFs, Timestamp};
use brickfs_common::cluster::map::{Incoming, MemberMap, SetMap, VolumeMap};
use brickfs_common::fop::{Answer, DirEntry, Fop, FopReply, Making, ObjectRef, RenameFlags, WriteFlags};
use brickfs_common::locks::{HeldLock, LockKind, LockRange};
use brickfs_common::name::Name;
use std::time::Duration;

/// Compiles only if each struct has exactly these fields.
macro_rules! released_structs {
    ($($name:ident $(<$parameter:ty>)? { $($field:ident),+ })+) => {
        $(const _: fn($name $(<$parameter>)?) = |$name { $($field: _),+ }| ();)+
    };
}

released_structs! {
    FopReply { request, result, attr, parent, new_parent, descriptor, opened, go_to, homes, answered_by, loss, others }
    Attr {
        gfid, home, kind, perm, uid, gid, nlink, size, blocks, rdev, atime, mtime, ctime, btime, project, has_capability,
        has_acl, change
    }
    Timestamp { sec, nsec }
    SetAttr { perm, uid, gid, size, atime, mtime, kill_suidgid }
    StatFs { total_bytes, free_bytes, available_bytes, total_inodes, free_inodes }
    DirEntry { name, cookie, gfid, kind, attr }
    RenameFlags { no_replace, exchange, whiteout }
    HeldLock { range, kind, pid }
    VolumeMap { cluster, id, name, root_home, sets, layout, options, elastic, stripes }
    SetMap { id, epoch, primary, in_sync, members, catching_up, held, last_reset, least, left, incoming, fresh, added, recalled }
    MemberMap { brick, incarnation, node, node_name, path }
    Incoming { member, replaces, since_ms }
    Write<()> { ino, handle, object, caller, offset, data, flags, answered, piece_bytes, answer }
    Piece { ino, id, handle, object, caller, offset, data, flags }
    Change { ino, handle, object, caller, set }
    Setting { number, change }
    Waiter<()> { range, pid, since, answer }
    ClockOffset { min_ms, max_ms }
    Holder { role, id }
    PeerIdentity { cluster, role, id, serial, not_after_s }
    Grant { holder, serial, lifetime }
    Token { authority_hash, secret, addresses }
    Limits { handshake_timeout, handshakes_max, handshakes_per_s, connections_max, of_client_max, strangers_max, stranger_time }
    Remote { identity, address }
    Installed { file, bundle }
}

fn connect(socket: &str, volume: &str) -> anyhow::Result<Volume> {
    let (target, timeout) = (Target::Sockets(vec![socket.into()]), Some(Duration::from_secs(30)));
    match Volume::connect(ConnectOptions { target, volume: volume.to_owned(), timeout, poll: false }) {
        Ok(volume) => Ok(volume),
        Err(ConnectError::NoServer { path, reason }) => bail!("no brickd at {}: {reason}", path.display()),
        Err(ConnectError::NoNode { node, reason }) => bail!("node {node}: {reason}"),
        Err(ConnectError::NoAddress(reason) | ConnectError::Refused(reason)) => bail!(reason),
        Err(error @ (ConnectError::Removed | ConnectError::BadMap(_) | ConnectError::Runtime(_))) => Err(error.into()),
    }
}

fn describe(answer: Answer) -> String {
    match answer {
        Answer::Done => "done".to_owned(),
        Answer::Data(data) => format!("read {:?}", String::from_utf8_lossy(&data)),
        Answer::Written { count, offset } => format!("wrote {count} bytes at {offset}"),
        other @ (Answer::Entries { entries: _, end: _ }
        | Answer::Space(_)
        | Answer::Offset(_)
        | Answer::InTheWay(_)) => {
            format!("{other:?}")
        }
    }
}

fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let [_, socket, volume, name, text] = &args[..] else { bail!("usage: released_api SOCKET VOLUME NAME TEXT") };
    let (volume, caller) = (connect(socket, volume)?, Caller { uid: 0, gid: 0, pid: 0 });

    let (name, making) = (Name::new(name.clone())?, Making::File { open: true, exclusive: true, truncate: false });
    let made = volume.call(caller, Fop::Make { parent: volume.root(), name, making, perm: 0o644, umask: 0 });
    made.result?;
    let object = made.attr.map(|attr| ObjectRef { gfid: attr.gfid, home: attr.home }).context("no attributes")?;

    let lock = |kind| Fop::Lock { object, owner: 1, range: LockRange::ALL, kind, pid: 0, waits: true };
    let flags = WriteFlags { append: false, kill_priv: false, sync: false };
    for fop in [
        lock(Some(LockKind::Exclusive)),
        Fop::Write { object, offset: 0, data: text.clone().into(), flags },
        Fop::Fsync { object, data_only: false },
        Fop::Read { object, offset: 0, size: text.len().try_into()?, wants_descriptor: false },
        lock(None),
        Fop::Release { object },
    ] {
        println!("{}", describe(volume.call(caller, fop).result?));
    }
    volume.shutdown();
    Ok(())
}
