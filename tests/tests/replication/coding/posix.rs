//! Names and attributes on a volume with coding. The files of pjdfstest are too small to be coded, so the first test
//! repeats its kinds of calls on coded files.

use super::volume::{Coded, MIB, ROW, SMALL_SEGMENTS, WITHIN, contents, must_equal, must_hold, write_synced};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::pjdfstest::{Part, Suite};
use brickfs_tests::run::shell;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;

const NAMES: [&str; 8] = ["chmod", "chown", "linked", "renamed", "replaced", "setuid", "written", "truncated"];
const SET_UP: &str = "chmod 755 .; chmod 6777 *; touch -d @1000000000.5 *
    setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 *";
const CHANGES: &str = "chmod 640 chmod; chown 1:2 chown; ln linked link; rm linked; mv renamed replaced
    as_user='setpriv --reuid 1 --regid 1 --clear-groups'
    printf x | $as_user dd of=written bs=1 seek=5 conv=notrunc,fsync status=none; $as_user truncate -s 200000 truncated
    touch -d @2000000000 written truncated";
const DESCRIBE: &str = "stat -c '%n %a %u %g %h %s %y' *; getfattr -d -e hex -m ^security.capability *; cksum *";

fn run_in(dir: &Path, script: &str) -> anyhow::Result<String> {
    shell(&format!(r#"set -e; cd "$1"; {script}"#), &[&dir])?.ok()
}

#[test]
fn names_and_attributes_of_coded_files_behave_like_those_of_local_ones() {
    case(&[MOUNT, &[Need::Program("setfattr"), Need::Program("setpriv")]].concat(), |case| {
        let (volume, model) = (Coded::start(case, 3, None)?, case.in_memory()?);
        let set_up = |root: &Path| {
            for (stream, name) in (0..).zip(NAMES) {
                write_synced(&root.join(name), &contents(case, stream, MIB + ROW / 2))?;
            }
            run_in(root, SET_UP)
        };
        let must_match = |when: &str| {
            let (found, wanted) = (volume.on_new_mount(|root| run_in(root, DESCRIBE))?, run_in(&model, DESCRIBE)?);
            ensure!(found == wanted, "{when}, the volume has\n{found}\nand not\n{wanted}");
            Ok(())
        };
        let ctimes = || volume.on_new_mount(|root| run_in(root, "stat -c '%n %z' *"));
        set_up(&model)?;
        volume.on_new_mount(set_up)?;
        let before = ctimes()?;
        volume.code(SMALL_SEGMENTS)?;
        NAMES.iter().try_for_each(|name| volume.wait_coded(name, 0..MIB))?;
        must_match("after coding")?;
        ensure!(ctimes()? == before, "coding has changed a ctime");

        run_in(&model, CHANGES)?;
        volume.on_new_mount(|root| run_in(root, CHANGES))?;
        must_match("after the changes")?;
        volume.check_coded("link", 0..MIB)?;

        // The collector deletes the fragments of the files without a name, but not those of the open one.
        let kept = fs::read(model.join("setuid"))?;
        volume.on_new_mount(|root| {
            let (mut open, mut found) = (File::open(root.join("setuid"))?, Vec::new());
            must_hold(&root.join("link"), &fs::read(model.join("link"))?)?;
            run_in(root, "rm setuid; rm *")?;
            eventually_ok("one file has fragments", WITHIN, || {
                let fragments = volume.fragments()?;
                ensure!(fragments.len() <= 3, "{fragments:#?}");
                Ok(())
            })?;
            open.read_to_end(&mut found)?;
            must_equal(&found, &kept)
        })?;
        volume.wait_fragments(&BTreeSet::new())
    });
}

#[test]
fn pjdfstest_passes_while_coding_is_on() {
    case(MOUNT, |case| {
        let (volume, mut suite) = (Coded::start(case, 3, None)?, Suite::default());
        volume.code(SMALL_SEGMENTS)?;
        let (mount, (part, count_min)) = (volume.copies.mount(1, "m")?, Part::sample("truncate", 20));
        suite.run(&case.in_memory()?, mount.path(), part)?;
        suite.must_have_passed(count_min)?;
        mount.unmount()
    });
}
