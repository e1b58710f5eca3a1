//! `volume clients`, `locks`, `evict`, `profile` and `top`.

use crate::watched::WITHIN;
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::lease;
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{Nodes, brick_on, name_of};
use brickfs_tests::polling;
use brickfs_tests::run::{program, run};
use brickfs_tests::site::{self, Site, errno};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

/// A list of a report by the first node.
fn list(nodes: &Nodes, command: &str, volume: &str, key: &str) -> anyhow::Result<Vec<Value>> {
    let report = nodes.json(1, &["volume", command, volume])?;
    report[key].as_array().cloned().with_context(|| format!("no {key} in {report}"))
}

fn entry_of(nodes: &Nodes, volume: &str, mount: &Mount) -> anyhow::Result<Value> {
    let (mounts, pid) = (list(nodes, "clients", volume, "mounts")?, mount.process()?.pid());
    mounts.iter().find(|entry| entry["pid"] == pid).cloned().with_context(|| format!("{pid} is not in {mounts:?}"))
}

fn open(path: &Path) -> anyhow::Result<File> {
    Ok(File::options().read(true).write(true).create(true).truncate(false).open(path)?)
}

#[test]
fn clients_lists_each_mount_with_its_origin_open_files_and_traffic() {
    case(MOUNT, |case| {
        let mut site = Site::start(case, 3, 2)?;
        let machine = site.add(1, "web", &[])?;
        let busy = site.mount(&machine, Some(&site.source(&[1], site::VOLUME)), "busy")?;
        let idle = site.mount(&machine, Some(&site.source(&[2], site::VOLUME)), "idle")?;
        let files: Vec<File> = (0..8).map(|n| open(&busy.path().join(n.to_string()))).collect::<Result<_, _>>()?;
        files.iter().try_for_each(|file| file.write_all_at(&[1; 100_000], 0).and_then(|()| file.sync_all()))?;

        let entry = entry_of(&site.nodes, site::VOLUME, &busy)?;
        let host = fs::read_to_string("/proc/sys/kernel/hostname")?;
        ensure!(entry["host"] == host.trim() && entry["address"] == "127.0.0.1", "{entry}");
        ensure!(entry["certificate"] == "web" && entry["version"] == env!("CARGO_PKG_VERSION"), "{entry}");
        ensure!(entry["open_files"] == 8 && entry["total"]["written_bytes"] == 800_000, "{entry}");
        ensure!(entry_of(&site.nodes, site::VOLUME, &idle)?["total"]["written_bytes"] == 0);
        let text = site.nodes.brickctl(3, &["volume", "clients", site::VOLUME])?.ok()?;
        ensure!(text.lines().count() == 3 && text.contains("781.2 KiB"), "{text}");
        eventually_ok("cluster status counts the mounts by version", WITHIN, || {
            let mounts = &site.nodes.status(3)?["mounts"];
            ensure!(mounts[0]["version"] == env!("CARGO_PKG_VERSION") && mounts[0]["mounts"] == 2, "{mounts}");
            Ok(())
        })?;

        let refusal = site.nodes.brickctl(1, &["volume", "evict", site::VOLUME, "web"])?.refused(1)?;
        ensure!(refusal.contains("matches 2 mounts"), "{refusal}");
        let refusal = site.nodes.brickctl(1, &["volume", "evict", site::VOLUME, "nobody"])?.refused(1)?;
        ensure!(refusal.contains("has no mount 'nobody'"), "{refusal}");
        drop(files);
        busy.unmount()?;
        eventually_ok("the ended mount is shown as disconnected, or gone", WITHIN, || {
            let mounts = list(&site.nodes, "clients", site::VOLUME, "mounts")?;
            ensure!(mounts.iter().filter(|mount| mount["nodes"] != json!([])).count() == 1, "{mounts:?}");
            Ok(())
        })?;
        idle.unmount()?;

        site.nodes.kill(2)?;
        let partial = site.nodes.brickctl(1, &["volume", "clients", site::VOLUME])?;
        ensure!(
            partial.code == Some(3) && partial.stdout.contains(&format!("{} is not included", name_of(2))),
            "{partial:?}"
        );
        Ok(())
    });
}

#[test]
fn evicting_a_holder_gives_its_lock_to_the_waiter_and_fences_its_writes() {
    lease::shorten();
    case(MOUNT, |case| {
        let volume = Copies::start(case, 1, 2)?;
        let (holder, waiter) =
            (volume.mount_with(1, "holder", &["-o", "strict,timeout=120"])?, volume.mount(3, "waiter")?);
        fs::create_dir(holder.path().join("db"))?;
        let held = open(&holder.path().join("db/größe"))?;
        locks::set(&held, Lock::Exclusive, (10, 5))?;
        let wanted = open(&waiter.path().join("db/größe"))?;
        let waiting = std::thread::spawn(move || locks::wait(&wanted, Lock::Exclusive, (0, 0)).map(|()| wanted));

        let id = entry_of(&volume.nodes, VOLUME, &holder)?["id"].clone();
        let locks = eventually_ok("both are listed", WITHIN, || {
            Some(list(&volume.nodes, "locks", VOLUME, "locks")?).filter(|locks| locks.len() == 2).context("not two")
        })?;
        let facts =
            |lock: &Value| json!([lock["path"], lock["waiting"], lock["start"], lock["end"], lock["mount"] == id]);
        ensure!(facts(&locks[0]) == json!(["/db/größe", false, 10, 14, true]), "{locks:?}");
        ensure!(facts(&locks[1]) == json!(["/db/größe", true, 0, null, false]), "{locks:?}");
        ensure!(locks[0]["pid"] == std::process::id(), "{locks:?}");

        let evict = ["volume", "evict", VOLUME, &id.as_str().context("no ID")?[..8]];
        run(Command::new(program("brickctl")?).arg("--socket").arg(volume.nodes.socket(3)).args(evict))?.refused(2)?;
        ensure!(!waiting.is_finished(), "the lock was released without a confirmation");
        volume.nodes.brickctl(3, &evict)?.ok()?;
        let after = list(&volume.nodes, "locks", VOLUME, "locks")?;
        ensure!(after.iter().all(|lock| lock["mount"] != id), "{after:?}");

        let granted = waiting.join().ok().context("the waiter panicked")??;
        granted.write_all_at(b"the new holder's data", 0)?;
        granted.sync_all()?;
        let late = held.write_all_at(b"stale", 10).and_then(|()| held.sync_all());
        ensure!(errno(late) == Some(libc::EIO), "the evicted mount could write");
        drop((held, granted));
        ensure!(fs::read(holder.path().join("db/größe"))? == b"the new holder's data");
        holder.unmount()?;
        waiter.unmount()
    });
}

#[test]
fn a_busy_mount_that_is_evicted_loses_only_its_locks() {
    lease::shorten();
    case(MOUNT, |case| {
        let volume = Copies::start(case, 2, 2)?;
        let mount = volume.mount_with(3, "mount", &["-o", "strict,timeout=120"])?;
        let (locked, log) = (open(&mount.path().join("locked"))?, mount.path().join("log"));
        locks::set(&locked, Lock::Exclusive, (0, 0))?;
        let mut appended = File::options().append(true).create(true).open(&log)?;
        let entry = entry_of(&volume.nodes, VOLUME, &mount)?;
        let (id, mut lines) = (entry["id"].as_str().context("no ID")?, String::new());
        let evict = || volume.nodes.brickctl(2, &["volume", "evict", VOLUME, id])?.ok().map(drop);
        std::thread::scope(|scope| {
            let evicting = scope.spawn(evict);
            while !evicting.is_finished() {
                let line = format!("{}\n", lines.len());
                appended.write_all(line.as_bytes())?;
                lines.push_str(&line);
            }
            evicting.join().ok().context("brickctl's thread panicked")?
        })?;
        appended.sync_all()?;
        ensure!(fs::read_to_string(&log)? == lines, "an append was lost or ran twice");
        ensure!(list(&volume.nodes, "locks", VOLUME, "locks")?.is_empty());
        ensure!(errno(locked.write_all_at(b"x", 0).and_then(|()| locked.sync_all())) == Some(libc::EIO));
        let audit = fs::read_to_string(volume.nodes.state_dir(2).join("audit.log"))?;
        ensure!(audit.contains(&format!("volume evict {VOLUME} {id}")), "{audit}");
        drop((locked, appended));
        mount.unmount()
    });
}

#[test]
fn a_lock_keeps_its_path_after_a_rename_and_a_failover() {
    polling::keep_default();
    case(MOUNT, |case| {
        let mut volume = Copies::start(case, 1, 2)?;
        let mount = volume.mount(3, "mount")?;
        fs::create_dir_all(mount.path().join("a/b"))?;
        let file = open(&mount.path().join("a/b/old"))?;
        locks::set(&file, Lock::Shared, (0, 0))?;
        fs::rename(mount.path().join("a/b/old"), mount.path().join("a/b/new\x1b[0m"))?;
        fs::rename(mount.path().join("a"), mount.path().join("c"))?;
        let is_listed = |nodes: &Nodes| {
            let text = nodes.brickctl(3, &["volume", "locks", VOLUME])?.stdout;
            ensure!(text.contains("  /c/b/new\\u{1b}[0m\n") && text.contains("\nheld   read  0-EOF"), "{text}");
            Ok(())
        };
        is_listed(&volume.nodes)?;
        volume.nodes.kill(1)?;
        eventually_ok("the new primary finds the path", WITHIN, || is_listed(&volume.nodes))?;
        drop(file);
        mount.unmount()
    });
}

#[test]
fn profile_counts_the_requests_of_each_brick_and_a_watch_shows_only_new_ones() {
    case(MOUNT, |case| {
        let volume = Copies::start(case, 2, 2)?;
        let mount = volume.mount(3, "mount")?;
        (0..50).try_for_each(|n| fs::write(mount.path().join(n.to_string()), [1; 1_000]))?;
        let total = |bricks: &Value, name: &str, key: &str| -> u64 {
            let operations = bricks.as_array().into_iter().flatten().filter_map(|brick| brick["operations"].as_array());
            operations.flatten().filter(|it| it["operation"] == name).filter_map(|it| it[key].as_u64()).sum()
        };
        let bricks = json!(list(&volume.nodes, "profile", VOLUME, "bricks")?);
        ensure!(bricks[3].is_object() && total(&bricks, "create", "count") == 50, "{bricks}");
        ensure!(total(&bricks, "write", "bytes") == 50_000, "{bricks}");
        let (median, slow) = (total(&bricks, "create", "p50_us"), total(&bricks, "create", "p99_us"));
        ensure!(0 < median && median <= slow, "{bricks}");

        let mut watch = Command::new(program("brickctl")?);
        watch.arg("--socket").arg(volume.nodes.socket(2)).args(["-o", "json", "volume", "profile", VOLUME, "--watch"]);
        let mut watch = watch.stdout(Stdio::piped()).spawn()?;
        let lines: Vec<String> =
            BufReader::new(watch.stdout.take().context("no pipe")?).lines().take(2).collect::<Result<_, _>>()?;
        ensure!(watch.wait()?.success(), "the watch did not end with its reader");
        let creates = |line: &String| Ok(total(&serde_json::from_str::<Value>(line)?["bricks"], "create", "count"));
        ensure!(lines.iter().map(creates).collect::<anyhow::Result<Vec<u64>>>()? == [50, 0], "{lines:?}");
        mount.unmount()
    });
}

#[test]
fn top_names_the_busiest_mount_and_adds_up_the_parts_of_a_striped_file() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let nodes = Nodes::cluster(&dir, 2)?;
        let bricks = [1, 2].map(|node| brick_on(node, &dir.join(format!("brick-{node}"))));
        nodes.brickctl(1, &["volume", "create", VOLUME, "--force", "--stripe", "2", &bricks[0], &bricks[1]])?.ok()?;
        nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        let mount =
            |name: &str| Mount::start(&nodes.socket(1), &format!("{}:/{VOLUME}", name_of(1)), &dir.join(name), &[]);
        let (heavy, light) = (mount("heavy")?, mount("light")?);
        let (image, pid) = (open(&heavy.path().join("disk.img"))?, heavy.process()?.pid());
        // Rates cover only the last seconds, so each attempt brings its own traffic.
        eventually_ok("both are ranked", WITHIN, || {
            image.write_all_at(&vec![1; 8 << 20], 0).and_then(|()| image.sync_all())?;
            fs::write(light.path().join("note"), "light")?;
            let report = nodes.json(2, &["volume", "top", VOLUME])?;
            let paths: Vec<&Value> =
                report["files"].as_array().into_iter().flatten().map(|file| &file["path"]).collect();
            ensure!(paths == ["/disk.img", "/note"] && report["mounts"][0]["pid"] == pid, "{report}");
            let written = |list: &str| &report[list][0]["per_second"]["written_bytes"];
            ensure!(written("files").as_u64() > Some(0) && written("files") == written("mounts"), "{report}");
            Ok(())
        })?;
        drop(image);
        heavy.unmount()?;
        light.unmount()
    });
}
