//! Tests of a ring with a channel as its stream: ordering, wake-ups and corrupt records.

use super::*;
use brickfs_proto::v1::Call;
use std::sync::mpsc;
use std::time::{Duration, Instant};

fn ends() -> (Outlet, Inlet) {
    let mapping = Arc::new(Mapping::make(RING_BYTES).unwrap().0);
    (Outlet::new(Ring::at(mapping.clone(), 0)), Inlet::new(Ring::at(mapping, 0)))
}

fn call(request: u64, length: usize) -> Call {
    Call { request, data: (0..length).map(|n| (n as u64 + request) as u8).collect(), ..Call::default() }
}

#[test]
fn the_ring_is_for_small_messages_whose_receiver_looks_while_there_is_room() {
    let (mut outlet, mut inlet) = ends();
    assert!(!outlet.offer(&call(1, 0)), "nobody looks");
    inlet.set_looking(true);
    assert!(!outlet.offer(&call(2, MESSAGE_MAX_BYTES)));
    let put = (3..10).take_while(|request| outlet.offer(&call(*request, 60 << 10))).count();
    assert_eq!(put, 4, "no more have room");
    for _ in 0..2 {
        assert!(inlet.take::<Call>() == Ok(None) && inlet.expects_streamed(), "the stream's come first");
        inlet.note_streamed();
    }
    inlet.set_looking(false);
    (3..7).for_each(|request| assert_eq!(inlet.take(), Ok(Some(call(request, 60 << 10)))));
    assert!(outlet.is_streaming());
    inlet.note_streamed();
    assert!(!outlet.is_streaming());
    assert!(inlet.is_empty() && !inlet.expects_streamed() && !outlet.offer(&call(8, 0)));
}

/// What the receiver does during a round of three messages.
#[derive(Clone, Copy, PartialEq)]
enum Receiver {
    /// It polls from before the round until its end, so all messages use the ring.
    Polls,
    /// It has stopped polling before the round, so all messages use the stream.
    Sleeps,
    /// It stops polling at a random moment. The scheduler decides the path, and may choose the same one in every round.
    Races,
}

impl Receiver {
    fn during(request: u64) -> Receiver {
        match request / 3 % 20 {
            1 => Receiver::Polls,
            2 => Receiver::Sleeps,
            _ => Receiver::Races,
        }
    }
}

#[test]
fn a_receiver_that_stops_and_sleeps_at_any_moment_gets_each_message_once_and_in_order() {
    const COUNT: u64 = 30_000;
    let length_of = |request: u64| (request * 7919 % 1500) as usize;
    let (mut outlet, mut inlet) = ends();
    let ((stream, streamed), (answer, answers)) = (mpsc::channel(), mpsc::channel());
    let sender = std::thread::spawn(move || {
        for call in (0..COUNT).map(|request| call(request, length_of(request))) {
            let waits = call.request % 3 == 2;
            if !outlet.offer(&call) {
                stream.send(call).unwrap();
            }
            if waits {
                answers.recv().unwrap(); // so that no later message makes up for a wake-up that is lost
            }
        }
        outlet
    });
    let (mut from_stream, mut by_ring_count) = (None, 0);
    for request in 0..COUNT {
        let receiver = Receiver::during(request);
        let mut looks_left = if receiver == Receiver::Races { rand::random_range(0..200) } else { 0 };
        let deadline = Instant::now() + Duration::from_secs(30);
        let next = loop {
            inlet.set_looking(receiver == Receiver::Polls || looks_left > 0);
            if let Some(call) = inlet.take().unwrap() {
                by_ring_count += 1;
                break call;
            }
            if receiver == Receiver::Polls {
                assert!(Instant::now() < deadline, "message {request} did not use the ring");
                std::thread::yield_now();
                continue;
            }
            if let Some(call) = from_stream.take() {
                inlet.note_streamed();
                break call;
            }
            from_stream = match looks_left {
                0 => Some(streamed.recv_timeout(Duration::from_secs(30)).expect("a wake-up was lost")),
                _ => streamed.try_recv().ok(),
            };
            looks_left -= i32::from(looks_left > 0);
        };
        assert_eq!(next, call(request, length_of(request)));
        if request % 3 == 2 {
            // The sender waits for the answer, so it sees this before it begins the next round.
            match Receiver::during(request + 1) {
                Receiver::Polls => inlet.set_looking(true),
                Receiver::Sleeps => inlet.set_looking(false),
                Receiver::Races => {}
            }
            answer.send(()).unwrap();
        }
    }
    assert!(sender.join().unwrap().tail > ROOM_BYTES as u64 && by_ring_count < COUNT, "both ways, and round the ring");
}

#[test]
fn nonsense_of_the_other_side_is_refused() {
    let spoil = |tail: u64, record: &[u8]| {
        let (outlet, mut inlet) = ends();
        outlet.ring.write(0, record);
        outlet.ring.word(Word::Tail).store(tail, Ordering::Release);
        inlet.take::<Call>()
    };
    assert_eq!(spoil(10, &[2, 0, 0, 0, 0, 0, 0, 0, 8, 1]), Ok(Some(call(1, 0))));
    assert_eq!(spoil(9, &[2, 0, 0, 0, 0, 0, 0, 0, 8, 1]), Err(Spoiled), "it ends behind the tail");
    assert_eq!(spoil(10, &[2, 0, 0, 0, 0, 0, 0, 0, 255, 255]), Err(Spoiled), "no call");
    assert_eq!(spoil(ROOM_BYTES as u64, &[255; 4]), Err(Spoiled), "too long");
    assert_eq!(spoil(u64::MAX, &[]), Err(Spoiled), "more than there is room for");
    let (mut outlet, mut inlet) = ends();
    inlet.set_looking(true);
    inlet.ring.word(Word::Head).store(1 << 40, Ordering::Release);
    assert!(!outlet.offer(&call(1, 0)), "more was taken than put");
}
