//! Descriptors whose flags change, and what a mount that does not ask every time must not take for granted: that a name is
//! new, that a file is as it was when it was locked last, that the kernel knows what a write has done (PROTOCOL 16, 31, 33).

use anyhow::{anyhow, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::cluster::Cluster;
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::mapping::Mapping;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::run::run;
use brickfs_tests::watchdog;
use rustix::fs::{Dir, OFlags, fcntl_setfl};
use std::fs::{self, File, Permissions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _, chown, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const USER: u32 = 1_000;

fn on_two_mounts(case: &Case, test: impl Fn(&mut Cluster, &Path, &Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut cluster = Cluster::in_memory(case)?;
    let (first, second) = (cluster.mount().to_owned(), cluster.second_mount("second", &[])?);
    test(&mut cluster, &first, second.path())?;
    second.unmount()
}

fn open(path: &Path) -> anyhow::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path).at(path)
}

fn has(path: &Path, expected: &str) -> anyhow::Result<()> {
    let found = fs::read_to_string(path).at(path)?;
    ensure!(found == expected, "{} has {found:?}, not {expected:?}", path.display());
    Ok(())
}

#[test]
fn a_page_that_was_mapped_by_an_appending_descriptor_stays_in_its_place() {
    case(MOUNT, |case| {
        on_two_mounts(case, |_, one, other| {
            fs::write(one.join("file"), "old")?;
            let file = File::options().read(true).append(true).open(one.join("file"))?;
            let mut mapping = Mapping::of(&file, 3, true)?;
            mapping.set(0, b'O');
            mapping.sync()?;
            has(&other.join("file"), "Old")
        })
    });
}

#[test]
fn fcntl_begins_and_ends_appending() {
    case(MOUNT, |case| {
        on_two_mounts(case, |cluster, one, other| {
            for mut file in [open(&one.join("log"))?, open(&other.join("log"))?] {
                fcntl_setfl(&file, OFlags::APPEND)?;
                file.write_all(b"record;")?;
            }
            let file = File::options().append(true).open(one.join("log"))?;
            fcntl_setfl(&file, OFlags::empty())?;
            file.write_all_at(b"R", 0)?;
            drop(file);
            cluster.remount()?;
            has(&one.join("log"), "Record;record;")
        })
    });
}

#[test]
fn o_creat_minds_the_mode_of_a_file_that_another_mount_has_just_made() {
    case(MOUNT, |case| {
        on_two_mounts(case, |_, one, other| {
            for (name, mode, expected) in [("closed", 0o600, "root's"), ("open", 0o666, "user's")] {
                // Who has made a directory believes for a second that it knows its names.
                run(Command::new("sh").args(["-c", "umask 0; mkdir $0"]).arg(one.join(name)))?.ok()?;
                let [here, there] = [one, other].map(|mount| mount.join(name).join("file"));
                fs::write(&there, "root's")?;
                fs::set_permissions(&there, Permissions::from_mode(mode))?;
                let ran =
                    run(Command::new("sh").args(["-c", r#"printf "user's" > $0"#]).arg(&here).uid(USER).gid(USER))?;
                has(&here, expected)?;
                ensure!(ran.stderr.contains("Permission denied") == (mode == 0o600), "{name}: {}", ran.stderr);
            }
            Ok(())
        })
    });
}

#[test]
fn o_creat_follows_a_link_that_another_mount_has_just_made() {
    case(MOUNT, |case| {
        on_two_mounts(case, |_, one, other| {
            fs::create_dir(one.join("dir"))?;
            symlink("file", other.join("dir/link"))?;
            fs::write(one.join("dir/link"), "data")?;
            has(&one.join("dir/file"), "data")
        })
    });
}

#[test]
fn a_refused_lock_for_reading_leaves_the_one_for_writing_also_over_a_restart() {
    case(MOUNT, |case| {
        on_two_mounts(case, |cluster, one, other| {
            let (ours, theirs) = (open(&one.join("file"))?, open(&other.join("file"))?);
            locks::set(&ours, Lock::Exclusive, (0, 10))?;
            locks::set(&theirs, Lock::Exclusive, (10, 10))?;
            ensure!(locks::is_refused(&locks::set(&ours, Lock::Shared, (0, 20))));
            cluster.kill_brickd()?;
            cluster.start_brickd()?;
            // Granted once all are back.
            locks::wait(&theirs, Lock::Exclusive, (20, 10))?;
            ensure!(
                locks::is_refused(&locks::set(&theirs, Lock::Shared, (0, 10))),
                "granted beside a lock for writing"
            );
            Ok(())
        })
    });
}

#[test]
fn a_file_that_was_locked_once_is_exact_beside_another_locked_one() {
    case(MOUNT, |case| {
        on_two_mounts(case, |_, one, other| {
            fs::write(one.join("data"), "old")?;
            locks::set(&open(&one.join("data"))?, Lock::Shared, (0, 0))?;
            for content in ["new", "newer"] {
                fs::write(other.join("next"), content)?;
                fs::rename(other.join("next"), other.join("data"))?;
                let lock = open(&one.join("lock"))?;
                locks::set(&lock, Lock::Exclusive, (0, 0))?;
                has(&one.join("data"), content)?;
            }
            Ok(())
        })
    });
}

#[test]
fn a_directory_that_was_empty_is_read_anew_after_a_rewind() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let mut dir = Dir::new(File::open(cluster.mount())?)?;
        ensure!(dir.by_ref().count() == 2);
        fs::write(cluster.mount().join("file"), "")?;
        dir.rewind();
        ensure!(dir.count() == 3, "the new file is not listed");
        Ok(())
    });
}

#[test]
fn an_access_list_makes_no_program_of_a_foreign_group() {
    case(&[Need::Root, Need::Fuse, Need::Program("setfacl"), Need::Program("setpriv")], |case| {
        let cluster = Cluster::in_memory(case)?;
        for (group, expected) in [(41, 0o750), (42, 0o2750)] {
            let path = cluster.mount().join(group.to_string());
            fs::write(&path, "")?;
            chown(&path, Some(USER), Some(group))?;
            fs::set_permissions(&path, Permissions::from_mode(0o2700))?;
            let line = format!("--reuid {USER} --regid {USER} --groups 42 setfacl -m u:7:rx");
            run(Command::new("setpriv").args(line.split(' ')).arg(&path))?.ok()?;
            let mode = fs::metadata(&path)?.permissions().mode() & 0o7777;
            ensure!(mode == expected, "group {group}: {mode:o}");
        }
        Ok(())
    });
}

/// Reads a file as `tail -f` does until it has so many bytes, none of which may be a zero.
fn follow(mut file: File, size: usize) -> anyhow::Result<()> {
    let (mut offset, mut room, started) = (0, [0; 8192], Instant::now());
    while offset < size {
        let count = file.read(&mut room)?;
        ensure!(!room[..count].contains(&0), "zeros that nobody wrote, within {count} bytes from {offset}");
        ensure!(started.elapsed() < Duration::from_secs(120), "only {offset} of {size} bytes have come");
        offset += count;
    }
    Ok(())
}

#[test]
fn who_follows_a_file_that_is_appended_to_reads_only_what_was_written() {
    const RECORD: [u8; 100] = [b'x'; 100];
    const RECORDS: usize = 10_000;
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let path = cluster.mount().join("log");
        let mut log = File::options().append(true).create(true).open(&path).at(&path)?;
        let readers = [File::open(&path)?, File::open(&path)?];
        watchdog::scope(|scope| {
            let readers = readers.map(|file| scope.spawn(move || follow(file, RECORDS * RECORD.len())));
            (0..RECORDS).try_for_each(|_| log.write_all(&RECORD))?;
            readers.into_iter().try_for_each(|reader| reader.join().map_err(|_| anyhow!("a reader panicked"))?)
        })
    });
}

#[test]
fn a_setuid_program_that_a_user_has_changed_runs_as_that_user_at_once() {
    case(MOUNT, |case| {
        on_two_mounts(case, |_, one, other| {
            for (name, written_on) in [("here", one), ("there", other)] {
                let program = one.join(name);
                run(Command::new("sh").args(["-c", r#"install -m 4777 "$(command -v id)" $0"#]).arg(&program))?.ok()?;
                let mut user = Command::new("sh");
                user.args(["-c", "$0 -u && echo >> $1 && $0 -u"]).arg(&program).arg(written_on.join(name));
                let ids = run(user.uid(USER).gid(USER))?.ok()?;
                ensure!(ids.split_whitespace().eq(["0", "1000"]), "written {name}: it ran as {ids:?}");
            }
            Ok(())
        })
    });
}
