//! Disks that die or rot, and the commands that give their bricks all fragments again. Each test ends by losing other bricks, so
//! that the rebuilt fragments are needed.

use super::dispersed::{Dispersed, VOLUME, path_of};
use super::volume::{MIB, WITHIN, contents, data_ranges, must_hold, open_to_write};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::name_of;
use brickfs_tests::run::shell;
use brickfs_tests::scrub::Scrub;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

/// A read and a synced write may wait for a failover, but not for a rebuild.
const RESPONSE_MAX: Duration = Duration::from_secs(20);

/// The fragments on a brick, by their names.
fn fragments_on(brick: &str) -> anyhow::Result<Vec<PathBuf>> {
    let found = shell(r#"find "$1/.brickfs/fragments" -type f | sort"#, &[&path_of(brick)])?.ok()?;
    Ok(found.lines().map(PathBuf::from).collect())
}

fn spoil_last_cell(fragment: &PathBuf) -> anyhow::Result<()> {
    let file = open_to_write(fragment)?;
    file.write_all_at(&[0; 100], file.metadata()?.len() - 100).at(fragment)
}

/// gluster/glusterfs 4395
#[test]
fn a_spare_and_replace_brick_rebuild_two_dead_nodes_under_load() {
    case(MOUNT, |case| {
        let mut volume = Dispersed::start(case, 8, &[1, 2, 3, 4, 5, 6])?;
        let (files, new) = (volume.add_files(case, 8)?, volume.new_disks("new", &[7, 8, 1], 200)?);
        // The spare beside another brick of the group would be the first choice otherwise.
        for spare in [&new[2], &new[0]] {
            volume.nodes.brickctl(1, &["spare", "add", spare])?.ok()?;
        }
        let mount = volume.mount("m")?;
        let longest = files.use_during(mount.path(), || {
            volume.nodes.kill(3)?;
            volume.wait_problem("less-redundancy", 1)?;
            volume.nodes.kill(5)?;
            volume.wait_problem("less-redundancy", 0)?;
            let unsafe_stop = volume.nodes.brickctl(1, &["peer", "can-stop", &name_of(4)])?.stdout;
            ensure!(unsafe_stop.contains("coded data needs 4 bricks"), "{unsafe_stop}");
            volume.run("volume replace-brick", &[&volume.bricks[2], &new[1]])?.ok()?;
            ensure!(fragments_on(&new[1])?.len() == 8, "replace-brick has returned before the end of the rebuild");
            volume.run("volume set", &["spare-after", "1s"])?.ok()?;
            volume.wait("two bricks may fail again", |status| status["coding"]["failures_left"] == 2)?;
            volume.run("volume set", &["spare-after", "off"])?.ok().map(drop)
        })?;
        ensure!(longest < RESPONSE_MAX, "a program has waited for {longest:?}");
        ensure!(fragments_on(&new[0])?.len() == 8, "the spare on a node of its own was not chosen");
        mount.unmount()?;
        [1, 3]
            .into_iter()
            .try_for_each(|brick| fs::remove_dir_all(path_of(&volume.bricks[brick]).join(".brickfs/fragments")))?;
        volume.check(&files)
    });
}

#[test]
fn a_working_brick_is_replaced_on_its_own_node_without_less_redundancy() {
    case(MOUNT, |case| {
        let mut volume = Dispersed::start(case, 3, &[1, 2, 3])?;
        let (files, new) = (volume.add_files(case, 3)?, volume.new_disks("new", &[2], 200)?);
        // Only the old brick can supply the fragments, because those of one other brick are not enough.
        let hidden = fragments_on(&volume.bricks[2])?;
        hidden.iter().try_for_each(fs::remove_file)?;
        volume.run("volume replace-brick", &[&volume.bricks[1], &new[0]])?.ok()?;
        let read = |brick: &str| {
            fragments_on(brick)?.iter().map(|path| fs::read(path).at(path)).collect::<anyhow::Result<Vec<_>>>()
        };
        ensure!(read(&new[0])? == read(&volume.bricks[1])? && read(&new[0])?.len() == 3, "the fragments differ");
        Scrub::new(volume.nodes.socket(1), VOLUME).pass()?;
        volume.wait_healthy()?;
        volume.nodes.kill(1)?;
        volume.check(&files)
    });
}

/// gluster/glusterfs 3546
#[test]
fn a_reset_brick_of_three_nodes_is_rebuilt_and_sparse_files_stay_sparse() {
    case(MOUNT, |case| {
        let mut volume = Dispersed::start(case, 3, &[1, 2, 3, 1, 2, 3])?;
        let (mount, data) = (volume.mount("m")?, contents(case, 0, 2 * MIB));
        let (names, written) = (Vec::from_iter((0..6).map(|number| format!("sparse-{number}"))), 30 * MIB..32 * MIB);
        for path in names.iter().map(|name| mount.path().join(name)) {
            let file = File::create(&path).at(&path)?;
            file.write_all_at(&data, written.start as u64).and_then(|()| file.set_len(40 * MIB as u64)).at(&path)?;
        }
        mount.unmount()?;
        volume.wait_coded(6 * 2 * MIB, &names)?;
        volume.nodes.kill(2)?;
        [1, 4].into_iter().try_for_each(|brick| fs::remove_dir_all(path_of(&volume.bricks[brick])))?;
        volume.nodes.start(2)?;
        volume.wait_problem("not-served", 0)?;
        volume.wait("the empty bricks have left their sets", |status| {
            [0, 1].iter().all(|set| !status["sets"][set]["out"][0].is_null())
        })?;
        let line = volume.run("volume reset-brick", &[&volume.bricks[5], "--force"])?.refused(1)?;
        ensure!(line.contains("its group has no other brick to spare"), "{line}");
        [1, 4]
            .into_iter()
            .try_for_each(|brick| volume.run("volume reset-brick", &[&volume.bricks[brick]])?.ok().map(drop))?;
        volume.wait_healthy()?;
        volume.wait_coded(6 * 2 * MIB, &names)?;

        volume.nodes.kill(3)?;
        let (mount, whole) = (volume.mount("m")?, [&vec![0; written.start], &data[..], &vec![0; 8 * MIB]].concat());
        for path in names.iter().map(|name| mount.path().join(name)) {
            ensure!(data_ranges(&path)? == [written.clone()], "{} is not sparse", path.display());
        }
        names[..2].iter().try_for_each(|name| must_hold(&mount.path().join(name), &whole))?;
        mount.unmount()
    });
}

#[test]
fn a_scrub_restores_what_it_can_and_names_the_files_that_are_lost() {
    case(MOUNT, |case| {
        let mut volume = Dispersed::start(case, 3, &[1, 2, 3])?;
        let mut files = volume.add_files(case, 3)?;
        let [first, second] = [0, 1].map(|brick| fragments_on(&volume.bricks[brick]));
        let (first, second) = (first?, second?);
        [&first[0], &second[0], &second[1]].into_iter().try_for_each(spoil_last_cell)?;
        fs::remove_file(&first[2])?;
        volume.run("volume scrub", &["start"])?.ok()?;
        let lost = eventually_ok("the scrub has ended", WITHIN, || {
            let status = volume.json("volume scrub", &["status"])?;
            ensure!(status["state"] == "completed" && status["damage"][1].is_null(), "{status:#}");
            Ok(status["damage"][0]["path"].as_str().with_context(|| format!("{status:#}"))?.to_owned())
        })?;
        volume.wait_problem("fragments-lost", 0)?;
        let bricks = volume.json("volume scrub", &["status"])?["bricks"].take();
        ensure!([0, 1].iter().all(|at| bricks[at]["ledger"]["repaired_bytes"] == MIB), "{bricks:#}");
        let text = volume.run("volume scrub", &["status"])?.stdout;
        ensure!(text.contains("too few good fragments") && !text.contains("no good replica"), "{text}");

        let at = files.names.iter().position(|name| lost == format!("/{name}")).with_context(|| lost.clone())?;
        let (mount, _) = (volume.mount("m")?, files.data.remove(at));
        let path = mount.path().join(files.names.remove(at));
        ensure!(fs::read(&path).is_err(), "{lost} is readable");
        fs::remove_file(&path).at(&path)?;
        mount.unmount()?;
        volume.wait_healthy()?;
        volume.nodes.kill(3)?;
        volume.check(&files)
    });
}

#[test]
fn a_brick_whose_fragments_the_others_need_is_not_given_up_and_completes_their_rebuild() {
    case(MOUNT, |case| {
        let mut volume = Dispersed::start(case, 6, &[1, 2, 3, 4, 5, 6])?;
        let (files, new) = (volume.add_files(case, 2)?, volume.new_disks("new", &[2, 3, 1], 200)?);
        volume.nodes.kill(6)?;
        for brick in [1, 2] {
            volume.nodes.kill(brick + 1)?;
            fs::remove_dir_all(path_of(&volume.bricks[brick]))?;
            volume.nodes.start(brick + 1)?;
        }
        volume.wait_problem("too-few-fragments", 0)?;
        volume.wait("the advice is to keep the disks", |status| {
            let mut problems = status["problems"].as_array().into_iter().flatten();
            problems.any(|it| it["cause"] == "not-served" && it["fix"].to_string().contains("needs its fragments"))
        })?;
        for brick in [1, 2] {
            // The cluster cannot know that these two are the ones that are lost.
            let ran = volume.run("volume replace-brick", &[&volume.bricks[brick], &new[brick - 1], "--force"])?;
            ensure!(ran.code == Some(1) && ran.stderr.contains("cannot be rebuilt yet"), "{}", ran.stderr);
        }
        let line = volume.run("volume replace-brick", &[&volume.bricks[5], &new[2]])?.refused(1)?;
        ensure!(line.contains("cannot be rebuilt without the fragments on"), "{line}");
        volume.nodes.start(6)?;
        volume.wait_healthy()?;
        [4, 5].into_iter().try_for_each(|node| volume.nodes.kill(node))?;
        volume.check(&files)
    });
}

#[test]
fn no_working_brick_is_replaced_until_a_restored_configuration_has_its_code_back() {
    case(MOUNT, |case| {
        let mut volume = Dispersed::cluster(case, 3)?;
        volume.bricks = volume.new_disks("disk", &[1, 2, 3], 200)?;
        volume.create(&["--replica", "3"])?.ok()?;
        let (backup, new) = (volume.dir.join("backup").display().to_string(), volume.new_disks("new", &[2], 200)?);
        volume.nodes.brickctl(1, &["cluster", "backup", &backup])?.ok()?;
        volume.run("volume set", &["coding", "2+1"])?.ok()?;
        volume.run("volume set", &["coding-idle", "1s"])?.ok()?;
        let files = volume.add_files(case, 1)?;
        volume.nodes.numbers().try_for_each(|node| volume.nodes.pause(node))?;
        for node in volume.nodes.numbers() {
            volume.nodes.kill(node)?;
            fs::remove_dir_all(volume.nodes.state_dir(node))?;
        }
        fs::remove_dir_all(path_of(&volume.bricks[2]))?;
        volume.nodes.start(1)?;
        volume.nodes.brickctl(1, &["cluster", "restore", &backup])?.ok()?;
        [2, 3].into_iter().try_for_each(|node| volume.nodes.start(node).and_then(|()| volume.nodes.join(node, 1)))?;
        eventually_ok("the set continues", WITHIN, || {
            volume.run("volume reset-set", &["0", "--from", &volume.bricks[0], "--accept-loss"])?.ok()
        })?;
        volume.wait("two bricks are in sync", |status| !status["sets"][0]["in_sync"][1].is_null())?;

        let line = volume.run("volume replace-brick", &[&volume.bricks[1], &new[0]])?.refused(1)?;
        ensure!(line.contains("its code is not known yet"), "{line}");
        let line = volume.run("volume remove-brick", &["--replica", "2", &volume.bricks[2], "force"])?.refused(1)?;
        ensure!(line.contains("its code is not known yet"), "{line}");
        volume.run("volume reset-brick", &[&volume.bricks[2]])?.ok()?;
        volume
            .wait("the code is back", |status| status["healthy"] == true && status["coding"]["failures_left"] == 1)?;
        volume.check(&files)
    });
}

#[test]
fn a_replacement_that_is_too_small_can_be_cancelled_as_the_status_says() {
    case(MOUNT, |case| {
        let mut volume = Dispersed::start(case, 3, &[1, 2, 3])?;
        let (files, new) = (volume.add_files(case, 1)?, volume.new_disks("new", &[3], 40)?);
        // The fragments of this file do not fit on the new disk.
        let mount = volume.mount("m")?;
        fs::write(mount.path().join("large"), contents(case, 9, 90 * MIB))?;
        mount.unmount()?;
        volume.wait_coded(92 * MIB, &[])?;
        volume.run("volume replace-brick", &[&volume.bricks[2], &new[0], "--no-wait"])?.ok()?;
        shell(r#"cat /dev/zero > "$1/../filler" || true"#, &[&path_of(&new[0])])?.ok()?;
        let advice = format!("replace-brick {VOLUME} {} --stop", volume.bricks[2]);
        volume.wait("the status says what to do", |status| status["problems"].to_string().contains(&advice))?;
        volume.run("volume replace-brick", &[&volume.bricks[2], "--stop"])?.ok()?;
        volume.wait_healthy()?;
        volume.nodes.kill(1)?;
        volume.check(&files)
    });
}
