//! The pause of a set whose primary is moved on purpose, in virtual time.

use super::cluster::Cluster;
use super::manager;
use super::scenario::Scenario;
use std::time::Duration;
use tokio::time::sleep;

/// The map, a request and its answer take up to 40 ms each. A resend comes only after 400 ms.
const THREE_MESSAGES: Duration = Duration::from_millis(130);

#[tokio::test(start_paused = true)]
async fn a_new_primary_serves_after_one_round_trip_whichever_replica_gets_the_map_first() {
    let cluster = Cluster::new(Scenario { nodes: 3, replicas: 3, sets: 1, stripe: 1, ..Scenario::of(0) });
    cluster.nodes.iter().for_each(|node| node.start(&cluster));
    for _ in 0..100 {
        // Earlier grants expire.
        sleep(Duration::from_secs(3)).await;
        manager::switch_over(&cluster).await;
        sleep(THREE_MESSAGES).await;
        let epoch = cluster.manager.map().1.sets[0].epoch;
        let mut servers = cluster.nodes.iter().filter_map(|node| node.process()?.server());
        assert!(servers.any(|server| server.serves_in(epoch)), "nobody serves in epoch {epoch}");
    }
    assert!(cluster.end().findings.is_empty());
}
