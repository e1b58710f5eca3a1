//! Tree read-ahead: cold walks wait for few requests, and what no program reads keeps its access time.

use crate::counted::{Counted, FILES, GIT_STATUS, GREP, PROGRAMS, run_in};
use anyhow::ensure;
use brickfs_tests::case::{case, say};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(30);

#[test]
fn cold_walks_wait_for_far_fewer_requests_than_they_have_files() {
    case(PROGRAMS, |case| {
        let counted = Counted::start(case, 2)?;
        let local = counted.fill()?;
        // No access time is due, so each logged read is one that a program has waited for.
        let mount = counted.mount("toucher", "rw")?;
        run_in(mount.path(), "touch -a -d tomorrow tree/*/* && git -C tree status --short")?;
        mount.unmount()?;
        let rsync = "rsync -ain --omit-dir-times --exclude .git ../local/tree/ tree/";
        for (number, command) in [GIT_STATUS, rsync, GREP].into_iter().enumerate() {
            let mount = counted.mount(&format!("cold-{number}"), "log-level=brickfs::round_trips=trace")?;
            let (output, requests) = counted.count(&mount, command)?;
            ensure!(output == run_in(&local, command)?, "{command}: {output}");
            let waits = mount.log().lines().filter(|line| line.contains("what=Some(")).count() as u64;
            say(&format!("it waited for {waits}"));
            ensure!((1..FILES / 2).contains(&waits), "{command} waited for {waits} requests:\n{}", mount.log());
            ensure!(command == GREP || requests.of(&["read"]) < FILES / 8, "{command} fetched data: {requests:?}");
            mount.unmount()?;
        }
        Ok(())
    });
}

#[test]
fn only_what_a_program_reads_gets_a_new_access_time() {
    case(MOUNT, |case| {
        let counted = Counted::start(case, 1)?;
        let writer = counted.mount("writer", "strict")?;
        run_in(writer.path(), "mkdir d && for n in 1 2 3 4 5 6 7 8; do echo old >d/$n; done && touch -d @9 d/* d")?;
        let reader = counted.mount("reader", "strict")?;
        run_in(reader.path(), "stat d/1 d/2 d/3")?;
        eventually_ok("the listing is fetched", WITHIN, || {
            ensure!(counted.leases(&reader, "held")? > 8);
            Ok(())
        })?;
        run_in(reader.path(), "stat d/4 && cat d/1 d/2 d/3 d/4")?;
        eventually_ok("all files are fetched", WITHIN, || {
            ensure!(counted.totals()?.read_bytes >= 8 * 4);
            Ok(())
        })?;

        let brick = &counted.volume.primary(0, 1)?.1;
        let unread = "stat -c '%X %n' d $(seq -f d/%g 8) | sed -n 's/^9 //p' | xargs";
        eventually_ok("the files that were read have new access times", WITHIN, || {
            let unread = run_in(brick, unread)?;
            ensure!(unread == "d d/5 d/6 d/7 d/8\n", "unread are {unread}");
            Ok(())
        })?;
        ensure!(counted.count(&reader, "cat d/6")?.1.read_bytes < 4, "the fetched data was not kept");
        run_in(writer.path(), "echo new >d/8")?;
        ensure!(run_in(reader.path(), "cat d/7 d/8")? == "old\nnew\n", "fetched data has outlived a change");
        Ok(())
    });
}
