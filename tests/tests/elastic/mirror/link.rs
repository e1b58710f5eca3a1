//! The network between two sites: a TCP relay in front of each node of the far one, which delays and counts clients' bytes.

use brickfs_tests::nodes::free_port;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

const READ_BYTES: usize = 64 << 10;
const READS_IN_FLIGHT: usize = 256;

/// Its threads end with the test's process.
#[derive(Clone, Default)]
pub struct Link {
    one_way: Duration,
    bytes: Arc<AtomicU64>,
}

impl Link {
    pub fn new(round_trip: Duration) -> Link {
        Link { one_way: round_trip / 2, bytes: Arc::default() }
    }

    /// What has crossed it in both directions.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// Returns the address that leads to a node. The other nodes connect from addresses of their own, and are not delayed.
    pub fn relay_to(&self, node: String) -> anyhow::Result<String> {
        let (listener, link) = (TcpListener::bind((Ipv4Addr::LOCALHOST, free_port()?))?, self.clone());
        let address = listener.local_addr()?.to_string();
        thread::spawn(move || {
            while let Ok((near, peer)) = listener.accept() {
                let link = if peer.ip() == Ipv4Addr::LOCALHOST { link.clone() } else { Link::default() };
                // A node that is down closes the connection.
                TcpStream::connect(&node)
                    .and_then(|far| link.carry(&near, &far).and_then(|()| link.carry(&far, &near)))
                    .ok();
            }
        });
        Ok(address)
    }

    fn carry(&self, from: &TcpStream, to: &TcpStream) -> std::io::Result<()> {
        let (mut from, mut to, link) = (from.try_clone()?, to.try_clone()?, self.clone());
        to.set_nodelay(true)?;
        let (sender, in_flight) = mpsc::sync_channel::<(Instant, Vec<u8>)>(READS_IN_FLIGHT);
        thread::spawn(move || {
            let mut buffer = vec![0; READ_BYTES];
            while let Ok(count @ 1..) = from.read(&mut buffer) {
                link.bytes.fetch_add(count as u64, Relaxed);
                if sender.send((Instant::now() + link.one_way, buffer[..count].to_vec())).is_err() {
                    return;
                }
            }
        });
        thread::spawn(move || {
            let deliver = |(due, bytes): (Instant, Vec<u8>)| {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                to.write_all(&bytes)
            };
            in_flight.into_iter().try_for_each(deliver).ok();
            to.shutdown(Shutdown::Both).ok();
        });
        Ok(())
    }
}
