//! What programs see of striped files, on one mount and between two.

use crate::striped::{BLOCK, PATIENCE, Striped, must_contain, pattern};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::close::close;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::polling;
use brickfs_tests::run::shell;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::thread;
use std::time::{Duration, SystemTime};

const B: u64 = BLOCK as u64;

fn open(path: &Path) -> anyhow::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path).at(path)
}

#[test]
fn size_holes_and_times_are_exact_on_another_mount() {
    polling::keep_default();
    case(MOUNT, |case| {
        let volume = Striped::start(case, 4, 1)?;
        let (one, two) = (volume.mount("one")?, volume.mount("two")?);
        let (path, seen) = (one.path().join("file"), two.path().join("file"));
        let (file, other) = (open(&path)?, open(&seen)?);
        file.write_all_at(&pattern(1, 2 * BLOCK), 6 * B)?;
        other.write_all_at(b"end", 20 * B + 1)?;
        file.sync_all().and_then(|()| other.sync_all())?;
        let meta = fs::metadata(&seen)?;
        ensure!(meta.len() == 20 * B + 4 && (2 * B..3 * B).contains(&(meta.blocks() * 512)), "{meta:?}");
        let found = [SeekFrom::Data(0), SeekFrom::Hole(6 * B), SeekFrom::Data(8 * B), SeekFrom::Hole(20 * B)];
        ensure!(found.map(|from| seek(&other, from).ok()) == [6 * B, 8 * B, 20 * B, 20 * B + 4].map(Some));
        ensure!(seek(&other, SeekFrom::Data(21 * B)) == Err(rustix::io::Errno::NXIO));

        let mut content =
            [vec![0; 6 * BLOCK], pattern(1, 2 * BLOCK), vec![0; 12 * BLOCK + 1], b"end".to_vec()].concat();
        must_contain(&path, &content)?;
        fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 7 * B - 9, 20)?;
        content[7 * BLOCK - 9..][..20].fill(0);
        for size in [7 * BLOCK + 100, 9 * BLOCK, BLOCK, 10, 3 * BLOCK] {
            must_contain(&seen, &content)?;
            file.set_len(size as u64)?;
            content.resize(size, 0);
        }
        fallocate(&file, FallocateFlags::empty(), 0, 11 * B + 3)?;
        ensure!(fs::metadata(&seen)?.len() == 11 * B + 3 && fs::metadata(&seen)?.blocks() * 512 > 11 * B);

        let past = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        file.write_all_at(b"x", 5 * B)?;
        file.set_modified(past)?;
        ensure!(fs::metadata(&seen)?.modified()? == past);
        file.write_all_at(b"x", 3 * B).and_then(|()| file.sync_all())?;
        ensure!(fs::metadata(&seen)?.modified()? > past, "a write to a part has not changed the time");
        let listed = shell(r#"ls -ln "$1" | awk '/file/ { print $5 }'"#, &[&two.path()])?.ok()?;
        ensure!(listed.trim() == (11 * B + 3).to_string(), "{listed}");
        fs::write(&seen, "short")?;
        must_contain(&path, b"short")?;
        drop((file, other));
        one.unmount().and(two.unmount())?;
        volume.must_hold(1)
    });
}

#[test]
fn a_seek_finds_data_in_a_file_that_another_mount_has_widened_since_it_was_opened() {
    case(MOUNT, |case| {
        let volume = Striped::start(case, 3, 1)?;
        let (one, two) = (volume.mount("one")?, volume.mount("two")?);
        let (file, other) = (open(&one.path().join("file"))?, open(&two.path().join("file"))?);
        file.write_all_at(b"data", 4 * B).and_then(|()| file.sync_all())?;
        let found = seek(&other, SeekFrom::Data(0));
        ensure!(found == Ok(4 * B), "{found:?}");
        drop((file, other));
        one.unmount().and(two.unmount())
    });
}

#[test]
fn the_end_of_a_file_is_behind_the_last_write_while_it_is_widened_or_locked() {
    case(MOUNT, |case| {
        let volume = Striped::start(case, 3, 1)?;
        let mount = volume.mount_as("m", &[], "rw")?;
        for number in 0..10 {
            let mut file = open(&mount.path().join(format!("file-{number}")))?;
            if number % 2 == 1 {
                locks::set(&file, Lock::Exclusive, (0, 0))?;
            }
            for count in 1..=6 {
                file.write_all(&pattern(number, 40_000))?;
                let end = seek(&file, SeekFrom::End(0))?;
                ensure!(end == count * 40_000 && file.metadata()?.len() == end, "file {number}, write {count}: {end}");
            }
        }
        mount.unmount()
    });
}

#[test]
fn the_parts_stay_as_long_as_the_file_has_a_name_or_is_open() {
    case(MOUNT, |case| {
        let volume = Striped::start(case, 2, 2)?;
        let (one, two, data) = (volume.mount("one")?, volume.mount("two")?, pattern(2, 5 * BLOCK));
        fs::write(one.path().join("file"), &data)?;
        fs::write(one.path().join("replaced"), pattern(3, 3 * BLOCK))?;
        let script = r#"cd "$1" && mkdir dir && ln file dir/link && cp file copy && rm file && mv dir/link replaced"#;
        shell(script, &[&one.path()])?.ok()?;
        volume.must_hold(2)?;
        let held = open(&two.path().join("replaced"))?;
        must_contain(&two.path().join("copy"), &data)?;
        shell(r#"cd "$1" && rm replaced copy"#, &[&one.path()])?.ok()?;
        // Once the parts of the copy are gone, the reaper has had its chance at the open file.
        brickfs_tests::eventually::eventually_ok("the copy is freed", crate::striped::PATIENCE, || {
            let parts = brickfs_tests::bricks::Bricks::look(&volume.sets.concat())?.parts;
            ensure!(parts.len() == 4, "{parts:?}");
            Ok(())
        })?;
        held.write_all_at(b"more", 5 * B)?;
        let mut read = vec![0; data.len() + 4];
        held.read_exact_at(&mut read, 0)?;
        ensure!(read == [&data[..], b"more"].concat() && held.metadata()?.nlink() == 0);
        drop(held);
        one.unmount().and(two.unmount())?;
        volume.must_hold(0)
    });
}

#[test]
fn appends_from_two_mounts_never_overlap_or_show_zeros_while_the_home_is_killed() {
    case(MOUNT, |case| {
        const RECORD: usize = 9000;
        let mut volume = Striped::start(case, 2, 2)?;
        let mounts = [volume.mount("one")?, volume.mount("two")?, volume.mount("reader")?];
        // The appends widen the file.
        let name = volume.create_on(mounts[0].path(), 1, &vec![9; 2 * RECORD])?;
        let append = |writer: u8| {
            let mut file = File::options().append(true).open(mounts[usize::from(writer) - 1].path().join(&name))?;
            (0..150).try_for_each(|_| file.write_all(&[writer; RECORD])).and_then(|()| close(file))
        };
        let path = mounts[2].path().join(&name);
        thread::scope(|scope| {
            let writers = [1, 2].map(|writer| scope.spawn(move || append(writer)));
            let mut is_killed = false;
            while !is_killed || !writers.iter().all(|writer| writer.is_finished()) {
                let read = fs::read(&path).at(&path)?;
                ensure!(!read.contains(&0), "zeros in the first {} bytes", read.len());
                if !is_killed && (read.len() > 40 * RECORD || writers.iter().all(|writer| writer.is_finished())) {
                    volume.nodes.kill(volume.node_of(1))?;
                    is_killed = true;
                }
            }
            writers.into_iter().try_for_each(|writer| Ok(writer.join().expect("a writer has panicked")?))
        })?;
        let mut counts = BTreeMap::new();
        for record in fs::read(&path)?.chunks(RECORD) {
            ensure!(record == [record[0]; RECORD], "a record is torn");
            *counts.entry(record[0]).or_insert(0) += 1;
        }
        ensure!(counts == BTreeMap::from([(1, 150), (2, 150), (9, 2)]), "{counts:?}");
        volume.nodes.start(volume.node_of(1))?;
        mounts.into_iter().try_for_each(|mount| mount.unmount())?;
        volume.must_hold(1)
    });
}

#[test]
fn a_lock_shows_what_another_mount_wrote_to_the_parts() {
    case(MOUNT, |case| {
        let volume = Striped::start(case, 3, 1)?;
        let mounts = [volume.mount_as("one", &[], "rw")?, volume.mount_as("two", &[], "rw")?];
        fs::write(mounts[0].path().join("counter"), vec![0; 3 * BLOCK])?;
        let files = [open(&mounts[0].path().join("counter"))?, open(&mounts[1].path().join("counter"))?];
        for round in 0..20_u8 {
            let (file, mut seen) = (&files[usize::from(round % 2)], [0]);
            locks::wait(file, Lock::Exclusive, (0, 0))?;
            file.read_exact_at(&mut seen, 2 * B + 5)?;
            ensure!(seen == [round], "round {round} read {seen:?}");
            file.write_all_at(&[round + 1], 2 * B + 5)?;
            locks::set(file, Lock::None, (0, 0))?;
        }
        drop(files);
        mounts.into_iter().try_for_each(|mount| mount.unmount())
    });
}

#[test]
fn a_restricted_client_uses_the_parts_with_the_rights_of_the_file() {
    case(MOUNT, |case| {
        let volume = Striped::start(case, 3, 1)?;
        let (admin, data) = (volume.mount("admin")?, pattern(4, 6 * BLOCK));
        let dir = admin.path().join("tenant");
        fs::create_dir(&dir).and_then(|()| fs::set_permissions(&dir, fs::Permissions::from_mode(0o777)))?;
        fs::write(dir.join("setuid"), &data)?;
        let rights = ["--volume", "vol", "--subdir", "/tenant", "--squash-root"];
        let tenant = volume.mount_as("tenant", &rights, "strict")?;
        fs::write(tenant.path().join("own"), &data)?;
        must_contain(&dir.join("own"), &data)?;
        must_contain(&tenant.path().join("setuid"), &data)?;

        fs::set_permissions(dir.join("setuid"), fs::Permissions::from_mode(0o666))?;
        let file = open(&tenant.path().join("setuid"))?;
        fs::set_permissions(dir.join("setuid"), fs::Permissions::from_mode(0o4777))?;
        file.write_all_at(b"x", 3 * B).and_then(|()| file.sync_all())?;
        ensure!(fs::metadata(dir.join("setuid"))?.mode() & 0o4000 == 0, "a write to a part has kept setuid");
        fs::set_permissions(dir.join("setuid"), fs::Permissions::from_mode(0o600))?;
        let written = file.write_all_at(b"y", 3 * B).and_then(|()| file.sync_all());
        ensure!(written.is_err() && file.read_at(&mut [0], 5 * B).is_err(), "the file's mode does not guard its parts");
        drop(file);
        tenant.unmount().and(admin.unmount())
    });
}

#[test]
fn a_file_three_times_the_size_of_a_brick_fits_on_four_bricks() {
    case(MOUNT, |case| {
        let brick_mib: u64 = if is_soak() { 1024 } else { 128 };
        let file_mib = 3 * brick_mib;
        let dir = case.in_memory()?;
        let disks = r#"for node in 1 2 3 4; do mkdir "$1/disk-$node" && mount -t tmpfs -o size="$2"m tmpfs "$1/disk-$node"; done"#;
        shell(disks, &[&dir, &brick_mib.to_string()])?.ok()?;
        let volume = Striped::start_on(Nodes::cluster(&dir, 4)?, dir, (4, 1), &[])?;
        let mount = volume.mount_as("m", &[], "rw")?;
        let (mut file, mut chunk) = (File::create(mount.path().join("large"))?, pattern(5, 1 << 20));
        for number in 0..file_mib {
            chunk[..8].copy_from_slice(&number.to_le_bytes());
            file.write_all(&chunk)?;
        }
        close(file)?;
        let other = volume.mount("other")?;
        let (file, mut read) = (open(&other.path().join("large"))?, vec![0; 1 << 20]);
        ensure!(file.metadata()?.len() == file_mib << 20 && file.metadata()?.blocks() * 512 == file_mib << 20);
        for number in 0..file_mib {
            chunk[..8].copy_from_slice(&number.to_le_bytes());
            file.read_exact_at(&mut read, number << 20)?;
            ensure!(read == chunk, "block {number} is wrong");
        }
        // Beyond the four bricks the writer is told so, and the file can be deleted.
        let filled = (file_mib..5 * brick_mib).try_for_each(|number| file.write_all_at(&chunk, number << 20));
        let error =
            filled.and_then(|()| file.sync_all()).err().context("more than the four bricks hold was written")?;
        ensure!(error.raw_os_error() == Some(libc::ENOSPC), "{error}");
        drop(file);
        fs::remove_file(other.path().join("large"))?;
        mount.unmount().and(other.unmount())?;
        volume.must_hold(0)
    });
}

/// The requests that a node gets, by kind, while a remote mount works on files of less than one block.
fn requests_for_small_files(case: &Case, name: &str, stripe: &str) -> anyhow::Result<BTreeMap<String, usize>> {
    let dir = case.in_memory()?.join(name);
    fs::create_dir(&dir)?;
    let mut nodes = Nodes::none(&dir)?;
    nodes.add(&["--log", "warn,brickfs_server::brick::session=trace"])?;
    let volume = Striped { nodes, dir, sets: Vec::new() };
    let bricks: Vec<String> =
        (0..4).map(|at| brickfs_tests::nodes::brick_on(1, &volume.dir.join(format!("b{at}")))).collect();
    let create: Vec<&str> = bricks.iter().map(String::as_str).chain(["--force", stripe]).collect();
    volume.command("create", &create)?.ok()?;
    // With leases the counts vary, because recalls and read-ahead run in the background.
    volume.command("set", &["cache-leases", "off"])?.ok()?;
    volume.command("start", &[])?.ok()?;
    let mount = volume.mount("m")?;
    for number in 0..10 {
        let path = mount.path().join(format!("small-{number}"));
        let file = open(&path)?;
        file.write_all_at(&pattern(number, 4096), number as u64 * B)?;
        file.sync_all().and_then(|()| file.set_len(7000))?;
        file.set_modified(SystemTime::UNIX_EPOCH)?;
        ensure!(file.read_at(&mut [0; 8000], 0)? == 7000 && fs::metadata(&path)?.len() == 7000);
        seek(&file, SeekFrom::Hole(0))?;
        fs::remove_file(&path)?;
    }
    // Releases are sent in the background, and an unmount would drop the last one.
    eventually_ok("all files are released", PATIENCE, || {
        let released = volume.nodes.log(1).matches("request op=Release").count();
        ensure!(released >= 10, "{released} releases");
        Ok(())
    })?;
    mount.unmount()?;
    let mut counts = BTreeMap::new();
    for line in volume.nodes.log(1).lines() {
        // Renewals follow the clock.
        if let Some((_, op)) = line.split_once("request op=").filter(|(_, op)| *op != "Renew") {
            *counts.entry(op.to_owned()).or_default() += 1;
        }
    }
    Ok(counts)
}

#[test]
fn a_file_within_one_block_takes_the_requests_that_it_takes_on_a_distribute_volume() {
    case(MOUNT, |case| {
        let plain = requests_for_small_files(case, "plain", "--stripe=1")?;
        let striped = requests_for_small_files(case, "striped", "--stripe=4")?;
        ensure!(plain.get("Fsync") == Some(&10) && striped == plain, "striped: {striped:?}\nplain: {plain:?}");
        Ok(())
    });
}
