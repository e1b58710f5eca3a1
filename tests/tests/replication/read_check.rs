//! `read-check`: a brick that somebody has edited, or restored from an old copy, behind our back. No program reads a wrong byte
//! of it; it is healed where effect numbers or a majority tell who is right, else an operator has to. The volumes have
//! no checksums, which would decide first.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::site::errno;
use brickfs_tests::tree::xattrs_of;
use brickfs_tests::workers::{Workers, all_is_there, stage_files};
use std::fs::{self, File, FileTimes};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// What is healed or set is so within this.
const WITHIN: Duration = Duration::from_secs(40);
const NAME: &str = "file";
const RECORD: &str = "trusted.brickfs.meta";

/// A volume of one set with so many copies that are compared, and a mount of it.
fn start(case: &Case, replica: usize, mode: &str) -> anyhow::Result<(Copies, Mount)> {
    let copies = Copies::start(case, 1, replica)?.without_checksums()?;
    set(&copies, mode)?;
    let mount = copies.mount(1, "m")?;
    Ok((copies, mount))
}

fn set(copies: &Copies, mode: &str) -> anyhow::Result<()> {
    copies.nodes.brickctl(1, &["volume", "set", VOLUME, "read-check", mode])?.ok()?;
    copies.nodes.wait_equal().map(drop)
}

/// The file on the brick that leads, or on another one.
fn copy_of(copies: &Copies, leads: bool) -> anyhow::Result<PathBuf> {
    let primary = copies.primary(0, 1)?;
    let found = copies.members(0).iter().find(|member| (*member == primary) == leads);
    Ok(found.context("no such member")?.1.join(NAME))
}

/// Leaves no trace of a change in the times.
fn set_mtime(path: &Path, mtime: SystemTime) -> anyhow::Result<()> {
    let file = File::options().write(true).open(path).at(path)?;
    file.set_times(FileTimes::new().set_modified(mtime)).at(path)
}

/// Writes over bytes behind the back of `brickd`: size and times stay as they are.
fn edit(path: &Path, offset: u64) -> anyhow::Result<()> {
    let mtime = fs::metadata(path).and_then(|meta| meta.modified()).at(path)?;
    File::options().write(true).open(path).at(path)?.write_all_at(b"EDITED", offset).at(path)?;
    set_mtime(path, mtime)
}

/// The file is read as it was written, and the brick that had something else gets it back.
fn is_read_and_healed(copies: &Copies, path: &Path, edited: &Path, content: &[u8]) -> anyhow::Result<()> {
    ensure!(fs::read(path).at(path)? == content, "a wrong byte was read");
    eventually_ok("the brick is healed", WITHIN, || {
        ensure!(fs::read(edited).at(edited)? == content, "{} is still wrong", edited.display());
        Ok(())
    })?;
    copies.wait_whole(1)
}

fn must_fail(path: &Path) -> anyhow::Result<()> {
    let failed = errno(fs::read(path));
    ensure!(failed == Some(libc::EIO), "{} is read: {failed:?}", path.display());
    Ok(())
}

#[test]
fn what_a_hand_has_changed_is_outvoted_and_never_read() {
    case(MOUNT, |case| {
        let (copies, mount) = start(case, 3, "full")?;
        let (path, content) = (mount.path().join(NAME), b"good data\n".repeat(200_000));
        fs::write(&path, &content).at(&path)?;
        for leads in [false, true] {
            let edited = copy_of(&copies, leads)?;
            edit(&edited, 1_500_000)?;
            is_read_and_healed(&copies, &path, &edited, &content)?;
        }
        copies.heal(1, "check", 0)?;
        copies.members_are_equal()?;
        mount.unmount()
    });
}

#[test]
fn copies_that_are_wrong_in_different_places_are_healed_from_the_third() {
    case(MOUNT, |case| {
        let (copies, mount) = start(case, 3, "full")?;
        let (path, content) = (mount.path().join(NAME), b"good data\n".repeat(300_000));
        fs::write(&path, &content).at(&path)?;
        let (backup, primary) = (copy_of(&copies, false)?, copy_of(&copies, true)?);
        edit(&backup, 200_000)?;
        edit(&primary, 2_500_000)?;
        is_read_and_healed(&copies, &path, &backup, &content)?;
        is_read_and_healed(&copies, &path, &primary, &content)?;
        // Two primaries have each started a restore, and the second may still heal a replica again.
        eventually_ok("both restores have ended", WITHIN, || copies.heal(1, "check", 0))?;
        // A heal takes three epochs. Restores that fought over the primary would take ten in each second.
        let epoch = copies.status(1)?["sets"][0]["epoch"].as_u64().context("no epoch")?;
        ensure!(epoch < 30, "the set has reached epoch {epoch}");
        mount.unmount()
    });
}

#[test]
fn an_open_finds_what_has_another_size_or_time() {
    case(MOUNT, |case| {
        let (copies, mount) = start(case, 3, "open")?;
        let (path, content) = (mount.path().join(NAME), b"good data\n".repeat(50_000));
        fs::write(&path, &content).at(&path)?;
        let cut = copy_of(&copies, false)?;
        File::options().write(true).open(&cut).and_then(|file| file.set_len(5)).at(&cut)?;
        is_read_and_healed(&copies, &path, &cut, &content)?;
        // The same size, and a time that says that somebody was there.
        let edited = copy_of(&copies, true)?;
        edit(&edited, 300_000)?;
        set_mtime(&edited, SystemTime::now())?;
        is_read_and_healed(&copies, &path, &edited, &content)?;
        // A time alone is no difference.
        let touched = copy_of(&copies, false)?;
        set_mtime(&touched, SystemTime::now())?;
        ensure!(fs::read(&path).at(&path)? == content, "a wrong byte was read");
        copies.heal(1, "check", 0)?;
        mount.unmount()
    });
}

#[test]
fn of_two_copies_the_one_with_the_newer_effect_is_right() {
    case(MOUNT, |case| {
        let (copies, mount) = start(case, 2, "open")?;
        let path = mount.path().join(NAME);
        fs::write(&path, "as it was long ago").at(&path)?;
        for (leads, content) in [(false, "as it is now"), (true, "as it is since this morning")] {
            let restored = copy_of(&copies, leads)?;
            let old = (fs::read(&restored).at(&restored)?, xattrs_of(&restored)?[RECORD].clone());
            let mtime = fs::metadata(&restored).and_then(|meta| meta.modified()).at(&restored)?;
            fs::write(&path, content).at(&path)?;
            // As from a backup, with all that lies beside the data.
            fs::write(&restored, old.0).at(&restored)?;
            rustix::fs::lsetxattr(&restored, RECORD, &old.1, rustix::fs::XattrFlags::empty())?;
            set_mtime(&restored, mtime)?;
            is_read_and_healed(&copies, &path, &restored, content.as_bytes())?;
        }
        copies.heal(1, "check", 0)?;
        copies.members_are_equal()?;
        mount.unmount()
    });
}

#[test]
fn where_nobody_can_say_what_is_right_an_operator_does() {
    case(MOUNT, |case| {
        let (copies, mount) = start(case, 2, "open")?;
        let (path, other) = (mount.path().join(NAME), mount.path().join("other"));
        fs::write(&path, "whole").at(&path)?;
        fs::write(&other, "other").at(&other)?;
        let cut = copy_of(&copies, false)?;
        File::options().write(true).open(&cut).and_then(|file| file.set_len(3)).at(&cut)?;
        must_fail(&path)?;
        ensure!(fs::read(&other).at(&other)? == b"other", "others are read as ever");
        let info = copies.heal(3, "info", 0)?;
        let told = &info["sets"][0]["undecided"][0];
        ensure!(info["healthy"] == false && told["path"] == "/file", "{info:#}");
        ensure!(told["members"].as_array().map(Vec::len) == Some(2), "{info:#}");
        let text = copies.nodes.brickctl(1, &["volume", "heal", VOLUME])?.ok()?;
        ensure!(text.contains("the correct replica: /file: contents: "), "{text}");
        // From the brick that leads.
        copies.heal(1, "full", 0)?;
        ensure!(fs::read(&path).at(&path)? == b"whole", "it is read again");
        copies.wait_whole(1)?;
        let info = copies.heal(2, "info", 0)?;
        ensure!(info["healthy"] == true, "{info:#}");
        mount.unmount()
    });
}

#[test]
fn it_is_off_at_first_and_changes_without_a_restart() {
    case(MOUNT, |case| {
        let copies = Copies::start(case, 1, 2)?.without_checksums()?;
        let mount = copies.mount(1, "m")?;
        let refused = copies.nodes.brickctl(1, &["volume", "set", VOLUME, "read-check", "sometimes"])?.refused(1)?;
        ensure!(refused.contains("off, open, full"), "{refused}");
        let path = mount.path().join(NAME);
        fs::write(&path, "as it was written").at(&path)?;
        copies.wait_whole(1)?;
        let before = copies.status(1)?;
        edit(&copy_of(&copies, false)?, 3)?;
        let is_read = || -> anyhow::Result<()> {
            ensure!(fs::read(&path).at(&path)? == b"as it was written", "the edited copy was read");
            Ok(())
        };
        is_read()?;
        let after = copies.status(1)?;
        ensure!(after["sets"] == before["sets"], "somebody has looked: {after:#}");
        set(&copies, "full")?;
        eventually_ok("reads are compared", WITHIN, || must_fail(&path))?;
        set(&copies, "off")?;
        eventually_ok("reads are not compared", WITHIN, is_read)?;
        mount.unmount()
    });
}

#[test]
fn reads_beside_writes_are_good_and_go_on_when_a_member_dies() {
    case(MOUNT, |case| {
        let (mut copies, mount) = start(case, 2, "full")?;
        let other = copies.mount(3, "o")?;
        let (path, seen) = (mount.path().join(NAME), other.path().join(NAME));
        fs::write(&path, vec![0; 16 * 4096]).at(&path)?;
        let file = File::options().write(true).open(&path).at(&path)?;
        for round in 0..200u64 {
            // Answered before it is on any brick.
            file.write_all_at(&[round as u8; 4096], round % 16 * 4096).at(&path)?;
            ensure!(fs::read(&seen).at(&seen)?.len() == 16 * 4096, "cut in round {round}");
        }
        drop(file);
        let workers = Workers::start(mount.path(), 3);
        let done = (|| {
            workers.go_on(stage_files())?;
            copies.nodes.kill(2)?;
            workers.go_on(stage_files())?;
            copies.nodes.start(2)?;
            workers.go_on(stage_files())
        })();
        let counts = workers.end(done)?;
        all_is_there(mount.path(), &counts)?;
        copies.wait_whole(1)?;
        let info = copies.heal(1, "info", 0)?;
        ensure!(info["healthy"] == true, "something in flight was taken for a difference: {info:#}");
        other.unmount()?;
        mount.unmount()
    });
}
