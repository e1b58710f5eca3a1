//! Stores a text in a file of a volume and reads it back, without a mount: `released_api SOCKET VOLUME NAME TEXT`.
//!
//! This program is written against release 0.2.0, and must compile unchanged with every later release.

#[macro_use]
mod types;
mod types_0_4;
mod types_0_5;

use anyhow::{Context as _, bail};
use brickfs_client::volume::{Caller, ConnectError, ConnectOptions, Target, Volume};
use brickfs_common::fop::{Answer, Fop, Making, ObjectRef, WriteFlags};
use brickfs_common::locks::{LockKind, LockRange};
use brickfs_common::name::Name;
use std::time::Duration;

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
