//! What happens while a member catches up: programs remove and make again what it has not heard of yet, and it is killed once
//! more. It joins at the first attempt and has everything (R7; PROTOCOL 17, 18). And the two cases in which nobody catches up:
//! a volume that is stopped, a set that is reset.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::nodes::brick_on;
use brickfs_tests::run::shell;
use rand::random_range;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// All are equal, and no member was thrown out on the way for an effect that it could not apply.
fn has_gone_smoothly(copies: &Copies) -> anyhow::Result<()> {
    for node in copies.nodes.numbers() {
        copies.wait_whole(node)?;
        let log = copies.nodes.log(node);
        let refusal = log.lines().find(|line| line.contains("cannot apply") || line.contains("cannot remove stale"));
        ensure!(refusal.is_none(), "node {node}: {refusal:?}");
    }
    copies.heal(3, "check", 0).map(drop)
}

#[test]
fn a_mount_fails_at_once_while_its_volume_is_stopped_and_goes_on_afterwards() {
    case(MOUNT, |case| {
        let copies = Copies::start(case, 1, 2)?;
        let mount = copies.mount(3, "mount")?;
        let path = mount.path().join("file");
        fs::write(&path, "before")?;
        copies.nodes.brickctl(1, &["volume", "stop", VOLUME])?.ok()?;
        let stopped = Instant::now();
        ensure!(fs::read(&path).is_err() && stopped.elapsed() < Duration::from_secs(5), "{:?}", stopped.elapsed());
        let brick = brick_on(1, &copies.members(0)[0].1);
        let line = copies.nodes.brickctl(1, &["volume", "reset-brick", VOLUME, &brick, "--force"])?.refused(1)?;
        ensure!(line.contains("start it first"), "{line}");
        copies.nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        fs::write(&path, "after")?;
        has_gone_smoothly(&copies)?;
        mount.unmount()
    });
}

#[test]
fn directories_are_removed_and_made_again() {
    case(MOUNT, |case| {
        let mut copies = Copies::start(case, 1, 2)?;
        let mount = copies.mount_with(3, "mount", &[])?;
        // Enough for the last loop to overlap the catch-up.
        let count = if is_soak() { 1_500 } else { 600 };
        let dirs: Vec<_> = (0..count).map(|number| mount.path().join(number.to_string())).collect();
        for dir in &dirs {
            fs::create_dir_all(dir.join("emptied/file"))?;
            fs::create_dir(dir.join("removed"))?;
        }
        copies.nodes.kill(2)?;
        for dir in &dirs {
            ["emptied/file", "removed"].iter().try_for_each(|name| fs::remove_dir(dir.join(name)))?;
        }
        copies.nodes.start(2)?;
        for dir in &dirs {
            fs::write(dir.join("removed"), "a file now")?;
            fs::remove_dir(dir.join("emptied"))?;
        }
        has_gone_smoothly(&copies)?;
        mount.unmount()
    });
}

#[test] // R7
fn a_file_that_has_lost_its_handle_is_not_made_of_zeros() {
    case(MOUNT, |case| {
        let mut copies = Copies::start(case, 1, 2)?;
        let mount = copies.mount(3, "mount")?;
        let (path, data) = (mount.path().join("file"), vec![7; 1 << 20]);
        fs::write(&path, &data)?;
        // Behind these the data are below the marks, and not healed for having changed.
        fs::File::open(&path)?.sync_all()?;
        fs::write(mount.path().join("later"), "")?;
        fs::File::open(mount.path())?.sync_all()?;
        copies.nodes.kill(2)?;
        let brick = &copies.members(0)[1].1;
        let found = shell(r#"find "$1/.brickfs/handles" -samefile "$1/file" -print -delete"#, &[brick])?.ok()?;
        ensure!(found.lines().count() == 1, "its handles: {found}");
        fs::set_permissions(&path, Permissions::from_mode(0o600))?;
        copies.nodes.start(2)?;
        copies.wait_whole(3)?;
        copies.nodes.kill(1)?;
        ensure!(fs::read(&path)? == data, "the member that leads now has other data");
        mount.unmount()
    });
}

/// One round of a build: a tree is made, its result replaces the last one, and the tree goes.
fn build(root: &Path, round: usize) -> anyhow::Result<()> {
    let (tree, result) = (root.join(format!("tree-{}", round % 20)), root.join("result"));
    if round >= 20 {
        fs::remove_dir_all(&tree).context("rm -r")?;
    }
    let made = tree.join(format!("below/{round}"));
    fs::create_dir_all(tree.join("below")).context("mkdir")?;
    fs::write(&made, round.to_string()).context("write")?;
    fs::hard_link(&made, tree.join("kept")).context("link")?;
    fs::rename(&made, &result).context("rename")?;
    fs::rename(tree.join("below"), tree.join("done")).context("rename of a directory")?;
    ensure!(fs::read_to_string(&result).context("read")? == round.to_string(), "round {round}: another result");
    Ok(())
}

/// Programs run their rounds, each on a mount of its own, while each node in turn is killed, and once more as it catches up.
fn run_under_kills(case: &Case, programs: usize, run: fn(&Path, usize) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let (mut copies, goes_on) = (Copies::start(case, 3, 2)?, &AtomicBool::new(true));
    let mount = |node| copies.mount_with(node, &format!("mount-{node}"), &[]);
    let mounts = (1..=programs).map(mount).collect::<anyhow::Result<Vec<Mount>>>()?;
    let (ran, rounds) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        for root in mounts.iter().map(Mount::path) {
            let (all, ran) = ((0..).take_while(|_| goes_on.load(Ordering::Relaxed)), &ran);
            scope.spawn(move || all.map(|round| run(root, round)).try_for_each(|result| ran.send(result)));
        }
        let let_them_run = |count| rounds.try_iter().chain(rounds.iter().take(count)).collect::<anyhow::Result<()>>();
        // In 20 rounds `build` replaces each of its trees.
        let stage = if is_soak() { 40 } else { 20 };
        let killed = (0..if is_soak() { 20 } else { 2 }).try_for_each(|turn| {
            let node = turn % 3 + 1;
            let warm_up = if turn == 0 || is_soak() { stage } else { 5 };
            for count in [warm_up, 3 + 5 * (turn % 7)] {
                let_them_run(count)?;
                copies.nodes.kill(node)?;
                let_them_run(stage)?;
                copies.nodes.start(node)?;
            }
            copies.wait_whole(node)
        });
        goes_on.store(false, Ordering::Relaxed);
        killed
    })?;
    rounds.try_iter().collect::<anyhow::Result<()>>()?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    has_gone_smoothly(&copies)?;
    let mount = copies.mount(1, "last")?;
    shell(r#"find "$1" -mindepth 1 -delete"#, &[&mount.path()])?.ok()?;
    mount.unmount()
}

#[test]
fn it_is_killed_again_while_trees_are_built_over_all_sets() {
    case(MOUNT, |case| run_under_kills(case, 1, build));
}

/// Changes by chance of so few names that programs get in each other's way. Nothing but that may be an error.
fn jostle(root: &Path, round: usize) -> anyhow::Result<()> {
    use libc::{EEXIST, EINVAL, EISDIR, ELOOP, ENOENT, ENOTDIR, ENOTEMPTY, EPERM, ESTALE};
    let name = |_| ["a", "b", "c", "d"][random_range(0..4)];
    for _ in 0..30 {
        let [one, other] = [(); 2].map(|()| root.join((0..random_range(1..4)).map(name).collect::<PathBuf>()));
        let (what, done) = match random_range(0..10) {
            0 | 1 => ("mkdir", fs::create_dir(&one)),
            2 => ("write", fs::write(&one, round.to_string())),
            3 => ("link", fs::hard_link(&one, &other)),
            4 | 5 => ("rename", fs::rename(&one, &other)),
            6 => ("exchange", renameat_with(CWD, &one, CWD, &other, RenameFlags::EXCHANGE).map_err(Into::into)),
            7 => ("unlink", fs::remove_file(&one)),
            8 => ("rmdir", fs::remove_dir(&one)),
            _ => ("chmod", fs::set_permissions(&one, Permissions::from_mode(random_range(0o700..0o777)))),
        };
        let errno = done.err().and_then(|error| error.raw_os_error());
        // ELOOP is the kernel's, which finds a directory below one that it still takes for its child.
        let is_fair = matches!(
            errno,
            None | Some(ENOENT | EEXIST | ENOTDIR | EISDIR | ENOTEMPTY | EINVAL | EPERM | ESTALE | ELOOP)
        );
        ensure!(is_fair, "{what} {one:?} {other:?}: {errno:?}");
    }
    Ok(())
}

#[test]
fn soak_it_is_killed_again_while_three_mounts_fight_over_names() {
    case(MOUNT, |case| run_under_kills(case, 3, jostle));
}

#[test] // R4, N3
fn no_old_file_is_left_without_a_name_when_a_set_goes_back_to_who_never_caught_up() {
    case(MOUNT, |case| {
        let mut copies = Copies::start(case, 2, 2)?;
        let mount = copies.mount(3, "mount")?;
        let names = |number: usize| ["old", "new"].map(|age| mount.path().join(format!("{age}-{number}")));
        (0..40).try_for_each(|number| fs::write(&names(number)[0], number.to_string()))?;
        copies.nodes.kill(2)?;
        (0..40).map(names).try_for_each(|[old, new]| fs::rename(old, new))?;
        let within = Duration::from_secs(40);
        let in_sync = [&copies.members(0)[0].1, &copies.members(1)[1].1];
        eventually_ok("the transactions are forgotten", within, || {
            let left =
                shell(r#"find "$1/.brickfs/pending" "$2/.brickfs/pending" -mindepth 1"#, &[in_sync[0], in_sync[1]])?
                    .ok()?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })?;
        copies.nodes.kill(1)?;
        copies.nodes.start(2)?;
        let from = brick_on(2, &copies.members(0)[1].1);
        let reset = ["volume", "reset-set", VOLUME, "0", "--from", &from, "--accept-loss"];
        eventually_ok("the set is reset", within, || copies.nodes.brickctl(3, &reset)?.ok())?;
        eventually_ok("every file has one of its names", within, || {
            for number in 0..40 {
                let found: Vec<_> = names(number).iter().filter_map(|path| fs::read_to_string(path).ok()).collect();
                ensure!(found == [number.to_string()], "file {number}: {found:?}");
            }
            Ok(())
        })?;
        mount.unmount()
    });
}
