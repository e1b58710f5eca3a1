//! Corrupt data on a brick never reaches a program: reads and scrubs find it, and a replica repairs it.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, MOUNT};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::run::shell;
use brickfs_tests::scrub::{Scrub, flip, is_covered, total};
use brickfs_tests::site::errno;
use rand::Rng as _;
use serde_json::{Value, json};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

const PATH: &str = "/dir/résumé 1";
const SIZE: usize = 1 << 20;
const PIECE: u64 = 4096;
const WITHIN: Duration = Duration::from_secs(60);

/// A volume with one file.
struct Stored {
    copies: Copies,
    scrub: Scrub,
    data: Vec<u8>,
}

impl Stored {
    fn start(case: &Case, replica: usize) -> anyhow::Result<Stored> {
        Stored::fill(case, Copies::start(case, 1, replica)?, 1)
    }

    fn striped(case: &Case, replica: usize) -> anyhow::Result<Stored> {
        let (dir, flags) = (case.in_memory()?, ["--stripe=2", "--block-size=64K"]);
        Stored::fill(case, Copies::start_with(Nodes::cluster(&dir, 3)?, dir, 2, replica, &flags)?, 1)
    }

    fn fill(case: &Case, copies: Copies, mib: usize) -> anyhow::Result<Stored> {
        let (scrub, mut block) = (Scrub::new(copies.nodes.socket(3), VOLUME), vec![0; SIZE]);
        case.rng(0).fill_bytes(&mut block);
        let (mount, data) = (copies.mount(1, "m")?, block.repeat(mib));
        fs::create_dir(mount.path().join("dir"))?;
        fs::write(mount.path().join(&PATH[1..]), &data)?;
        mount.unmount()?;
        scrub.volume("sync", &[])?.ok()?;
        Ok(Stored { copies, scrub, data })
    }

    /// Where a replica stores the file, which is piece 0, or one of its stripe parts.
    fn on_brick(&self, piece: usize, replica: usize) -> anyhow::Result<PathBuf> {
        let location = self.copies.nodes.json(3, &["volume", "locate", VOLUME, PATH])?;
        let file = location["pieces"][piece]["files"][replica].as_str().and_then(|file| file.split_once(':'));
        Ok(file.with_context(|| format!("{location:#}"))?.1.into())
    }

    /// Reads the file through a new mount, which has nothing cached.
    fn read(&self) -> anyhow::Result<std::io::Result<Vec<u8>>> {
        let mount = self.copies.mount_with(3, "m", &[])?;
        let data = fs::read(mount.path().join(&PATH[1..]));
        mount.unmount().map(|()| data)
    }

    fn must_be_intact(&self) -> anyhow::Result<()> {
        ensure!(self.read()?? == self.data, "a wrong byte was read");
        Ok(())
    }

    fn must_have_repaired(&self, pieces: u64) -> anyhow::Result<()> {
        let is_repaired = |it: &Value| it["damage_count"] == 0 && total(it, "/ledger/repaired_bytes") == pieces * PIECE;
        self.scrub.wait("the damage is repaired", is_repaired)?;
        self.copies.wait_whole(3)?;
        self.copies.heal(3, "check", 0).map(drop)
    }
}

fn crossed_damage_is_repaired(stored: &Stored, pieces: usize) -> anyhow::Result<()> {
    for piece in 0..pieces {
        flip(&stored.on_brick(piece, 0)?, 5_000)?;
        flip(&stored.on_brick(piece, 1)?, 9_000)?;
    }
    stored.must_be_intact()?;
    stored.scrub.pass()?;
    stored.must_have_repaired(2 * pieces as u64)?;
    stored.must_be_intact()
}

#[test]
fn two_replicas_with_different_damage_repair_each_other() {
    case(MOUNT, |case| crossed_damage_is_repaired(&Stored::start(case, 2)?, 1));
}

#[test]
fn two_replicas_of_a_striped_file_with_different_damage_repair_each_other() {
    case(MOUNT, |case| crossed_damage_is_repaired(&Stored::striped(case, 2)?, 3));
}

#[test]
fn data_without_a_good_replica_gives_eio_until_it_is_accepted() {
    case(MOUNT, |case| {
        let mut stored = Stored::striped(case, 2)?;
        // The second block of part 2 is block 4 of the file.
        let (local, offset) = (65_536 + PIECE, 4 * 65_536 + PIECE);
        (0..2).try_for_each(|replica| flip(&stored.on_brick(2, replica)?, local))?;
        ensure!(errno(stored.read()?) == Some(libc::EIO));
        let watched = stored.scrub.volume("scrub", &["start", "--watch"])?;
        let line = format!("{PATH}: bytes {offset}-{} (no good replica)", offset + PIECE - 1);
        ensure!(watched.code == Some(3) && watched.stdout.contains(&line), "{}{}", watched.stdout, watched.stderr);
        let status = stored.copies.status(3)?;
        ensure!(status["problems"][0]["cause"] == "corrupt-data" && status.to_string().contains(&line), "{status:#}");

        stored.scrub.volume("scrub", &["accept", PATH])?.ok()?;
        stored.data[offset as usize] ^= 0xff;
        stored.must_be_intact()?;
        stored.copies.wait_whole(3)
    });
}

#[test]
fn a_mount_that_has_cached_a_file_sees_its_accepted_size() {
    case(MOUNT, |case| {
        let stored = Stored::start(case, 2)?;
        let mount = stored.copies.mount(1, "cached")?;
        let has_size = |size| fs::metadata(mount.path().join(&PATH[1..])).is_ok_and(|it| it.len() == size);
        for replica in 0..2 {
            fs::File::options().write(true).open(stored.on_brick(0, replica)?)?.set_len(PIECE)?;
        }
        ensure!(stored.scrub.volume("scrub", &["start", "--watch"])?.code == Some(3) && has_size(SIZE as u64));
        stored.scrub.volume("scrub", &["accept", PATH])?.ok()?;
        brickfs_tests::eventually::eventually("the mount shows the new size", WITHIN, || has_size(PIECE))
    });
}

#[test]
fn an_accepted_truncation_reaches_the_backup() {
    case(MOUNT, |case| {
        let mut stored = Stored::start(case, 2)?;
        for replica in 0..2 {
            fs::File::options().write(true).open(stored.on_brick(0, replica)?)?.set_len(10_000)?;
        }
        stored.scrub.pass()?;
        stored.scrub.volume("scrub", &["accept", PATH])?.ok()?;
        stored.copies.wait_whole(3)?;
        let accepted = stored.read()??;
        ensure!(accepted.starts_with(&stored.data[..10_000]));
        stored.copies.nodes.stop(stored.copies.primary(0, 3)?.0)?;
        ensure!(stored.read()?? == accepted, "the backup has other contents");
        Ok(())
    });
}

#[test]
fn damage_is_not_accepted_while_the_good_replica_is_away() {
    case(MOUNT, |case| {
        let mut stored = Stored::start(case, 2)?;
        flip(&stored.on_brick(0, 0)?, 0)?;
        stored.copies.nodes.stop(2)?;
        stored.scrub.json("start")?;
        stored
            .scrub
            .wait("the damage is found", |it| it["state"] == "waiting" && it["damage"][0]["unreadable"] == true)?;
        let refusal = stored.scrub.volume("scrub", &["accept", PATH])?.refused(1)?;
        ensure!(refusal.contains("may have the right data"), "{refusal}");
        stored.copies.nodes.start(2)?;
        stored.scrub.wait("the other brick takes part", |status| status["state"] == "completed")?;
        stored.must_have_repaired(1)?;
        stored.must_be_intact()
    });
}

#[test]
fn a_scheduled_scrub_restores_a_file_that_was_deleted_on_the_primary() {
    case(MOUNT, |case| {
        let stored = Stored::start(case, 3)?;
        let deleted = stored.copies.primary(0, 3)?.1.join(&PATH[1..]);
        fs::remove_file(&deleted)?;
        stored.scrub.volume("set", &["scrub-interval", "1s"])?.ok()?;
        let first = stored.scrub.wait("a scrub completes", |status| status["completed_ms"].is_u64())?;
        ensure!(fs::read(&deleted)? == stored.data);
        stored.scrub.wait("the next one starts", |status| status["started_ms"] != first["started_ms"]).map(drop)
    });
}

#[test]
fn checksums_are_added_to_existing_data_and_rebuilt_after_the_ledger_is_deleted() {
    case(MOUNT, |case| {
        let mut stored = Stored::fill(case, Copies::start(case, 1, 2)?.without_checksums()?, 1)?;
        ensure!(stored.scrub.volume("scrub", &["start"])?.refused(1)?.contains("checksums on"));
        stored.scrub.volume("bitrot", &["enable"])?.ok()?;
        let is_complete = |it: &Value| is_covered(it) && total(it, "/ledger/data_bytes") == 2 * SIZE as u64;
        stored.scrub.wait("the checksums are added", is_complete)?;

        stored.copies.nodes.stop(1)?;
        shell("rm -r \"$1\"/.brickfs/ledger", &[&stored.copies.members(0)[0].1])?.ok()?;
        stored.copies.nodes.start(1)?;
        stored.must_be_intact()?;
        stored.copies.wait_whole(3)?;
        stored.scrub.wait("the ledger is rebuilt", is_complete)?;
        crossed_damage_is_repaired(&stored, 1)
    });
}

/// Pauses a pass before its end. On a busy machine the pass can win that race.
fn pause_halfway(scrub: &Scrub, size: u64) -> anyhow::Result<()> {
    for _ in 0..20 {
        scrub.json("start")?;
        scrub.wait("the scrub begins", |status| total(status, "/scrubbed_bytes") > 0)?;
        if scrub.json("pause").is_ok_and(|status| total(&status, "/scrubbed_bytes") <= size / 2) {
            return Ok(());
        }
        scrub.volume("scrub", &["stop"])?;
    }
    anyhow::bail!("the throttled scrub was always too fast to pause")
}

#[test]
fn a_scrub_continues_from_its_position_after_a_kill() {
    case(MOUNT, |case| {
        let copies = Copies::start(case, 1, 1)?;
        // `volume sync` may not have the time to add the checksums of a large file afterwards.
        Scrub::new(copies.nodes.socket(3), VOLUME).wait_covered()?;
        let mut stored = Stored::fill(case, copies, 256)?;
        let (size, file) = (stored.data.len() as u64, stored.on_brick(0, 0)?);
        let (scrub, nodes) = (&stored.scrub, &mut stored.copies.nodes);
        scrub.volume("bitrot", &["scrub-throttle", "lazy"])?.ok()?;
        pause_halfway(scrub, size)?;
        let pass = format!("\"pass\":{}", scrub.json("status")?["started_ms"]);
        let saved = nodes.state_dir(1).join("bricks/scrubs");
        eventually("the position is saved", WITHIN, || fs::read_to_string(&saved).is_ok_and(|it| it.contains(&pass)))?;
        [0, size - 1].into_iter().try_for_each(|offset| flip(&file, offset))?;
        scrub.volume("bitrot", &["scrub", "resume"])?.ok()?;
        nodes.kill(1)?;
        nodes.start(1)?;
        scrub.volume("set", &["scrub-throttle", "aggressive"])?.ok()?;
        let status = scrub.wait("the scrub completes", |status| status["state"] == "completed")?;
        ensure!(total(&status, "/scrubbed_bytes") == size, "{status:#}");
        ensure!(status["damage_count"] == 1 && status["damage"][0]["start"] == size - PIECE, "{status:#}");
        ensure!(scrub.pass()?["damage_count"] == 2, "the next pass does not start from the beginning");
        Ok(())
    });
}

#[test]
fn a_scrub_finds_damage_that_the_page_cache_hides() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let image = dir.join("image");
        let _disk = LoopFs::make_in(image.clone(), dir.join("disk-1"), Kind::Ext4, 128)?;
        let stored = Stored::fill(case, Copies::start_in(dir, 1, 2)?, 1)?;
        let (file, block) = (stored.on_brick(0, 0)?, &stored.data[..PIECE as usize]);
        let find = || anyhow::Ok(fs::read(&image)?.windows(block.len()).step_by(1024).position(|it| it == block));
        ensure!(fs::read(&file)? == stored.data);
        flip(&image, find()?.context("the data is not on the disk")? as u64 * 1024)?;
        stored.scrub.pass()?;
        stored.must_have_repaired(1)?;
        find()?.context("the repair has not reached the disk").map(drop)
    });
}

#[test]
fn scrub_commands_refuse_bad_input_and_stop_a_pass() {
    case(MOUNT, |case| {
        let Stored { mut copies, scrub, .. } = Stored::start(case, 2)?;
        for (command, args, code, words) in [
            ("scrub", &["stop"][..], 1, "no scrub"),
            ("scrub", &["accept"], 2, "needs the path"),
            ("scrub", &["start", "/dir"], 2, "only 'accept'"),
            ("scrub", &["accept", "/none"], 1, "has no '/none'"),
            ("scrub", &["accept", PATH], 1, "no unreadable data"),
            ("bitrot", &["scrub-frequency", "often"], 1, "such as 12h"),
            ("bitrot", &["scrub"], 2, "ondemand"),
        ] {
            let refusal = scrub.volume(command, args)?.refused(code)?;
            ensure!(refusal.contains(words), "{args:?}: {refusal}");
        }
        ensure!(scrub.json("status")?["started_ms"] == json!(null));
        let text = scrub.volume("scrub", &["start", "--watch"])?.ok()?;
        ensure!(text.contains("[####################] 100%  2.0 MiB  completed"), "{text}");

        copies.nodes.stop(2)?;
        scrub.volume("bitrot", &["scrub", "ondemand"])?.ok()?;
        scrub.json("stop")?;
        copies.nodes.start(2)?;
        copies.wait_whole(3)?;
        let status = scrub.json("status")?;
        ensure!(status["state"] == "stopped" && status["bricks"][1]["scrubbed_bytes"] == 0, "{status:#}");
        Ok(())
    });
}
