//! Two mounts work in one tree. Names that one of them moves or replaces give the other no ESTALE.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::cluster::Cluster;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::run::shell;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// Without polling, which is slow on a loaded machine.
const STRICT: &[&str] = &["-o", "strict,poll=off"];
const CACHED: &[&str] = &["-o", "poll=off"];
/// How long a race runs.
const RACE: Duration = Duration::from_secs(4);

#[test]
fn a_directory_that_another_mount_has_moved_can_be_renamed() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        for (name, args) in [("cached", CACHED), ("strict", STRICT)] {
            let (mover, other) =
                (cluster.second_mount(&format!("{name}-mover"), STRICT)?, cluster.second_mount(name, args)?);
            // A rename into `a` locks the parent under which the kernel knows the directory.
            for (round, target) in ["c/x", "b/y", "a/y"].into_iter().enumerate() {
                let top = format!("{name}-{round}");
                let (here, there) = (mover.path().join(&top), other.path().join(&top));
                ["a/w/sub", "b", "c"].iter().try_for_each(|dir| fs::create_dir_all(here.join(dir))).at(&here)?;
                // The other mount knows the directory by a name that it has given to it, and has a dentry below it.
                fs::rename(there.join("a/w"), there.join("a/x")).at(&there)?;
                fs::metadata(there.join("a/x/sub")).at(&there)?;
                fs::rename(here.join("a/x"), here.join("b/x")).at(&here)?;
                fs::rename(there.join("b/x"), there.join(target))
                    .with_context(|| format!("{name}: b/x to {target}"))?;
                ensure!(there.join(target).join("sub").is_dir(), "{name}: {target} is incomplete");
            }
        }
        Ok(())
    });
}

#[test]
fn a_working_directory_and_a_submount_follow_a_move_by_another_mount() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let (mover, other) = (cluster.second_mount("mover", STRICT)?, cluster.second_mount("other", CACHED)?);
        let script = r#"mkdir -p "$1/a/x/sub" "$1/b" && cd "$2/a/x" && mount -t tmpfs tmpfs sub && touch sub/file &&
            mv "$1/a/x" "$1/b/x" && ls "$2/b/x/sub/file" && umount "$2/b/x/sub" && env pwd -P"#;
        let cwd = shell(script, &[&mover.path(), &other.path()])?.ok()?;
        ensure!(cwd.trim_end().ends_with("/b/x"), "{cwd}");
        Ok(())
    });
}

/// Runs `read` again and again while `replace` runs in a loop beside it.
fn race(replace: impl Fn() -> std::io::Result<()> + Sync, read: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    replace()?;
    let (has_failed, started) = (AtomicBool::new(false), Instant::now());
    thread::scope(|scope| {
        let goes_on = |(): &()| !has_failed.load(Ordering::Relaxed) && started.elapsed() < RACE;
        let replace = &replace;
        let replacer = scope.spawn(move || std::iter::repeat(()).take_while(goes_on).try_for_each(|()| replace()));
        while !replacer.is_finished() {
            read().inspect_err(|_| has_failed.store(true, Ordering::Relaxed))?;
        }
        Ok(replacer.join().ok().context("the replacing thread panicked")??)
    })
}

#[test]
fn a_file_that_another_mount_keeps_replacing_can_be_opened() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        for (name, args) in [("cached", CACHED), ("strict", STRICT)] {
            let other = cluster.second_mount(name, args)?;
            let (new, path) = (cluster.mount().join("new"), other.path().join("file"));
            let replace = || fs::write(&new, "text").and_then(|()| fs::rename(&new, cluster.mount().join("file")));
            race(replace, || {
                ensure!(fs::read_to_string(&path).at(&path)? == "text" && fs::metadata(&path).at(&path)?.len() == 4);
                Ok(())
            })?;
        }
        Ok(())
    });
}

#[test]
fn a_symbolic_link_that_another_mount_keeps_replacing_can_be_followed() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let other = cluster.second_mount("other", STRICT)?;
        let (new, path) = (cluster.mount().join("new"), other.path().join("current"));
        fs::write(cluster.mount().join("release"), "text").at(cluster.mount())?;
        let replace = || symlink("release", &new).and_then(|()| fs::rename(&new, cluster.mount().join("current")));
        race(replace, || {
            ensure!(fs::read_to_string(&path).at(&path)? == "text");
            ensure!(fs::symlink_metadata(&path).at(&path)?.is_symlink());
            Ok(())
        })
    });
}

fn git(dir: &Path, script: &str) -> anyhow::Result<String> {
    let setup = r#"set -e; cd "$1"; export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1 GIT_AUTHOR_NAME=test \
        GIT_AUTHOR_EMAIL=test@example.org GIT_COMMITTER_NAME=test GIT_COMMITTER_EMAIL=test@example.org"#;
    shell(&format!("{setup}\n{script}"), &[&dir])?.ok()
}

#[test]
fn git_works_in_one_repository_from_two_strict_mounts() {
    case(&[Need::Root, Need::Fuse, Need::Program("git")], |case| {
        let cluster = Cluster::in_memory(case)?;
        let (one, two) = (cluster.second_mount("one", STRICT)?, cluster.second_mount("two", STRICT)?);
        git(one.path(), "git init -q -b main --template= .; mkdir -p a/x b; echo 0 >a/x/f; touch b/keep")?;
        git(one.path(), "git add .; git commit -qm 0")?;
        let commits = "for n in $(seq 5); do echo $n >a/x/f; git commit -qam $n; git pack-refs --all; done";
        thread::scope(|scope| {
            let writer = scope.spawn(|| git(one.path(), commits));
            while !writer.is_finished() {
                git(two.path(), "git rev-parse HEAD; git ls-files; git show HEAD:a/x/f; git for-each-ref")?;
            }
            writer.join().ok().context("the committing thread panicked")?
        })?;
        git(two.path(), "git status --short")?;
        git(one.path(), "git mv a/x b/x; git commit -qm there")?;
        git(two.path(), "git mv b/x a/y; git commit -qm back; git gc -q")?;
        let state = git(one.path(), "git fsck --strict; git status --short; git rev-list --count HEAD; cat a/y/f")?;
        ensure!(state == "8\n5\n", "{state}");
        Ok(())
    });
}
