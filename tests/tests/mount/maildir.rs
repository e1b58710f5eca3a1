//! Dovecot works in one maildir from two default mounts at the same time.

use crate::counted::Counted;
use brickfs_tests::case::case;
use brickfs_tests::needs::{Need, is_soak};
use brickfs_tests::run::{project_dir, run};
use std::process::Command;

const NEEDS: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Overlay,
    Need::Path(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/tools/dovecot")),
];

#[test]
fn dovecot_saves_flags_and_fetches_mails_from_two_mounts() {
    case(NEEDS, |case| {
        let counted = Counted::start(case, 2)?;
        let mounts = [counted.mount("first", "rw")?, counted.mount("second", "rw")?];
        let mut script = Command::new("unshare");
        script.args(["--mount", "--pid", "--kill-child"]).arg(project_dir().join("tests/tests/mount/maildir.sh"));
        script.arg(if is_soak() { "200" } else { "12" }).args(mounts.iter().map(|mount| mount.path()));
        run(&mut script)?.ok().map(drop)
    });
}
