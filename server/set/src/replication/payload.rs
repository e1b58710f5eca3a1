//! What goes with an effect from the primary to the other members, and how messages between members are written: the
//! bytes of writes and of heals lie beside the message, so that they are not copied into it.

use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::spliced::Spliced;
use brickfs_records::effect::Effect;
use brickfs_replication::forwarding::Forwarded;
use brickfs_replication::message::{Message, Ordered, ToMember};
use brickfs_store::checksums::{DamagedPiece, received};
use bytes::Bytes;
use std::sync::Arc;

/// An effect as it travels.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Payload {
    /// The record of the log.
    pub effect: Effect,
    /// The file's mtime after a write at the primary, by whose clock it goes on all members.
    pub mtime: Option<Timestamp>,
    /// The pieces that were damaged when the data of a write was read from its file again.
    pub damaged: Vec<DamagedPiece>,
}

/// The bytes of a `Payload`, with the data of a write behind it.
pub fn encode_payload(effect: &Effect, mtime: Option<Timestamp>, data: Option<&Bytes>) -> Result<Spliced, Errno> {
    match data {
        Some(data) if received::can_be_kept(data) => {
            Ok(Spliced::new(encode_with_damage(effect, mtime, &[], None)?, data.clone()))
        }
        _ => encode_with_damage(effect, mtime, &[], data).map(Spliced::from),
    }
}

/// The same with damaged pieces. They end the head, and are left out if there are none, as in older releases.
pub fn encode_with_damage(
    effect: &Effect,
    mtime: Option<Timestamp>,
    damaged: &[DamagedPiece],
    data: Option<&Bytes>,
) -> Result<Bytes, Errno> {
    let head = match damaged {
        [] => postcard::to_vec(&(effect, mtime)),
        _ => postcard::to_vec(&(effect, mtime, damaged)),
    };
    let head = head.map_err(|_| Errno::EIO)?;
    let length = u32::try_from(head.len()).map_err(|_| Errno::EFBIG)?;
    let mut bytes = Vec::with_capacity(4 + head.len() + data.map_or(0, Bytes::len));
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(&head);
    bytes.extend_from_slice(data.map_or(&[][..], |data| data));
    Ok(bytes.into())
}

/// Where the data begin.
fn data_start(bytes: &Bytes) -> Result<usize, Errno> {
    let length = bytes.get(..4).and_then(|length| length.try_into().ok()).ok_or(Errno::EPROTO)?;
    Ok(4 + usize::try_from(u32::from_le_bytes(length)).map_err(|_| Errno::EPROTO)?)
}

/// The same bytes without the data. Nothing is read of them: this is done for every effect on every member.
pub fn without_data(bytes: &Bytes) -> Result<Bytes, Errno> {
    let head = bytes.get(..data_start(bytes)?).ok_or(Errno::EPROTO)?;
    Ok(if head.len() == bytes.len() { bytes.clone() } else { Bytes::copy_from_slice(head) })
}

/// Reads them.
pub fn decode_payload(bytes: &Bytes) -> Result<(Payload, Bytes), Errno> {
    let end = data_start(bytes)?;
    let head = bytes.get(4..end).ok_or(Errno::EPROTO)?;
    let ((effect, mtime), rest) = postcard::take_from_bytes(head).map_err(|_| Errno::EPROTO)?;
    let damaged = if rest.is_empty() { Vec::new() } else { postcard::from_bytes(rest).map_err(|_| Errno::EPROTO)? };
    Ok((Payload { effect, mtime, damaged }, bytes.slice(end..)))
}

/// A message, and the bytes that lie beside it.
pub fn encode_message(message: &Message) -> Result<(Vec<u8>, Spliced), Errno> {
    let none = Bytes::new();
    let (head, beside) = match message {
        Message::ToMember(stream, ToMember::Apply { effect, is_dropped, acked }) => {
            let apply = ToMember::Apply { effect: without_payload(effect), is_dropped: *is_dropped, acked: *acked };
            (postcard::to_vec(&Message::ToMember(*stream, apply)), effect.payload.clone())
        }
        Message::Forwarded(forwarded) => {
            let head = Forwarded { effect: without_payload(&forwarded.effect), ..forwarded.clone() };
            (postcard::to_vec(&Message::Forwarded(head)), forwarded.effect.payload.clone())
        }
        Message::ToMember(stream, ToMember::Heal { position, key, content }) => {
            let heal = ToMember::Heal { position: *position, key: key.clone(), content: none };
            (postcard::to_vec(&Message::ToMember(*stream, heal)), content.clone().into())
        }
        other => (postcard::to_vec(other), none.into()),
    };
    Ok((head.map_err(|_| Errno::EPROTO)?, beside))
}

fn without_payload(effect: &Ordered) -> Arc<Ordered> {
    Arc::new(Ordered { payload: Spliced::default(), ..effect.clone() })
}

/// Reads a message.
pub fn decode_message(head: &[u8], beside: Bytes) -> Result<Message, Errno> {
    let mut message: Message = postcard::from_bytes(head).map_err(|_| Errno::EPROTO)?;
    match &mut message {
        Message::ToMember(_, ToMember::Apply { effect, .. }) | Message::Forwarded(Forwarded { effect, .. }) => {
            Arc::get_mut(effect).ok_or(Errno::EPROTO)?.payload = beside.into();
        }
        Message::ToMember(_, ToMember::Heal { content, .. }) => *content = beside,
        _ => {}
    }
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::{BrickId, Gfid};
    use brickfs_common::replicate::position::Position;
    use brickfs_replication::key::Key;
    use brickfs_replication::message::{Acked, Stream};

    fn effect() -> Effect {
        let (steps, outcome) = (Vec::new(), Default::default());
        Effect {
            position: Position { epoch: 1, seq: 7 },
            time: Timestamp::default(),
            client: [1; 16],
            request: 9,
            steps,
            outcome,
        }
    }

    #[test]
    fn an_effect_travels_with_its_data() {
        let payload = Payload { effect: effect(), mtime: Some(Timestamp { sec: 1, nsec: 2 }), damaged: Vec::new() };
        let data = Bytes::from_static(b"data");
        let with_data = encode_payload(&payload.effect, payload.mtime, Some(&data)).unwrap().joined();
        assert_eq!(decode_payload(&with_data).unwrap(), (payload.clone(), data));
        let bytes = encode_payload(&payload.effect, payload.mtime, None).unwrap().joined();
        assert_eq!((without_data(&with_data), without_data(&bytes)), (Ok(bytes.clone()), Ok(bytes.clone())));
        assert_eq!(decode_payload(&bytes).unwrap(), (payload, Bytes::new()));
        for cut in 0..bytes.len() {
            let cut = bytes.slice(..cut);
            assert!(decode_payload(&cut).is_err() && without_data(&cut).is_err(), "cut at {}", cut.len());
        }
    }

    #[test]
    fn only_data_from_the_network_is_kept_without_a_copy_and_it_is_encoded_alike() {
        let mut data = Bytes::from(vec![7; 1 << 19]);
        let copied = encode_payload(&effect(), None, Some(&data)).unwrap();
        assert!(data.is_unique());
        received::register(&mut data, 0, || false);
        let kept = encode_payload(&effect(), None, Some(&data)).unwrap();
        assert!(postcard::to_vec(&kept) == postcard::to_vec(copied.front()));
        assert_eq!(without_data(kept.front()), without_data(copied.front()));
        assert_eq!(kept.into_buf().last_ref().as_ptr(), data.as_ptr());
    }

    #[test]
    fn bytes_lie_beside_their_message() {
        let key = Key::Object { gfid: Gfid([3; 16]) };
        let (position, payload) = (Position { epoch: 1, seq: 7 }, Bytes::from_static(b"a payload").into());
        let effect = Ordered { position, keys: vec![key.clone()], after: vec![position], request: None, payload };
        let (effect, acked, stream) =
            (Arc::new(effect), Acked::default(), Stream { epoch: 1, run: 2, number: 3, member: 4 });
        let apply = ToMember::Apply { effect: effect.clone(), is_dropped: true, acked: Some(acked) };
        let (primary, onward) = (BrickId([1; 16]), vec![(BrickId([2; 16]), stream)]);
        let forwarded = Message::Forwarded(Forwarded { primary, stream, onward, effect, acked });
        let heal = ToMember::Heal { position, key, content: Bytes::from_static(b"content") };
        let direct = [apply, heal, ToMember::Begin].map(|message| Message::ToMember(stream, message));
        for message in direct.into_iter().chain([forwarded]) {
            let (head, beside) = encode_message(&message).unwrap();
            let beside = beside.joined();
            assert!(beside.is_empty() || !head.windows(beside.len()).any(|part| part == beside));
            assert_eq!(decode_message(&head, beside).unwrap(), message);
        }
        assert!(decode_message(&[200], Bytes::new()).is_err());
    }
}
