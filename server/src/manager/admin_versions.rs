//! Replies for a `brickctl` of an earlier release, which refuses every field and value that its admin protocol lacks.

use brickfs_cluster::admin::AdminResult;
use brickfs_cluster::snapshot::schedule::Period;
use brickfs_common::membership::left::LeftReason;

/// Removes from a reply what was added after `version`.
pub fn downgrade(result: &mut AdminResult, version: u32) {
    if version < 6 {
        remove_version_6(result);
    }
    if version < 5 {
        remove_version_5(result);
    }
    if version < 4 {
        remove_version_4(result);
    }
    if version < 3 {
        remove_version_3(result);
    }
    if version < 2 {
        remove_version_2(result);
    }
}

fn remove_version_6(result: &mut AdminResult) {
    match result {
        AdminResult::Status(status) => status.coding = None,
        AdminResult::Volume(volume) => volume.coding = None,
        AdminResult::Volumes(volumes) => volumes.iter_mut().for_each(|volume| volume.coding = None),
        _ => {}
    }
}

fn remove_version_5(result: &mut AdminResult) {
    match result {
        AdminResult::Status(status) => status.bricks.iter_mut().for_each(|brick| brick.notices.clear()),
        AdminResult::Volume(volume) => volume.mirrors.clear(),
        AdminResult::Volumes(volumes) => volumes.iter_mut().for_each(|volume| volume.mirrors.clear()),
        _ => {}
    }
}

fn remove_version_4(result: &mut AdminResult) {
    match result {
        AdminResult::Snapshots(report) => {
            (report.schedule.weekly, report.schedule.monthly) = (0, 0);
            report.snapshots.iter_mut().for_each(|row| row.series = row.series.filter(|it| *it <= Period::Daily));
        }
        AdminResult::Clients(clients) => clients.iter_mut().for_each(|it| (it.shared, it.manage) = (false, false)),
        AdminResult::Status(status) => (status.held_space, status.drained) = Default::default(),
        _ => {}
    }
}

fn remove_version_3(result: &mut AdminResult) {
    match result {
        AdminResult::Cluster(report) => report.problems.clear(),
        AdminResult::Status(status) => {
            status.problems.clear();
            status.bricks.iter_mut().for_each(|brick| brick.building_checksums = false);
            status.sets.iter_mut().for_each(|set| set.failed.clear());
        }
        AdminResult::Heal(info) => info.problems.clear(),
        _ => {}
    }
}

fn remove_version_2(result: &mut AdminResult) {
    let replace_added = |reason: &mut LeftReason| {
        if *reason == LeftReason::Added {
            *reason = LeftReason::Renewed;
        }
    };
    match result {
        AdminResult::Cluster(report) => report.nodes.iter_mut().for_each(|node| node.protocol = None),
        AdminResult::Volume(volume) => volume.block_bytes = None,
        AdminResult::Volumes(volumes) => volumes.iter_mut().for_each(|volume| volume.block_bytes = None),
        AdminResult::Status(status) => {
            status.broken_paths.clear();
            status.bricks.iter_mut().for_each(|brick| brick.full = false);
            let left = status
                .sets
                .iter_mut()
                .flat_map(|set| set.held.iter_mut().chain(&mut set.catching_up).chain(&mut set.out));
            left.for_each(|left| replace_added(&mut left.reason));
        }
        AdminResult::Heal(info) => {
            let members = info.sets.iter_mut().flat_map(|set| &mut set.members);
            members.filter_map(|member| member.reason.as_mut()).for_each(replace_added);
        }
        AdminResult::HealJob(job) => job.result.iter_mut().for_each(|report| report.stripe_faults = None),
        _ => {}
    }
}
