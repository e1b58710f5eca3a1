//! Three nodes that serve metrics, with a started volume of one set of two replicas on the first two.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::Case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::nodes::{Nodes, brick_on, free_port};
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::Duration;

pub const WITHIN: Duration = Duration::from_secs(60);

pub struct Watched {
    pub volume: Copies,
    addresses: Vec<String>,
}

impl Watched {
    pub fn start(case: &Case) -> anyhow::Result<Watched> {
        Watched::start_in(case.in_memory()?, 2)
    }

    /// The same with any replica count. A node's brick is on `disk-N` in the directory, if that exists.
    pub fn start_in(dir: PathBuf, replica: usize) -> anyhow::Result<Watched> {
        let (mut nodes, mut addresses) = (Nodes::none(&dir)?, Vec::new());
        for _ in 0..3 {
            let address = format!("127.0.0.1:{}", free_port()?);
            nodes.add(&["--metrics", &address])?;
            addresses.push(address);
        }
        nodes.join_all()?;
        nodes.wait_voters()?;
        let volume = Copies::start_on(nodes, dir, 1, replica)?;
        volume.wait_whole(3)?;
        Ok(Watched { volume, addresses })
    }

    pub fn address(&self, node: usize) -> &str {
        &self.addresses[node - 1]
    }

    /// The body of a successful GET.
    pub fn get(&self, node: usize, path: &str) -> anyhow::Result<String> {
        let (mut socket, mut text) = (TcpStream::connect(self.address(node))?, String::new());
        write!(socket, "GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        socket.read_to_string(&mut text)?;
        ensure!(text.starts_with("HTTP/1.1 200"), "{text}");
        Ok(text.split_once("\r\n\r\n").context("no body")?.1.to_owned())
    }

    /// Adds a second set on the last two nodes and moves files to it.
    pub fn grow(&self) -> anyhow::Result<()> {
        let Copies { nodes, dir, .. } = &self.volume;
        let bricks = [2, 3].map(|node| brick_on(node, &dir.join(format!("added-{node}"))));
        let completed = || {
            let status = nodes.json(1, &["volume", "rebalance", VOLUME, "status"])?;
            ensure!(status["state"] == "completed", "{status}");
            Ok(())
        };
        nodes.brickctl(1, &["volume", "add-brick", VOLUME, "--force", &bricks[0], &bricks[1]])?.ok()?;
        eventually_ok("the layout has changed", WITHIN, completed)?;
        nodes.brickctl(1, &["volume", "rebalance", VOLUME, "start"])?.ok()?;
        eventually_ok("the rebalance has ended", WITHIN, completed)
    }
}
