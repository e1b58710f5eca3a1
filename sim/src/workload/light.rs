//! A light history: only the programs of `rot`, at a higher rate, among the usual faults and replacements.

use super::rot::Rot;
use super::{WORK_TIME, object_of};
use crate::client::Client;
use crate::cluster::Cluster;
use crate::fops::{NEW_FILE, ROOT, make};
use crate::{faults, oracle, replacement};
use futures::future::join_all;
use std::sync::Arc;
use tokio::time::Instant;

const PAUSE_MS: usize = 800;
/// This puts half of a file into another chunk of a repair, and beyond the checksums in the file's row.
const GAP_PAGES: u64 = 128;

/// Plays the history on a started volume.
pub async fn play(cluster: &Arc<Cluster>, clients: &[Client]) -> Result<(), String> {
    let ([one, other], mut files) = ([&clients[0], &clients[1]], Vec::new());
    for (name, gap) in [("first", 0), ("second", if cluster.is_one_in(4) { GAP_PAGES } else { 0 })] {
        let file =
            async { Rot::set_up(cluster, one, object_of(one.call(make(ROOT, name, NEW_FILE)).await?)?, gap).await };
        files.push(file.await.map_err(|errno| format!("the setup fails: {errno}"))?);
    }
    let end = Instant::now() + WORK_TIME;
    let programs = join_all(files.iter().map(|file| file.run([one, other], end, PAUSE_MS)));
    futures::join!(programs, faults::inject(cluster), replacement::operate(cluster));
    if cluster.has_findings() {
        // The remaining checks would wait long, and only repeat them.
        return Ok(());
    }
    for file in &files {
        file.scrub(one).await?;
    }
    crate::come_to_rest(cluster).await;
    for file in &files {
        file.check(one).await?;
    }
    oracle::check_bricks(cluster, oracle::tree::walk(cluster, one).await, false);
    Ok(())
}
