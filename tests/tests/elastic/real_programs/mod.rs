//! PostgreSQL, SQLite, git, rsync and an appender work together on a Distributed-Striped-Replicate volume, while bricks are
//! added, rebalanced and removed and nodes are killed. Each server and each mount has a network namespace of its own.

mod programs;

use crate::crew::{Crew, Step, mount_remotely, resize};
use crate::pool::Pool;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::memory::Taken;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{CUTS, Need, is_soak};
use brickfs_tests::net::Net;
use brickfs_tests::nodes::Nodes;
use brickfs_tests::run::{project_dir, shell};
use programs::{Appender, Git, Pgbench, Program, Rsync, Sqlite};
use std::time::{Duration, Instant};

const NEEDS: &[Need] = &[
    Need::Fuse,
    Need::Postgres,
    Need::Program("sqlite3"),
    Need::Program("git"),
    Need::Program("rsync"),
    Need::Program("python3"),
];
const NODES: usize = 3;
const REPLICA: usize = 2;
/// The long form starts new rounds for this long. The short form has one round.
const SOAK_TIME: Duration = Duration::from_secs(30 * 60);
/// This node is never killed, so that a leak in `brickd` can show.
const SPARED_NODE: usize = 1;

fn report_resources(when: &str, pool: &Pool, mounts: &[Mount]) -> anyhow::Result<()> {
    for node in pool.nodes.numbers() {
        say(&format!("{when}: brickd {node}: {}", Taken::by(pool.nodes.process(node)?.pid())?));
    }
    for (mount, number) in mounts.iter().zip(1..) {
        say(&format!("{when}: brickfs {number}: {}", Taken::by(mount.process()?.pid())?));
    }
    Ok(())
}

/// Resizes the volume in rounds, and returns how many files have moved.
fn operate(case: &Case, pool: &mut Pool, crew: &Crew, mounts: &[Mount]) -> anyhow::Result<u64> {
    let (started, mut rng, mut moves) = (Instant::now(), case.rng(0), 0);
    report_resources("start", pool, mounts)?;
    for round in 1.. {
        moves += resize(pool, crew, REPLICA, &mut rng)?;
        report_resources(&format!("round {round}, {} s", started.elapsed().as_secs()), pool, mounts)?;
        if !is_soak() || started.elapsed() >= SOAK_TIME {
            break;
        }
    }
    Ok(moves)
}

#[test]
fn soak_real_programs_see_no_error_while_the_volume_is_resized_and_nodes_are_killed() {
    case(&[CUTS, NEEDS].concat(), |case| {
        let dir = case.in_memory()?;
        let net = Net::make(&dir, NODES + 3)?;
        let mut pool = Pool::start_on(Nodes::cluster_in(&dir, &net, NODES)?, dir.clone(), 2, (2, REPLICA))?;
        let mount = |pool: &Pool, host: usize| {
            mount_remotely(pool, Some(&net.place(NODES + host)), &format!("client-{host}"), "rw")
        };
        let mounts = [mount(&pool, 1)?, mount(&pool, 2)?];
        let (roots, tree) = (mounts.each_ref().map(Mount::path), project_dir().join("docs"));
        let mut programs: [Box<dyn Program>; 5] = [
            Box::new(Pgbench::start(roots[0], &dir.join("postgres"))?),
            Box::new(Sqlite::start(roots)?),
            Box::new(Git::start(roots[1], &tree)?),
            Box::new(Rsync::start(roots[1], &tree, &dir.join("source"))?),
            Box::new(Appender(roots[0].to_owned())),
        ];
        let steps = programs.iter_mut().map(|program| {
            let mut number = 0;
            Box::new(move || program.step(number).map(|()| number += 1)) as Step<'_>
        });
        let crew = Crew::sparing(SPARED_NODE);
        let moves = crew.work_during(steps, || operate(case, &mut pool, &crew, &mounts))?;
        say(&format!("{moves} moves; steps of the programs: {:?}", crew.counts()));

        let cold = mount(&pool, 3)?;
        programs.iter_mut().zip(crew.counts()).try_for_each(|(program, steps)| program.check(cold.path(), steps))?;
        let names = shell(r#"find "$1" ! -type d"#, &[&cold.path()])?.ok()?.lines().count();
        mounts.into_iter().chain([cold]).try_for_each(Mount::unmount)?;
        pool.check_bricks(names)
    });
}
