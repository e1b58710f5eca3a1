//! Packets between nodes are lost: both ways, one way, between two of three only. A majority goes on, a minority
//! acknowledges nothing, and with the way back logs become one again without the loss of an acknowledged command.

use anyhow::{Context as _, bail, ensure};
use brickfs_tests::admin::{CommandId, Said};
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::command_stream::CommandStream;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::{CUTS, is_soak};
use brickfs_tests::net::Net;
use brickfs_tests::nodes::{HEALTHY_TIMEOUT, Nodes, VOLUME, name_of};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
const SEEN_WITHIN: Duration = Duration::from_secs(10);

/// A cut between two nodes has to be shown by then.
const CUT_SHOWN_WITHIN: Duration = Duration::from_secs(2);
/// What a command may take through whichever node: the first ones meet connections that are not known to be dead yet.
const COMMAND_BOUND: Duration = Duration::from_secs(4);

fn cut_for() -> Duration {
    Duration::from_secs(if is_soak() { 60 } else { 10 })
}

/// Three nodes, each in a namespace of its own. The nodes end before their network does.
struct Cuttable {
    nodes: Nodes,
    net: Net,
}

impl Cuttable {
    fn cluster(case: &Case) -> anyhow::Result<Cuttable> {
        let dir = case.in_memory()?;
        let net = Net::make(&dir, 3)?;
        let nodes = Nodes::cluster_in(&dir, &net, 3)?;
        Ok(Cuttable { nodes, net })
    }

    fn others(&self, number: usize) -> Vec<usize> {
        self.nodes.numbers().filter(|other| *other != number).collect()
    }

    /// A leader of a higher term among these, which each of them takes for it.
    fn leader_among(&self, among: &[usize], term: u64) -> anyhow::Result<usize> {
        eventually_ok("these nodes have a leader", HEALTHY_TIMEOUT, || {
            let mut seen = BTreeSet::new();
            for number in among {
                let raft = self.nodes.raft(*number)?;
                seen.insert((raft["term"].as_u64(), raft["leader"].as_str().map(str::to_owned)));
            }
            let (Some((Some(now), Some(name))), 1) = (seen.first().cloned(), seen.len()) else { bail!("{seen:?}") };
            ensure!(now > term, "still term {now}");
            among.iter().copied().find(|number| name_of(*number) == name).context("somebody else leads")
        })
    }

    fn term(&self, number: usize) -> anyhow::Result<u64> {
        self.nodes.raft(number)?["term"].as_u64().context("no term")
    }
}

fn set(value: &str) -> Value {
    json!({"volume_set": {"name": VOLUME, "key": "comment", "value": value}})
}

/// A leader loses packets as `lost` says of it and the others; they go on without it. It may not acknowledge anything,
/// and its log becomes theirs when the way is free.
fn the_others_go_on(case: &Case, lost: impl Fn(usize, usize) -> Vec<(usize, usize)>) -> anyhow::Result<()> {
    let cut = Cuttable::cluster(case)?;
    let nodes = &cut.nodes;
    nodes.make_volume(1, VOLUME)?;
    let leader = nodes.leader()?;
    let (term, others) = (cut.term(leader)?, cut.others(leader));
    let stream = CommandStream::start(nodes, 2, &others)?;
    stream.wait_for_more(30)?;
    let pairs: Vec<(usize, usize)> = others.iter().flat_map(|other| lost(leader, *other)).collect();
    let since = Instant::now();
    cut.net.lose(&pairs)?;
    // What the old leader takes it cannot commit.
    let (mut admin, id): (_, CommandId) = (nodes.admin(leader)?, rand::random());
    let asked = std::thread::spawn(move || admin.change(id, &set("of the minority"), COMMAND_TIMEOUT));
    let next = cut.leader_among(&others, term)?;
    let elected = since.elapsed();
    // Who gets no answer gives it to another node: it runs once, whether its entry has come through or not.
    let said = nodes.admin(others[0])?.change(id, &set("of the minority"), COMMAND_TIMEOUT);
    ensure!(matches!(said, Said::Done(_)), "given to node-{}: {said:?}", others[0]);
    stream.wait_for_more(50)?;
    for number in &others {
        eventually_ok("the others say who is cut off", SEEN_WITHIN, || {
            let status = nodes.status(*number)?;
            ensure!(status["leader"] == name_of(next).as_str(), "{status:#}");
            let gone = &status["nodes"][leader - 1];
            ensure!(gone["is_reachable"] == false && status["healthy"] == false, "{status:#}");
            ensure!(gone["unreachable_from"].as_array().is_some_and(|from| from.len() == 2), "{status:#}");
            Ok(())
        })?;
    }
    let said = asked.join().map_err(|_| anyhow::anyhow!("asking panicked"))?;
    ensure!(matches!(said, Said::Unknown(_)), "a leader without a majority has answered {said:?}");
    eventually_ok("the old leader knows that it leads nobody", SEEN_WITHIN, || {
        let status = nodes.status(leader)?;
        ensure!(status["leader"].is_null() && status["healthy"] == false, "{status:#}");
        Ok(())
    })?;
    stream.wait_for_more(20)?;
    let back = Instant::now();
    cut.net.heal()?;
    nodes.wait_healthy()?;
    let healed = back.elapsed();
    let commands = stream.end_with(1, nodes)?;
    let leader_now = nodes.leader()?;
    say(&format!(
        "{}: another leads after {} ms, healthy {} ms after the cut, {commands} commands, node-{leader_now} leads",
        case.name(),
        elected.as_millis(),
        healed.as_millis()
    ));
    Ok(())
}

#[test]
fn a_leader_that_is_cut_off_both_ways_is_replaced() {
    case(CUTS, |case| the_others_go_on(case, |leader, other| vec![(leader, other), (other, leader)]));
}

#[test]
fn a_leader_that_hears_nothing_is_replaced() {
    case(CUTS, |case| the_others_go_on(case, |leader, other| vec![(other, leader)]));
}

#[test]
fn a_leader_that_is_not_heard_is_replaced() {
    case(CUTS, |case| the_others_go_on(case, |leader, other| vec![(leader, other)]));
}

/// The two followers do not see each other, and both see the leader: commands work through every node, and every node
/// shows the cut as what it is.
#[test]
fn two_followers_that_do_not_see_each_other_are_shown_and_disturb_nobody() {
    case(CUTS, |case| {
        let cut = Cuttable::cluster(case)?;
        let nodes = &cut.nodes;
        let leader = nodes.leader()?;
        let others = cut.others(leader);
        let (a, b, c) = (others[0], others[1], leader);
        let stream = CommandStream::start(nodes, 3, &[1, 2, 3])?;
        stream.wait_for_more(30)?;
        cut.net.lose(&[(a, b), (b, a)])?;
        says_cut(nodes, leader, a, b)?;
        for number in nodes.numbers() {
            eventually_ok("the cut is shown as what it is", SEEN_WITHIN, || {
                let status = nodes.status(number)?;
                for (about, from) in [(a, b), (b, a)] {
                    // One that is cut off itself cannot ask the other what that one sees.
                    let may_say = number == c || number == from;
                    let complaints = status["nodes"][about - 1]["unreachable_from"].as_array().context("no list")?;
                    let says = complaints.iter().any(|one| one["from"] == name_of(from).as_str());
                    ensure!(
                        says || !may_say,
                        "node-{number} does not say that {from} does not reach {about}: {status:#}"
                    );
                    ensure!(complaints.len() <= 1, "{status:#}");
                }
                let complaints = status["nodes"][c - 1]["unreachable_from"].as_array().context("no list")?;
                ensure!(complaints.is_empty(), "{status:#}");
                ensure!(status["healthy"] == false, "{status:#}");
                Ok(())
            })?;
        }
        // Whoever leads now, goes on leading.
        stream.wait_for_more(50)?;
        let term = cut.term(c)?;
        for number in nodes.numbers() {
            let mut admin = nodes.admin(number)?;
            for round in 0..5 {
                let call = json!({"volume_set": {"name": "stream-0", "key": "reserve", "value": format!("{round}%")}});
                let said = admin.change(rand::random(), &call, COMMAND_TIMEOUT);
                ensure!(matches!(said, Said::Done(_)), "through node-{number}: {said:?}");
            }
        }
        ensure!(cut.term(c)? <= term + 1, "leaders chase each other: from term {term} to {}", cut.term(c)?);
        cut.net.heal()?;
        nodes.wait_healthy()?;
        let commands = stream.end_with(15, nodes)?;
        say(&format!("{}: {commands} commands", case.name()));
        Ok(())
    });
}

/// When a node says that each of these does not reach the other; with one call, however long it takes, in time.
fn says_cut(nodes: &Nodes, number: usize, a: usize, b: usize) -> anyhow::Result<()> {
    eventually_ok("the cut is shown", CUT_SHOWN_WITHIN, || {
        let status = nodes.status(number)?;
        let complaint = |about: usize, from: usize| {
            let list = status["nodes"][about - 1]["unreachable_from"].as_array().cloned().unwrap_or_default();
            list.iter().any(|one| one["from"] == name_of(from).as_str())
        };
        // One that is cut off itself cannot ask the other what that one sees.
        let (says_a, says_b) = (complaint(a, b) || number == a, complaint(b, a) || number == b);
        ensure!(says_a && says_b && status["healthy"] == false, "node-{number} shows no cut: {status:#}");
        Ok(())
    })
}

/// The leader and one follower do not see each other, and both see the third: every node says so at once, commands go
/// through each of them, and nobody takes the lead away from who has it, neither in the cut nor at its end.
#[test]
fn a_leader_and_a_follower_that_do_not_see_each_other_are_shown_and_disturb_nobody() {
    case(CUTS, |case| {
        let cut = Cuttable::cluster(case)?;
        let nodes = &cut.nodes;
        let a = nodes.leader()?;
        let (b, c) = (cut.others(a)[0], cut.others(a)[1]);
        let stream = CommandStream::start(nodes, 2, &[a, c])?;
        nodes.make_volume(c, VOLUME)?;
        stream.wait_for_more(30)?;
        let term = cut.term(a)?;
        let (sent, slowest) = (AtomicU64::new(0), Mutex::new([Duration::ZERO; 3]));
        let command = |number: usize| {
            let (value, asked) = (sent.fetch_add(1, Ordering::Relaxed).to_string(), Instant::now());
            let said = nodes.admin(number)?.change(rand::random(), &set(&value), COMMAND_TIMEOUT);
            ensure!(matches!(said, Said::Done(_)), "through node-{number}: {said:?}");
            let slowest = &mut slowest.lock().expect("nobody panics with it")[number - 1];
            *slowest = asked.elapsed().max(*slowest);
            Ok(())
        };
        let since = Instant::now();
        cut.net.lose(&[(a, b), (b, a)])?;
        let shown = std::thread::scope(|scope| {
            let asked: Vec<_> =
                nodes.numbers().map(|number| scope.spawn(move || says_cut(nodes, number, a, b))).collect();
            // Those that are given while nobody knows of the cut yet have to go through, too.
            let (command, told): (_, Vec<_>) = (&command, nodes.numbers().collect());
            let told: Vec<_> = told.into_iter().map(|number| scope.spawn(move || command(number))).collect();
            let panicked = |_| anyhow::anyhow!("a thread panicked");
            asked.into_iter().try_for_each(|asked| asked.join().map_err(panicked)?)?;
            let shown = since.elapsed();
            told.into_iter().try_for_each(|told| told.join().map_err(panicked)?)?;
            anyhow::Ok(shown)
        })?;
        let mut terms = vec![BTreeSet::new(); 3];
        while since.elapsed() < cut_for() {
            for number in nodes.numbers() {
                command(number)?;
                terms[number - 1].insert(cut.term(number)?);
            }
            if !is_soak() {
                std::thread::sleep(Duration::from_millis(250));
            }
        }
        let slowest = *slowest.lock().expect("nobody panics with it");
        say(&format!(
            "{}: shown after {} ms; term {term}, seen {terms:?}; slowest commands {slowest:?}; {a} led, {b} was cut",
            case.name(),
            shown.as_millis()
        ));
        // None, or one where a machine under load stands still.
        ensure!(terms.iter().flatten().all(|seen| *seen <= term + 2), "they go on campaigning: {term}, {terms:?}");
        ensure!(slowest.iter().all(|one| *one < COMMAND_BOUND), "{slowest:?}");
        let (before, sent) = (cut.term(c)?, sent.into_inner());
        cut.net.heal()?;
        nodes.wait_healthy()?;
        let after = cut.term(a)?;
        ensure!(after <= before + 1, "the end of the cut cost elections: from term {before} to {after}");
        stream.end_with(1 + sent, nodes).map(drop)
    });
}

#[test]
fn a_follower_that_was_cut_off_is_taken_back_in() {
    case(CUTS, |case| {
        let cut = Cuttable::cluster(case)?;
        let nodes = &cut.nodes;
        let leader = nodes.leader()?;
        let others = cut.others(leader);
        let (follower, third) = (others[0], others[1]);
        let stream = CommandStream::start(nodes, 2, &[leader, third])?;
        for one_way in [false, true] {
            let pairs = [(leader, follower), (third, follower), (follower, leader), (follower, third)];
            cut.net.lose(if one_way { &pairs[..2] } else { &pairs[..] })?;
            eventually_ok("it is seen to be away", CUT_SHOWN_WITHIN, || {
                let status = nodes.status(leader)?;
                ensure!(status["nodes"][follower - 1]["is_reachable"] == false, "{status:#}");
                Ok(())
            })?;
            stream.wait_for_more(200)?;
            cut.net.heal()?;
            nodes.wait_healthy()?;
            stream.wait_for_more(50)?;
        }
        stream.finish(nodes).map(drop)
    });
}
