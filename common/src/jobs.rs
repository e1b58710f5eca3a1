//! What a brick reports about its background jobs.

use crate::cluster::map::VolumeMap;
use crate::health::{Cause, Fault};
use crate::ids::SetId;
use crate::scrub::Statuses;
use crate::size_text::size;
use serde::{Deserialize, Serialize};

/// How the error of a heal begins if the healed replica is at fault. Its other errors are those of the source.
pub const REFUSED_BY_REPLICA: &str = "the replica cannot store a change";

/// The kinds of background work.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobKind {
    /// Brings a replica in sync.
    Heal,
    /// Compares the replicas of a set.
    Comparison,
    /// Verifies data against its checksums.
    Scrub,
    /// Gives the new owners of slots their claims.
    Sweep,
    /// Moves files to other sets.
    Rebalance,
    /// Counts the usage of quotas.
    QuotaCount,
    /// Assigns existing files to their quotas.
    QuotaTags,
    /// Repairs the namespace after a power loss on all replicas.
    RecoveryScan,
    /// Makes the image of a snapshot.
    Imaging,
    /// Copies the images of snapshots that a brick lacks.
    ImageHeal,
    /// Estimates the space that snapshots hold.
    SnapshotSpace,
    /// Adds missing checksums.
    Checksums,
    /// Looks after the parts of striped files.
    StripeParts,
    /// Turns idle data into erasure-coded fragments, or back.
    Coding,
    /// Restores the fragments that a brick lacks.
    Rebuild,
    /// Reported by a node of a later release.
    #[serde(other)]
    Other,
}

impl JobKind {
    /// The name in commands, metrics and file names.
    pub fn name(self) -> &'static str {
        match self {
            JobKind::Heal => "heal",
            JobKind::Comparison => "comparison",
            JobKind::Scrub => "scrub",
            JobKind::Sweep => "sweep",
            JobKind::Rebalance => "rebalance",
            JobKind::QuotaCount => "quota-count",
            JobKind::QuotaTags => "quota-tags",
            JobKind::RecoveryScan => "recovery-scan",
            JobKind::Imaging => "imaging",
            JobKind::ImageHeal => "image-heal",
            JobKind::SnapshotSpace => "snapshot-space",
            JobKind::Checksums => "checksums",
            JobKind::StripeParts => "stripe-parts",
            JobKind::Coding => "coding",
            JobKind::Rebuild => "rebuild",
            JobKind::Other => "other",
        }
    }
}

/// One job of one brick.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JobStatus {
    /// What it does.
    pub kind: JobKind,
    /// What it works for, such as the brick that is healed. It may be empty.
    pub subject: String,
    /// The files, directories and names that it has handled.
    pub objects: u64,
    /// The data that it has handled.
    pub bytes: u64,
    /// The estimated share of the work that is done, in millionths.
    pub done_ppm: Option<u32>,
    /// The recent rate of `objects`.
    pub objects_per_second: u64,
    /// The recent rate of `bytes`.
    pub bytes_per_second: u64,
    /// The time that it needs at its recent rate.
    pub seconds_left: Option<u64>,
    /// Why its last step failed.
    pub error: Option<String>,
    /// Its steps have failed for so long that the volume is unhealthy.
    pub failing: bool,
}

/// The answer to `brickctl volume jobs`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JobReport {
    /// The volume's name.
    pub volume: String,
    /// The jobs of all its bricks.
    pub jobs: Vec<BrickJob>,
    /// The bricks that are not served or have not answered, as `NODE:PATH`.
    pub unknown: Vec<String>,
}

/// A job with its brick.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BrickJob {
    /// As `NODE:PATH`.
    pub brick: String,
    /// The brick's set.
    pub set: SetId,
    /// The job.
    #[serde(flatten)]
    pub status: JobStatus,
}

impl JobReport {
    /// Collects the jobs from what the nodes have reported.
    pub fn of(map: &VolumeMap, statuses: &Statuses) -> JobReport {
        let mut report = JobReport { volume: map.name.clone(), jobs: Vec::new(), unknown: Vec::new() };
        for member in map.live_sets().flat_map(|set| set.bricks()) {
            let brick = format!("{}:{}", member.node_name, member.path);
            let Some(reported) = statuses.get(&member.brick).filter(|it| it.online) else {
                report.unknown.push(brick);
                continue;
            };
            let job = |status| BrickJob { brick: brick.clone(), set: reported.set, status };
            report.jobs.extend(reported.jobs.iter().cloned().map(job));
        }
        report
    }
}

/// A time that is left, for people.
pub fn describe_seconds(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3_600),
    }
}

impl JobStatus {
    /// The headings of `cells`.
    pub const HEADINGS: [&str; 6] = ["Job", "Done", "Objects", "Data", "Rate", "Time left"];

    /// Its row in a table for people.
    pub fn cells(&self) -> [String; 6] {
        [
            format!("{} {}", self.kind.name(), self.subject).trim_end().to_owned(),
            self.done_ppm.map_or("-".to_owned(), |ppm| format!("{}%", ppm / 10_000)),
            self.objects.to_string(),
            size(self.bytes),
            format!("{}/s, {}/s", self.objects_per_second, size(self.bytes_per_second)),
            self.seconds_left.map_or("-".to_owned(), describe_seconds),
        ]
    }

    /// The fault of its brick, if the job keeps failing.
    pub fn fault(&self) -> Option<Fault> {
        let cause = self.error.as_ref().filter(|_| self.failing)?;
        Some(Fault::new(Cause::JobFailing, format!("its {} job keeps failing: {cause}", self.kind.name())))
    }
}
