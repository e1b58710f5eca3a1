//! SIGKILL in the middle of a heal, at any call that changes the brick: strace(1) kills a process that heals, the next one
//! does it again (PROTOCOL 20).

use super::brick::Brick;
use super::{Apart, heal_once};
use crate::sim::rng::Rng;
use brickfs_replication::key::Key;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Where the child finds what it heals: A, B, a file with the keys.
const CHILD: &str = "BRICKFS_COPIES_CHILD";
/// Calls that change a brick.
const CALLS: [&str; 10] = [
    "renameat",
    "renameat2",
    "linkat",
    "unlinkat",
    "symlinkat",
    "mkdirat",
    "fsetxattr",
    "lsetxattr",
    "ftruncate",
    "utimensat",
];
const KILLS: u64 = 24;

#[test]
#[ignore = "not a test: the child process of another test"]
fn child() {
    let text = std::env::var(CHILD).unwrap();
    let paths: Vec<PathBuf> = text.split(':').map(PathBuf::from).collect();
    let dirty: Vec<Key> = postcard::from_bytes(&std::fs::read(&paths[2]).unwrap()).unwrap();
    heal_once(&mut Rng::new(1), &mut Brick::open(&paths[0]), &mut Brick::open(&paths[1]), &dirty, || true);
}

/// Heals in a process that dies when it makes this call for the nth time; true if it did.
fn heal_and_die(apart: &Apart, keys: &Path, call: &str, nth: usize) -> bool {
    let paths = format!("{}:{}:{}", apart.a.path.display(), apart.b.path.display(), keys.display());
    let inject = format!("inject={call}:signal=KILL:when={nth}");
    let mut strace = Command::new("strace");
    strace.args(["-f", "-qq", "-o", "/dev/null", "-e", &format!("trace={call}"), "-e", &inject]);
    strace.arg(std::env::current_exe().unwrap());
    strace.args(["--ignored", "--exact", "posix::copies::tests::killed::child"]);
    !strace.env(CHILD, paths).stdout(Stdio::null()).stderr(Stdio::null()).status().unwrap().success()
}

#[test] // PROTOCOL 20
fn a_heal_that_is_killed_at_any_call_ends_well_when_it_is_done_again() {
    Command::new("strace").arg("-V").output().expect("strace is installed by 'make deps'");
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let keys = dir.path().join("keys");
    let mut killed = 0;
    for seed in 0..super::env_number("BRICKFS_COPIES_KILLS").unwrap_or(KILLS) {
        let mut rng = Rng::new(seed);
        let mut apart = Apart::new(&mut rng, |_| false);
        std::fs::write(&keys, postcard::to_vec(&apart.dirty).unwrap()).unwrap();
        let (call, nth) = (rng.pick(&CALLS), 1 + rng.below(12));
        killed += u64::from(heal_and_die(&apart, &keys, call, nth));
        let what = format!("seed {seed}, killed at {call} {nth}");
        apart.b.reopen();
        let Apart { a, b, dirty, .. } = &mut apart;
        heal_once(&mut rng, a, b, dirty, || true);
        apart.assert_healed(&what);
    }
    assert!(killed > 0, "strace has killed nobody");
}
