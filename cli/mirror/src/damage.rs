//! The damaged data that scrubs and reads have found on the target.
//!
//! The target knows it by its own gfids, and finding their paths would take a walk across the link. The mirror instead looks
//! up the copies of those files of the source that have the size of a damaged file.

use super::files::{Files, catch_damage, unless};
use anyhow::Context as _;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, ObjectRef};
use brickfs_common::ids::Gfid;
use brickfs_common::scrub::damage::Mark;
use brickfs_common::snapshot::queries::damage_query;
use std::collections::{HashMap, HashSet};
use std::ops::Range;

/// The answers of servers before release 0.5.0, and those for a client that is confined to a directory.
const UNSUPPORTED: [Errno; 3] = [Errno::ENODATA, Errno::ESTALE, Errno::EPERM];

/// See the module. Each set reports a limited number of ranges.
#[derive(Default)]
pub struct Damage {
    ranges: HashMap<Gfid, Vec<Range<u64>>>,
    sizes: HashSet<u64>,
}

impl Damage {
    /// Asks all sets of the target.
    pub fn ask(target: &Files) -> anyhow::Result<Damage> {
        let (map, mut damage) = (target.map(), Damage::default());
        let replies = target.call_all(map.sets_in_use().map(|set| (Some(set), damage_query(set))));
        for (home, reply) in map.sets_in_use().zip(replies) {
            let Some(Ok(Answer::Data(data))) = unless(&UNSUPPORTED, reply)?.map(|reply| reply.result) else { continue };
            for mark in
                serde_json::from_slice::<Vec<Mark>>(&data).context("the target's list of damage is malformed")?
            {
                let Mark { gfid, start, end } = mark.in_file(&map);
                let ranges = damage.ranges.entry(gfid).or_default();
                if ranges.is_empty()
                    && let Ok(Some(attr)) = catch_damage(target.find(ObjectRef { gfid, home }))?
                {
                    damage.sizes.insert(attr.size);
                }
                ranges.push(start..end);
            }
        }
        Ok(damage)
    }

    /// Whether there is nothing to look for.
    pub fn is_empty(&self) -> bool {
        self.sizes.is_empty()
    }

    /// Whether the copy of an unchanged object of the source may be damaged.
    pub fn may_affect(&self, source: &Attr) -> bool {
        source.kind == Kind::File && self.sizes.contains(&source.size)
    }

    /// The damaged ranges of a file of the target.
    pub fn of(&self, copy: &Attr) -> &[Range<u64>] {
        self.ranges.get(&copy.gfid).map(Vec::as_slice).unwrap_or_default()
    }
}
