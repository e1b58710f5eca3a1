//! A line: one TLS connection between two nodes that carries frames both ways, and nothing else. What members and sets say to
//! each other goes over lines, because every change of a file waits for it and HTTP/2 would take longer than TCP and TLS together
//! (`docs/internals/transport.md`). It has the port, the certificates and the table of rules of gRPC; the handshake tells them apart (ALPN).
//!
//! ```text
//! frame:  length of head | length of what lies beside | head | beside      lengths: u32, little-endian
//! beat:   a frame of which both are empty
//! ```
//!
//! TCP waits for minutes before it gives up on a cable or a frozen machine. So both ends send beats, and who reads nothing for
//! 2 s ends the line. What was on its way is lost then.

use brickfs_common::ids::NodeId;
use brickfs_common::spliced::Spliced;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// From one beat to the next.
const BEAT: Duration = Duration::from_millis(400);
/// Own beats in a row between which nothing may come. They are counted, not timed: a process that has stood still blames nobody.
const SILENT_BEATS_MAX: u32 = 4;
/// From a connection that could not be made to the next try.
const AGAIN_AFTER: Duration = Duration::from_millis(50);
/// Of the two lengths.
const LENGTHS_BYTES: usize = 8;
/// Small frames are written and read together up to so many bytes: a record of TLS (RFC 8446, 5.1).
const BATCH_BYTES: usize = 16 << 10;
/// The reader lets others have their turn after so many frames, or a large one: their answers are not to wait for all that
/// has come, nor are others whom this thread serves.
const TURN_FRAMES: u32 = 16;
/// With less room than this for what is read, there is made more.
const ROOM_MIN_BYTES: usize = 1 << 10;

/// One message.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Frame {
    /// What it says.
    pub head: Bytes,
    /// Data that go with it, and are not copied into it.
    pub beside: Spliced,
    /// The protocol version that introduced the message; not transmitted. Frames are queued before the connection has negotiated
    /// its version, so the writer drops those that are too new for it.
    pub needs_version: u32,
    /// The writer drops it if it is still in the queue at this time.
    pub expires: Option<Instant>,
}

impl Frame {
    /// Bytes of both parts.
    pub fn size(&self) -> usize {
        self.head.len() + self.beside.len()
    }
}

/// The frames that wait to be written to a line. It ends when its last sender is dropped, and closes when it ends.
pub struct Queue {
    frames: mpsc::Receiver<Frame>,
    beats: mpsc::WeakSender<Frame>,
}

/// A queue of so many frames. Who sends sees to it that a frame is not larger than the other end takes.
pub fn queue(frames_max: usize) -> (mpsc::Sender<Frame>, Queue) {
    let (sender, frames) = mpsc::channel(frames_max);
    let beats = sender.downgrade();
    (sender, Queue { frames, beats })
}

/// Writes what is queued and hands what comes to `take`, one frame after the other, until the line ends; answers why it has.
pub async fn run<F: Future<Output = ()>>(
    connection: impl AsyncRead + AsyncWrite,
    version: u32,
    queue: Queue,
    frame_max_bytes: usize,
    take: impl FnMut(Frame) -> F,
) -> io::Error {
    let (reader, writer) = tokio::io::split(connection);
    let silent_beats = AtomicU32::new(0);
    // Each has the first turn in its turn: a reader that is never idle does not starve the writer.
    let ended = tokio::try_join!(
        read(reader, frame_max_bytes, &silent_beats, take),
        write(writer, version, queue.frames),
        beat(queue.beats, &silent_beats)
    );
    let Err(error) = ended;
    error
}

/// The connection of a line that is being made, unless that fails; then the line stays for a moment, so that each message does
/// not try again.
pub async fn made<C>(node: NodeId, connecting: impl Future<Output = io::Result<C>>) -> Option<C> {
    let error = match connecting.await {
        Ok(connection) => return Some(connection),
        Err(error) => error,
    };
    tracing::debug!(%node, %error, "cannot open a peer connection");
    sleep(AGAIN_AFTER).await;
    None
}

/// What only ends by an error.
type Endless = io::Result<std::convert::Infallible>;

async fn read<F: Future<Output = ()>>(
    mut reader: impl AsyncRead + Unpin,
    frame_max_bytes: usize,
    silent_beats: &AtomicU32,
    mut take: impl FnMut(Frame) -> F,
) -> Endless {
    let (mut unread, mut taken_count) = (BytesMut::new(), 0);
    loop {
        while let Some(frame) = split_frame(&mut unread, frame_max_bytes)? {
            let size = frame.size();
            if size > 0 {
                take(frame).await;
                // Who has work in hand does not listen.
                silent_beats.store(0, Ordering::Relaxed);
            }
            taken_count += 1;
            if taken_count >= TURN_FRAMES || size > BATCH_BYTES {
                taken_count = 0;
                tokio::task::yield_now().await;
            }
        }
        if reader.read_buf(&mut unread).await? == 0 {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "the other node closed it"));
        }
        silent_beats.store(0, Ordering::Relaxed);
    }
}

/// Takes the first frame off what was read, or makes room for the rest of it.
fn split_frame(unread: &mut BytesMut, frame_max_bytes: usize) -> io::Result<Option<Frame>> {
    let Some(mut lengths) = unread.get(..LENGTHS_BYTES) else {
        if unread.capacity() - unread.len() < ROOM_MIN_BYTES {
            // A new one: that of a large frame is not kept for the small ones behind it.
            let rest = std::mem::replace(unread, BytesMut::with_capacity(BATCH_BYTES));
            unread.put(rest);
        }
        return Ok(None);
    };
    let (head, beside) = (lengths.get_u32_le() as usize, lengths.get_u32_le() as usize);
    if head.saturating_add(beside) > frame_max_bytes {
        return Err(io::Error::new(ErrorKind::InvalidData, format!("a frame of over {frame_max_bytes} bytes")));
    }
    let size = LENGTHS_BYTES + head + beside;
    if unread.len() < size {
        unread.reserve(size - unread.len());
        return Ok(None);
    }
    let mut frame = unread.split_to(size).freeze();
    frame.advance(LENGTHS_BYTES);
    Ok(Some(Frame { head: frame.split_to(head), beside: frame.into(), ..Frame::default() }))
}

async fn write(mut writer: impl AsyncWrite + Unpin, version: u32, mut frames: mpsc::Receiver<Frame>) -> Endless {
    let mut batch = Vec::new();
    while let Some(frame) = frames.recv().await {
        // A heartbeat takes its place, so that the batch is still flushed.
        let is_due = frame.expires.is_none_or(|expires| Instant::now() < expires);
        let frame = if frame.needs_version <= version && is_due { frame } else { Frame::default() };
        let size = frame.size();
        for length in [frame.head.len(), frame.beside.len()] {
            batch.put_u32_le(u32::try_from(length).map_err(io::Error::other)?);
        }
        let mut bytes = frame.head.chain(frame.beside.into_buf());
        if size <= BATCH_BYTES {
            batch.put(&mut bytes);
        }
        if bytes.has_remaining() || batch.len() >= BATCH_BYTES || frames.is_empty() {
            writer.write_all_buf(&mut bytes::Buf::chain(batch.as_slice(), bytes)).await?;
            writer.flush().await?;
            batch.clear();
        }
    }
    Err(io::Error::new(ErrorKind::ConnectionAborted, "it is no longer needed"))
}

async fn beat(beats: mpsc::WeakSender<Frame>, silent_beats: &AtomicU32) -> Endless {
    while silent_beats.fetch_add(1, Ordering::Relaxed) < SILENT_BEATS_MAX {
        sleep(BEAT).await;
        // Where there is no room, other frames tell that this end lives.
        if let Some(beats) = beats.upgrade() {
            let _ = beats.try_send(Frame::default());
        }
    }
    Err(io::Error::new(ErrorKind::TimedOut, "the other node stopped sending heartbeats"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::ready;
    use tokio::io::duplex;

    const MAX: usize = 1 << 20;

    fn frame(head: usize, beside: usize) -> Frame {
        let bytes = |count: usize| (0..count).map(|at| (at % 251) as u8).collect::<Vec<u8>>().into();
        Frame {
            head: bytes(head),
            beside: Spliced::new(bytes(beside / 3), bytes(beside - beside / 3)),
            ..Frame::default()
        }
    }

    #[tokio::test]
    async fn frames_of_all_sizes_come_whole_and_in_order_however_the_bytes_are_cut() {
        let sizes = [1, 7, 300, BATCH_BYTES - 1, BATCH_BYTES, BATCH_BYTES + 1, 100_000];
        let sent: Vec<Frame> =
            sizes.iter().flat_map(|size| [frame(*size, 0), frame(9, *size), frame(0, *size)]).collect();
        for pipe_bytes in [3, 4096, MAX] {
            let ((ours, theirs), (sender, ours_queue), (_idle, theirs_queue)) =
                (duplex(pipe_bytes), queue(99), queue(1));
            sent.iter().for_each(|frame| sender.try_send(frame.clone()).unwrap());
            drop(sender);
            let mut came = Vec::new();
            let take = |frame| {
                came.push(frame);
                ready(())
            };
            let ends =
                tokio::join!(run(ours, 1, ours_queue, MAX, |_| ready(())), run(theirs, 1, theirs_queue, MAX, take));
            assert_eq!((ends.0.kind(), ends.1.kind()), (ErrorKind::ConnectionAborted, ErrorKind::UnexpectedEof));
            assert!(came == sent, "{pipe_bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn beats_keep_an_idle_line_and_silence_ends_it() {
        let ((ours, theirs), (_sender, ours_queue), (_other, theirs_queue)) = (duplex(64), queue(1), queue(1));
        let taken = |_| -> std::future::Ready<()> { panic!("a beat is nobody's") };
        let (mut ours, mut theirs) =
            (Box::pin(run(ours, 1, ours_queue, MAX, taken)), Box::pin(run(theirs, 1, theirs_queue, MAX, taken)));
        tokio::select! {
            error = &mut ours => panic!("{error}"),
            error = &mut theirs => panic!("{error}"),
            () = sleep(Duration::from_millis(60_100)) => {}
        }
        // The other end stands still from here on.
        let since = Instant::now();
        assert_eq!(ours.await.kind(), ErrorKind::TimedOut);
        assert!((1_000..=2_000).contains(&since.elapsed().as_millis()), "{:?}", since.elapsed());
    }

    #[tokio::test]
    async fn a_backlog_is_answered_while_it_is_worked_off() {
        let ((ours, mut theirs), (sender, queue)) = (duplex(MAX), queue(4 * TURN_FRAMES as usize));
        let one = [1, 0, 0, 0, 0, 0, 0, 0, 7];
        theirs.write_all(&one.repeat(10_000)).await.unwrap();
        let answer = |frame| {
            sender.try_send(frame).expect("answers have piled up");
            ready(())
        };
        let mut answers = vec![0; 10_000 * one.len()];
        tokio::select! {
            error = run(ours, 1, queue, MAX, answer) => panic!("{error}"),
            read = theirs.read_exact(&mut answers) => read.unwrap(),
        };
    }

    #[tokio::test]
    async fn a_frame_that_is_too_new_for_the_connection_or_has_expired_is_not_sent() {
        let ((ours, theirs), (sender, ours_queue), (_idle, theirs_queue)) = (duplex(MAX), queue(9), queue(1));
        sender.try_send(Frame { expires: Some(Instant::now()), ..frame(4, 0) }).unwrap();
        for (head, needs_version) in [(5, 2), (6, 1), (7, 2)] {
            sender.try_send(Frame { needs_version, ..frame(head, 0) }).unwrap();
        }
        drop(sender);
        let mut came = Vec::new();
        let take = |frame| {
            came.push(frame);
            ready(())
        };
        tokio::join!(run(ours, 1, ours_queue, MAX, |_| ready(())), run(theirs, 1, theirs_queue, MAX, take));
        assert_eq!(came, [frame(6, 0)]);
    }

    #[test]
    fn no_room_is_made_for_a_frame_that_is_too_large() {
        let mut unread = BytesMut::from(&[0xff; LENGTHS_BYTES][..]);
        assert_eq!(split_frame(&mut unread, MAX).unwrap_err().kind(), ErrorKind::InvalidData);
        assert!(unread.capacity() < MAX);
    }
}
