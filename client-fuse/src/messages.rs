//! Messages between the processes of a mount, which may be of different releases: JSON, with descriptors, on Unix sockets.

use anyhow::{Context as _, ensure};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage};
use rustix::net::{SendFlags, recvmsg, sendmsg};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

const BYTES_MAX: usize = 16 << 10;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(8));

/// Sends a message in one piece.
pub fn send(socket: impl AsFd, message: &impl Serialize, descriptors: &[BorrowedFd<'_>]) -> anyhow::Result<()> {
    let (bytes, mut space) = (serde_json::to_vec(message)?, [MaybeUninit::uninit(); CONTROL_BYTES]);
    let mut control = SendAncillaryBuffer::new(&mut space);
    ensure!(
        descriptors.is_empty() || control.push(SendAncillaryMessage::ScmRights(descriptors)),
        "too many descriptors"
    );
    rustix::io::retry_on_intr(|| sendmsg(&socket, &[IoSlice::new(&bytes)], &mut control, SendFlags::NOSIGNAL))?;
    Ok(())
}

/// Receives one message. On a stream, the sender must wait for an answer before it sends the next.
pub fn receive<T: DeserializeOwned>(socket: impl AsFd) -> anyhow::Result<(T, Vec<OwnedFd>)> {
    let (mut bytes, mut space) = (vec![0; BYTES_MAX], [MaybeUninit::uninit(); CONTROL_BYTES]);
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let receive = || recvmsg(&socket, &mut [IoSliceMut::new(&mut bytes)], &mut control, RecvFlags::CMSG_CLOEXEC);
    let length = rustix::io::retry_on_intr(receive)?.bytes;
    let mut descriptors = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            descriptors.extend(received);
        }
    }
    ensure!(length > 0, "the connection was closed");
    Ok((serde_json::from_slice(&bytes[..length]).context("cannot understand the message")?, descriptors))
}
