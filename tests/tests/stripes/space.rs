//! Striped files on bricks that fill up or go away: the size after a failure, reserved space and `df`.

use crate::striped::{BLOCK, PATIENCE, Striped, file_of, must_contain, pattern};
use anyhow::{Context as _, ensure};
use brickfs_common::fop::FEATURE_STRIPES;
use brickfs_common::ids::Gfid;
use brickfs_proto::v1::{Call, Op, SetAttr};
use brickfs_tests::case::{Case, case};
use brickfs_tests::close::close;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{Nodes, VOLUME, brick_on};
use brickfs_tests::run::{program, shell};
use brickfs_tests::wire::{Session, block_on, hello};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

const B: u64 = BLOCK as u64;
const MIB: u64 = 1 << 20;

/// Three sets. The last one has 40 MiB, and the others 200 MiB.
fn unequal_bricks(case: &Case) -> anyhow::Result<Striped> {
    let dir = case.in_memory()?;
    for (node, mib) in [(1, 200), (2, 200), (3, 40)] {
        let script = format!(r#"mkdir "$1" && mount -t tmpfs -o size={mib}m tmpfs "$1""#);
        shell(&script, &[&dir.join(format!("disk-{node}"))])?.ok()?;
    }
    Striped::start_on(Nodes::cluster(&dir, 3)?, dir, (3, 1), &["--block-size=64K"])
}

fn available(path: &Path) -> anyhow::Result<u64> {
    let space = statvfs(path)?;
    Ok(space.f_bavail * space.f_frsize)
}

/// Fills the disk of the last set, which holds blocks 2, 5, 8 and so on of a file on the first set.
fn fill_last_set(volume: &Striped, mount: &Path) -> anyhow::Result<()> {
    let probe = File::options().append(true).open(mount.join(volume.create_on(mount, 2, b"probe")?))?;
    let disk = volume.dir.join("disk-3");
    fallocate(File::create(disk.join("filler"))?, FallocateFlags::empty(), 0, available(&disk)? - 2 * B)?;
    eventually_ok("the set refuses writes", PATIENCE, || {
        must_be_full(probe.set_len(0).and_then(|()| (&probe).write_all(&[1; 8192])))
    })
}

fn must_be_full(result: std::io::Result<()>) -> anyhow::Result<()> {
    let error = result.err().context("there was room")?;
    ensure!(error.raw_os_error() == Some(libc::ENOSPC), "{error}");
    Ok(())
}

/// Writes `data` from offset `start` on in chunks, skipping those that are all zeros.
fn copy(file: File, data: &[u8], start: usize, chunk_bytes: usize) -> std::io::Result<()> {
    let chunks = (start as u64..).step_by(chunk_bytes).zip(data[start..].chunks(chunk_bytes));
    let mut chunks = chunks.filter(|(_, chunk)| chunk.iter().any(|byte| *byte != 0));
    let written = chunks.try_for_each(|(offset, chunk)| file.write_all_at(chunk, offset));
    written.and(close(file))
}

#[test]
fn a_copy_that_runs_out_of_space_ends_at_its_last_stored_byte() {
    case(MOUNT, |case| {
        const START: usize = BLOCK + 100;
        let volume = unequal_bricks(case)?;
        let (mount, other) = (volume.mount_as("m", &[], "rw")?, volume.mount("other")?);
        let (dense, mut sparse) = (pattern(1, 60 * BLOCK), pattern(1, 60 * BLOCK));
        sparse[START..].chunks_mut(50_000).skip(2).step_by(2).for_each(|chunk| chunk.fill(0));
        let mut copies = Vec::new();
        for (data, chunk_bytes) in [(&dense, 1000), (&dense, BLOCK), (&dense, 1 << 20), (&sparse, 50_000)] {
            copies.push((volume.create_on(mount.path(), 0, &data[..START])?, data, chunk_bytes));
        }
        fill_last_set(&volume, other.path())?;
        for (name, data, chunk_bytes) in copies {
            must_be_full(copy(File::options().write(true).open(mount.path().join(&name))?, data, START, chunk_bytes))?;
            for seen in [&other, &mount] {
                must_contain(&seen.path().join(&name), &data[..2 * BLOCK]).context(chunk_bytes)?;
            }
        }
        mount.unmount().and(other.unmount())
    });
}

#[test]
fn a_failed_write_keeps_the_earlier_size_and_the_data_of_another_mount() {
    case(MOUNT, |case| {
        let volume = unequal_bricks(case)?;
        let (mount, other) = (volume.mount_as("m", &[], "rw")?, volume.mount("other")?);
        let data = pattern(1, 5 * BLOCK);
        let create = || volume.create_on(mount.path(), 0, &data[..2 * BLOCK]);
        let (sized, shared) = (create()?, create()?);
        let open = |root: &Path, name: &str| File::options().write(true).open(root.join(name));
        open(mount.path(), &sized)?.set_len(5 * B)?;
        fill_last_set(&volume, other.path())?;
        must_be_full(copy(open(mount.path(), &sized)?, &data, 2 * BLOCK, 3 * BLOCK))?;
        ensure!(fs::metadata(other.path().join(&sized))?.len() == 5 * B);

        let (failing, ahead) = (open(mount.path(), &shared)?, open(other.path(), &shared)?);
        ahead.write_all_at(b"ahead", 6 * B).and_then(|()| close(ahead))?;
        must_be_full(copy(failing, &data, 2 * BLOCK, 3 * BLOCK))?;
        ensure!(fs::read(other.path().join(&shared))?.get(6 * BLOCK..) == Some(&b"ahead"[..]));
        mount.unmount().and(other.unmount())
    });
}

#[test]
fn a_failed_overwrite_after_an_upgrade_of_the_mount_keeps_the_size() {
    case(MOUNT, |case| {
        let volume = unequal_bricks(case)?;
        let (mount, other) = (volume.mount_as("m", &[], "rw")?, volume.mount("other")?);
        let data = pattern(1, 5 * BLOCK);
        let name = volume.create_on(mount.path(), 0, &data[..2 * BLOCK])?;
        let file = File::options().write(true).open(mount.path().join(&name))?;
        file.set_len(5 * B)?;
        fill_last_set(&volume, other.path())?;
        // Before a descriptor's first write, the kernel asks for an extended attribute, and that reply shows the size.
        file.write_all_at(&data[..1], 0).and_then(|()| file.sync_all())?;
        shell("$1 --upgrade $2", &[&program("brickfs")?, &mount.path()])?.ok()?;
        must_be_full(copy(file, &data, 2 * BLOCK, 3 * BLOCK))?;
        ensure!(fs::metadata(other.path().join(&name))?.len() == 5 * B);
        mount.unmount().and(other.unmount())
    });
}

/// Changes the stamp of a head on the first set, as a new epoch does. A mount's chmod would need all sets.
async fn change_head_stamp(volume: &Striped, name: &str) -> anyhow::Result<()> {
    let mut handshake = hello(VOLUME, [7; 16]);
    handshake.hello.iter_mut().for_each(|hello| hello.features = FEATURE_STRIPES);
    let mut session = Session::open(&volume.nodes.socket(1), &handshake).await?;
    let (gfid, name) = (Gfid::ROOT.0.to_vec().into(), name.to_owned().into());
    let found = session.ask(Call { op: Op::Lookup.into(), gfid, name, ..Call::default() }).await?;
    let gfid = found.attr.context("the file is missing")?.gfid;
    let set_attr = Some(SetAttr { perm: Some(0o600), ..SetAttr::default() });
    let chmod = Call { op: Op::Setattr.into(), gfid, set_attr, ..Call::default() };
    // The first few may come before the rollback has read the stamp.
    for _ in 0..50 {
        let errno = session.ask(chmod.clone()).await?.errno;
        ensure!(errno == 0, "chmod has failed with error {errno}");
    }
    Ok(())
}

#[test]
fn a_rollback_goes_on_after_a_change_that_wrote_nothing() {
    case(MOUNT, |case| {
        let volume = unequal_bricks(case)?;
        let (mount, other) = (volume.mount_as("m", &[], "rw")?, volume.mount("other")?);
        let data = pattern(1, 4 * BLOCK);
        let name = volume.create_on(mount.path(), 0, &data[..2 * BLOCK])?;
        let last_part = file_of(&volume.pieces(&name)?[3])?;
        let failing = File::options().write(true).open(mount.path().join(&name))?;
        fill_last_set(&volume, other.path())?;
        // The write does not need this node. Each attempt to roll it back reads the other stamps, and then waits for it.
        volume.nodes.pause(2)?;
        must_be_full(copy(failing, &data, 2 * BLOCK, 2 * BLOCK))?;
        ensure!(fs::metadata(&last_part)?.len() == B, "the block after the gap is not stored");
        block_on(change_head_stamp(&volume, &name))?;
        volume.nodes.resume(2)?;
        eventually_ok("the gap is gone", PATIENCE, || must_contain(&other.path().join(&name), &data[..2 * BLOCK]))?;
        mount.unmount().and(other.unmount())
    });
}

#[test]
fn df_counts_a_disk_once_if_two_groups_share_it() {
    case(MOUNT, |case| {
        let volume = unequal_bricks(case)?;
        let brick = |(at, node): (usize, usize)| brick_on(node, &volume.dir.join(format!("disk-{node}/shared-{at}")));
        let bricks: Vec<String> = [1, 3, 2, 3].into_iter().enumerate().map(brick).collect();
        let mut create = vec!["volume", "create", "two", "--stripe=2", "--force"];
        create.extend(bricks.iter().map(String::as_str));
        volume.nodes.brickctl(1, &create)?.ok()?;
        volume.nodes.brickctl(1, &["volume", "start", "two"])?.ok()?;
        let mount = Mount::start(&volume.nodes.socket(1), "localhost:/two", &volume.dir.join("m"), &[])?;
        let space = statvfs(mount.path())?;
        ensure!(space.f_blocks * space.f_frsize == 80 * MIB, "{} blocks", space.f_blocks);
        mount.unmount()
    });
}

#[test]
fn a_copy_that_times_out_has_no_gap_when_the_set_is_back() {
    case(MOUNT, |case| {
        let mut volume = Striped::start(case, 3, 1)?;
        let (other, data) = (volume.mount("other")?, pattern(1, 8 * BLOCK));
        let name = volume.create_on(other.path(), 0, &data[..2 * BLOCK])?;
        let mount = volume.mount_as("m", &[], "timeout=4")?;
        let file = File::options().write(true).open(mount.path().join(&name))?;
        volume.nodes.kill(3)?;
        ensure!(copy(file, &data, 2 * BLOCK, BLOCK).is_err());
        volume.nodes.start(3)?;
        eventually_ok("the gap is gone", PATIENCE, || must_contain(&other.path().join(&name), &data[..2 * BLOCK]))?;
        mount.unmount().and(other.unmount())
    });
}

#[test]
fn a_failed_append_or_fallocate_leaves_the_file_as_it_was() {
    case(MOUNT, |case| {
        let volume = unequal_bricks(case)?;
        let (mount, data) = (volume.mount("m")?, pattern(1, 2 * BLOCK - 10));
        let path = mount.path().join(volume.create_on(mount.path(), 0, &data)?);
        let mut file = File::options().append(true).open(&path)?;
        must_be_full(fallocate(&file, FallocateFlags::empty(), 0, 150 * MIB).map_err(Into::into))?;
        must_contain(&path, &data)?;
        ensure!(file.metadata()?.blocks() * 512 < MIB, "the other sets have kept their shares");
        fill_last_set(&volume, mount.path())?;
        must_be_full(file.write_all(&[1; 20]))?;
        file.write_all(b"fits").and_then(|()| close(file))?;
        must_contain(&path, &[&data[..], b"fits"].concat())?;
        mount.unmount()
    });
}

#[test]
fn fallocate_reserves_space_in_every_piece_and_growing_keeps_it() {
    case(MOUNT, |case| {
        let volume = Striped::start(case, 3, 1)?;
        let mount = volume.mount("m")?;
        for (name, flags) in [("sized", FallocateFlags::empty()), ("unsized", FallocateFlags::KEEP_SIZE)] {
            let file = File::create(mount.path().join(name))?;
            // The second call widens the file.
            fallocate(&file, flags, 0, B).and_then(|()| fallocate(&file, flags, B, 30 * B))?;
            file.set_len(file.metadata()?.len() + 1)?;
            let reserved = |piece| Ok(fs::metadata(file_of(piece)?)?.blocks() * 512 / B);
            let blocks = volume.pieces(name)?.iter().map(reserved).collect::<anyhow::Result<Vec<u64>>>()?;
            ensure!(blocks == [1, 10, 10, 10], "{name}: {blocks:?}");
        }
        mount.unmount()
    });
}

#[test]
fn a_log_outgrows_its_brick_and_takes_what_df_has_offered() {
    case(MOUNT, |case| {
        let volume = unequal_bricks(case)?;
        let (mount, record) = (volume.mount("m")?, pattern(1, 300_000));
        let path = mount.path().join(volume.create_on(mount.path(), 2, b"")?);
        let (offered, mut log, mut count) = (available(mount.path())?, File::options().append(true).open(&path)?, 0);
        must_be_full((0..1000).try_for_each(|_| log.write_all(&record).map(|()| count += 1)))?;
        let (size, left) = (log.metadata()?.len(), available(mount.path())?);
        ensure!(size > 40 * MIB && size.abs_diff(offered) < offered / 10, "{size} bytes of {offered} fit");
        ensure!(left < offered / 10 && fs::read(&path)? == record.repeat(count), "{left} bytes are left");
        drop(log);
        mount.unmount()
    });
}

#[test]
fn a_synced_growth_keeps_reserved_space() {
    case(MOUNT, |case| {
        let mut volume = Striped::start(case, 3, 1)?;
        let mount = volume.mount("m")?;
        let name = volume.create_on(mount.path(), 0, b"")?;
        let file = File::options().write(true).open(mount.path().join(&name))?;
        fallocate(&file, FallocateFlags::KEEP_SIZE, 0, 31 * B)?;
        let pieces = volume.pieces(&name)?;
        // A truncation that has to create a lost part again is always synced.
        volume.nodes.stop(3)?;
        fs::remove_file(file_of(&pieces[2])?)?;
        volume.nodes.start(3)?;
        file.set_len(1)?;
        for piece in [&pieces[1], &pieces[3]] {
            ensure!(fs::metadata(file_of(piece)?)?.blocks() * 512 >= 10 * B, "{piece} has lost its space");
        }
        drop(file);
        mount.unmount()
    });
}
