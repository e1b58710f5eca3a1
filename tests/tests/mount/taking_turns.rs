//! Two default mounts that use the same files one after the other, with and without cache leases.

use crate::counted::{Counted, run_in};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::needs::MOUNT;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::time::UNIX_EPOCH;

/// Runs a test with a new directory as each mount sees it. The second mount has made it.
fn on_two_mounts(test: impl Fn(&Path, &Path) -> anyhow::Result<()>) {
    case(MOUNT, |case| {
        let counted = Counted::start(case, 2)?;
        let mounts = [counted.mount("first", "rw")?, counted.mount("second", "rw")?];
        for leases in ["on", "off"] {
            counted.volume.nodes.brickctl(1, &["volume", "set", VOLUME, "cache-leases", leases])?.ok()?;
            let [first, second] = mounts.each_ref().map(|mount| mount.path().join(leases));
            fs::create_dir(&second)?;
            test(&first, &second).map_err(|error| error.context(format!("cache-leases {leases}")))?;
        }
        Ok(())
    });
}

#[test]
fn an_append_reaches_the_file_that_has_the_name_now() {
    on_two_mounts(|first, second| {
        for (name, change, left) in [("a", "sed -i s/one/two/ a", "two\n"), ("b", "rm b", ""), ("c", "mv c c.1", "")] {
            run_in(second, &format!("echo one >>{name}"))?;
            run_in(first, change)?;
            run_in(second, &format!("echo precious >>{name}"))?;
            let found = fs::read_to_string(first.join(name))?;
            ensure!(found == format!("{left}precious\n"), "{found:?} after {change}");
        }
        Ok(())
    });
}

#[test]
fn a_rewritten_file_is_copied_whole() {
    on_two_mounts(|first, second| {
        for (byte, size) in (0..).zip([5_005, 20_005, 20_005, 100, 300_000, 0, 7]) {
            let data = vec![byte; size];
            fs::write(first.join("file"), &data)?;
            run_in(
                second,
                "tar cf ../../archive file && cp file ../../copy && tar xOf ../../archive | cmp - ../../copy",
            )?;
            ensure!(fs::read(second.join("../../copy"))? == data, "version {byte} is not copied");
        }
        Ok(())
    });
}

#[test]
fn a_new_file_and_its_attributes_show_before_it_is_closed() {
    on_two_mounts(|first, second| {
        for name in ["a", "b", "c", "d"] {
            ensure!(!second.join(name).try_exists()?);
            let mut file = File::create(first.join(name))?;
            file.write_all(b"data")?;
            file.set_modified(UNIX_EPOCH)?;
            file.set_permissions(Permissions::from_mode(0o777))?;
            let seen = fs::metadata(second.join(name))?;
            ensure!((seen.mode() & 0o777, seen.mtime()) == (0o777, 0), "{seen:?}");
        }
        Ok(())
    });
}
