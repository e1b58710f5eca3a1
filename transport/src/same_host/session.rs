//! The server's end of the same-host fast paths of one session.

use crate::same_host::calls::Calls;
use crate::same_host::descriptors::Outbox;
use crate::same_host::polling::Activity;
use crate::same_host::ring::Outlet;
use crate::same_host::shared_buffer::Lender;
use crate::same_host::unix_socket::Peer;
use brickfs_common::fop::{FEATURE_LENT_DATA, FEATURE_RINGS};
use brickfs_proto::v1::reply::Answer;
use brickfs_proto::v1::{Call, Op, Reply};
use futures::Stream;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tonic::{Extensions, Status};

/// The fast paths of one session. For a client on another host it has none, and every message uses the stream unchanged.
/// Clones share their state.
#[derive(Clone)]
pub struct SameHost {
    /// Present if the client is connected to the Unix socket.
    descriptors: Option<Arc<Outbox>>,
    buffer: Option<Arc<Lender>>,
    /// Locked while a reply is put into the ring or the stream, so that both agree on the order.
    reply_ring: Option<Arc<Mutex<Outlet>>>,
}

impl SameHost {
    /// The state before the session handshake, given the extensions of the request that opened the stream.
    pub fn of_connection(extensions: &Extensions) -> SameHost {
        let descriptors = extensions.get::<Peer>().map(|peer| peer.outbox.clone());
        SameHost { descriptors, buffer: None, reply_ring: None }
    }

    /// Whether the client is connected to the Unix socket.
    pub fn is_local(&self) -> bool {
        self.descriptors.is_some()
    }

    /// Sets up the fast paths that the client's `features` allow, and announces them in `welcome`. Returns the state for
    /// the rest of the session, and the session's requests. `welcome` itself must still be sent through `self`.
    pub fn negotiate<S: Stream<Item = Result<Call, Status>> + Unpin>(
        &self,
        features: u64,
        welcome: &mut Reply,
        stream: S,
        activity: &Activity,
    ) -> (SameHost, Calls<S>) {
        let buffer = self.share_buffer(features, welcome);
        let (reply_ring, call_ring) = buffer.as_ref().and_then(Lender::ring_ends).unzip();
        let negotiated = SameHost {
            descriptors: self.descriptors.clone(),
            buffer: buffer.map(Arc::new),
            reply_ring: reply_ring.map(|ring| Arc::new(Mutex::new(ring))),
        };
        (negotiated, Calls::new(stream, call_ring, activity))
    }

    fn share_buffer(&self, features: u64, welcome: &mut Reply) -> Option<Lender> {
        let descriptors = self.descriptors.as_ref().filter(|_| features & FEATURE_LENT_DATA != 0)?;
        match Lender::lend(features & FEATURE_RINGS != 0) {
            Ok((buffer, memory)) => {
                welcome.descriptor = descriptors.pass(memory)?;
                Some(buffer)
            }
            Err(error) => {
                tracing::warn!("cannot create a shared-memory buffer, so data goes over the socket: {error}");
                None
            }
        }
    }

    /// Resolves a request's reference to the shared-memory buffer: a write gets its data, and the slot of a read is
    /// remembered for the reply. An error must end the session.
    pub fn resolve_call(&self, call: &mut Call) -> Result<(), Status> {
        if call.lent_length == 0 {
            return Ok(());
        }
        let outside = || Status::invalid_argument("a request refers to data outside the shared-memory buffer");
        let buffer = self.buffer.as_ref().ok_or_else(outside)?;
        if call.op() == Op::Read {
            return buffer
                .note_room(call.request, call.lent_offset, call.lent_length)
                .then_some(())
                .ok_or_else(outside);
        }
        call.data = buffer.bytes(call.lent_offset, call.lent_length).ok_or_else(outside)?;
        Ok(())
    }

    /// Moves a reply's data into the slot that its request named.
    pub fn prepare_reply(&self, reply: &mut Reply) {
        if let Some(buffer) = &self.buffer {
            let data: &[u8] = if let Some(Answer::Data(data)) = &reply.answer { data } else { &[] };
            let length = buffer.put(reply.request, data);
            if length > 0 {
                (reply.answer, reply.lent_length) = (None, length);
            }
        }
    }

    /// Sends a message through the ring if possible, and otherwise hands it to `to_stream`, which must not block.
    pub fn send(&self, message: Result<Reply, Status>, to_stream: impl FnOnce(Result<Reply, Status>)) {
        let mut ring = self.lock_reply_ring();
        if let (Some(ring), Ok(reply)) = (&mut ring, &message)
            && ring.offer(reply)
        {
            return;
        }
        to_stream(message);
    }

    /// Records that the session ends with an error. The client takes no reply that is put into the ring afterwards.
    pub fn fail(&self) {
        if let Some(mut ring) = self.lock_reply_ring() {
            ring.pass_by();
        }
    }

    fn lock_reply_ring(&self) -> Option<MutexGuard<'_, Outlet>> {
        self.reply_ring.as_ref().map(|ring| ring.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::same_host::shared_buffer::Borrowed;
    use brickfs_common::fop::PIECE_BYTES;
    use std::os::fd::OwnedFd;

    /// Runs the handshake, and maps the memory that a client would receive.
    fn handshake(is_local: bool, features: u64) -> (SameHost, Option<Borrowed>) {
        let (mut extensions, outbox) = (Extensions::new(), Arc::<Outbox>::default());
        if is_local {
            extensions.insert(Peer { credentials: None, outbox: outbox.clone() });
        }
        let (mut welcome, mut client) = (Reply::default(), None);
        let connection = SameHost::of_connection(&extensions);
        let (session, _) = connection.negotiate(features, &mut welcome, futures::stream::empty(), &Activity::default());
        let receive = |files: &[OwnedFd]| {
            client = files.first().map(|memory| Borrowed::map(memory.try_clone().unwrap()).unwrap());
            Ok(1)
        };
        outbox.send(receive).unwrap();
        assert_eq!(welcome.descriptor != 0, client.is_some());
        (session, client)
    }

    fn uses_stream(session: &SameHost, reply: Reply) -> bool {
        let mut is_streamed = false;
        session.send(Ok(reply), |_| is_streamed = true);
        is_streamed
    }

    #[test]
    fn a_session_without_a_buffer_uses_the_stream_and_refuses_references_to_one() {
        for (is_local, features) in [(false, FEATURE_LENT_DATA | FEATURE_RINGS), (true, 0)] {
            let (session, client) = handshake(is_local, features);
            assert!(client.is_none() && uses_stream(&session, Reply::default()));
            assert!(session.resolve_call(&mut Call::default()).is_ok());
            assert!(session.resolve_call(&mut Call { lent_length: 1, ..Call::default() }).is_err());
        }
    }

    #[test]
    fn the_data_of_a_read_arrives_in_the_slot_that_the_request_named() {
        let (session, client) = handshake(true, FEATURE_LENT_DATA);
        let mut client = client.unwrap();
        let (lent_offset, lent_length) = (client.take_slot(7, PIECE_BYTES).unwrap().offset, PIECE_BYTES as u32);
        let mut call = Call { request: 7, op: Op::Read.into(), lent_offset, lent_length, ..Call::default() };
        session.resolve_call(&mut call).unwrap();
        let mut reply = Reply { request: 7, answer: Some(Answer::Data("data".into())), ..Reply::default() };
        session.prepare_reply(&mut reply);
        assert_eq!(reply.answer, None);
        assert_eq!(client.take_data(7, reply.lent_length).unwrap(), "data");
        assert!(session.resolve_call(&mut Call { lent_offset: u32::MAX, ..call }).is_err());
    }

    #[test]
    fn the_ring_delivers_no_reply_that_follows_an_error() {
        let (session, client) = handshake(true, FEATURE_LENT_DATA | FEATURE_RINGS);
        let (_, mut replies) = client.unwrap().ring_ends().unwrap();
        replies.set_looking(true);
        assert!(!uses_stream(&session, Reply::default()));
        assert_eq!(replies.take(), Ok(Some(Reply::default())));
        session.fail();
        assert!(!uses_stream(&session, Reply::default()));
        assert_eq!(replies.take::<Reply>(), Ok(None));
    }
}
