//! Groups problems by their cause, so that a stopped node or a failed disk is one problem however many bricks it has.
//!
//! It needs only the problems themselves, so `doctor` can also use it on the reports of older releases.

use super::Problem;
use brickfs_common::health::{Cause, Impact};
use brickfs_common::ids::SetId;
use brickfs_common::jobs::REFUSED_BY_REPLICA;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;

/// Most names in one sentence.
const NAMES_MAX: usize = 6;

/// What several problems have in common.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Origin<'a> {
    /// The node does not answer.
    Node(&'a str),
    /// Some nodes cannot reach each other.
    Partition,
    /// The bricks of the node are out of sync, as they all are when it returns.
    CatchingUp(&'a str),
    /// Bricks below one directory of a node have the same fault, so they probably share a disk.
    Disk { node: &'a str, directory: Option<&'a Path>, cause: Cause, message: String, fix: &'a str },
    /// Mounts cannot reach the node.
    PathTo(&'a str),
    /// A set of the volume has data that no replica has intact.
    CorruptData(Option<&'a str>, Option<SetId>),
    /// The problem at this index stands alone.
    Own(usize),
}

/// Problems with one cause. The first names the cause, and the others repeat it or follow from it.
#[derive(Clone, Debug)]
pub struct Group<'a>(Vec<&'a Problem>);

impl Problem {
    /// The node that does not answer, if that is the problem.
    pub fn silent_node(&self) -> Option<&str> {
        // Without a brick, the message begins with the node's name.
        let name = self.brick.as_deref().unwrap_or(&self.message).split([':', ' ']).next();
        name.filter(|_| matches!(self.cause, Cause::NodeUnreachable | Cause::NoAnswer))
    }
}

/// The directory above the one that is named after the volume, as in `DISK/VOLUME/brick`. Without such a name, the parent.
fn disk_directory<'a>(brick: &'a str, volume: Option<&str>) -> Option<&'a Path> {
    let brick = Path::new(brick);
    brick.ancestors().find(|path| path.file_name().and_then(|it| it.to_str()) == volume).unwrap_or(brick).parent()
}

fn origin_of(index: usize, problem: &Problem) -> Origin<'_> {
    if let Some(node) = problem.silent_node() {
        let is_partly = problem.brick.is_none() && problem.message.contains(" from ");
        return if is_partly { Origin::Partition } else { Origin::Node(node) };
    }
    let volume = problem.volume.as_deref();
    match (problem.cause, problem.brick.as_deref().and_then(|brick| brick.split_once(':'))) {
        (Cause::BrokenPath, _) => problem.message.rsplit(' ').next().map_or(Origin::Own(index), Origin::PathTo),
        (Cause::CorruptData, _) => Origin::CorruptData(volume, problem.set),
        (Cause::OutOfSync, Some((node, _))) => Origin::CatchingUp(node),
        (cause, Some((node, path))) if cause.is_of_disk() => {
            let (directory, message) = (disk_directory(path, volume), problem.message.replace(path, ""));
            Origin::Disk { node, directory, cause, message, fix: &problem.fix }
        }
        _ => Origin::Own(index),
    }
}

/// The origins that other problems can follow from.
#[derive(Default)]
struct Roots<'a> {
    /// By the name of a node or a brick.
    named: HashMap<&'a str, Origin<'a>>,
    /// The full bricks that are out of sync, by their set.
    full: HashMap<(Option<&'a str>, Option<SetId>), Origin<'a>>,
    all: HashSet<Origin<'a>>,
}

impl<'a> Roots<'a> {
    fn add(&mut self, problem: &'a Problem, origin: &Origin<'a>) {
        self.all.insert(origin.clone());
        let is_full = problem.cause == Cause::Full;
        if is_full && problem.impact == Impact::Degraded {
            self.full.insert((problem.volume.as_deref(), problem.set), origin.clone());
        }
        let name = match origin {
            Origin::Node(_) | Origin::Partition => problem.brick.as_deref().or(problem.silent_node()),
            Origin::Disk { .. } | Origin::CatchingUp(_) => problem.brick.as_deref(),
            _ => None,
        };
        // A full disk is the reason why its brick does not catch up.
        if let Some(name) = name.filter(|name| is_full || !self.named.contains_key(name)) {
            self.named.insert(name, origin.clone());
        }
    }

    fn behind(&self, problem: &'a Problem) -> Option<&Origin<'a>> {
        let (volume, brick) = (problem.volume.as_deref(), problem.brick.as_deref());
        let node_of = |text: &str| self.named.get(text.split(' ').find_map(|word| word.split_once(":/"))?.0);
        match problem.cause {
            Cause::OutOfSync | Cause::ImagesMissing | Cause::Rebuilding => {
                let own = self
                    .named
                    .get(brick?)
                    .filter(|it| !matches!(it, Origin::Disk { cause: Cause::UnsafeFileSystem, .. }));
                node_of(brick?).or(own)
            }
            Cause::JobFailing if problem.message.contains(REFUSED_BY_REPLICA) => self.full.get(&(volume, problem.set)),
            Cause::CorruptReplica => self.all.get(&Origin::CorruptData(volume, problem.set)),
            // These name a brick that is in no set.
            Cause::DrainedBrickDown | Cause::SpareUnusable => node_of(&problem.message),
            _ => None,
        }
    }
}

/// Groups the problems. The worst groups come first.
pub fn by_cause<'a>(problems: &[&'a Problem]) -> Vec<Group<'a>> {
    let origins: Vec<Origin<'a>> = problems.iter().enumerate().map(|(index, it)| origin_of(index, it)).collect();
    let mut roots = Roots::default();
    problems.iter().zip(&origins).for_each(|(problem, origin)| roots.add(problem, origin));
    let (mut places, mut groups) = (HashMap::new(), Vec::<Vec<(bool, &Problem)>>::new());
    for (problem, own) in problems.iter().zip(&origins) {
        let root = roots.behind(problem).unwrap_or(own);
        let place = *places.entry(root).or_insert(groups.len());
        groups.resize_with(groups.len().max(place + 1), Vec::new);
        groups[place].push((root != own, problem));
    }
    let ordered = groups.into_iter().map(|mut group| {
        group.sort_by_key(|(is_consequence, problem)| (*is_consequence, problem.brick.is_some()));
        Group(group.into_iter().map(|(_, problem)| problem).collect())
    });
    let mut groups: Vec<Group<'a>> = ordered.collect();
    groups.sort_by_key(|group| std::cmp::Reverse(group.impact()));
    groups
}

impl<'a> Group<'a> {
    /// The problem that names the cause.
    pub fn first(&self) -> &'a Problem {
        self.0[0]
    }

    /// All of them.
    pub fn problems(&self) -> &[&'a Problem] {
        &self.0
    }

    /// Adds problems that follow from this cause.
    pub fn absorb(&mut self, other: Group<'a>) {
        self.0.extend(other.0);
    }

    /// The worst impact among them.
    pub fn impact(&self) -> Impact {
        self.0.iter().map(|problem| problem.impact).fold(Impact::Unknown, Impact::max)
    }

    /// The bricks that have the cause itself.
    pub fn bricks(&self) -> Vec<&'a str> {
        let is_alike = |problem: &Problem| problem.cause == self.first().cause || problem.silent_node().is_some();
        self.0.iter().filter(|problem| is_alike(problem)).filter_map(|problem| problem.brick.as_deref()).collect()
    }

    /// The cause in words, with the bricks or the node that have it.
    pub fn describe(&self) -> String {
        let (first, bricks) = (self.first(), self.bricks());
        match (first.cause, first.silent_node(), &bricks[..]) {
            (_, Some(node), _) if first.brick.is_some() => first.message.replacen("its node", node, 1),
            (_, Some(_), _) => {
                let nodes = self.0.iter().filter(|it| it.brick.is_none() && it.silent_node().is_some());
                list_names(&Vec::from_iter(nodes.map(|it| it.message.as_str())))
            }
            (Cause::OutOfSync, _, [brick]) => format!("{brick} is out of sync"),
            (Cause::OutOfSync, ..) => format!("{} are out of sync", list_names(&bricks)),
            (Cause::BrokenPath, ..) if self.0.len() > 1 => {
                format!("{}, like {} of the other mounts", first.message, self.0.len() - 1)
            }
            _ if first.brick.is_some() => format!("{}: {}", list_names(&bricks), first.message),
            _ => first.describe(),
        }
    }

    /// The worst impact on each volume.
    pub fn volumes(&self) -> BTreeMap<&'a str, Impact> {
        let mut volumes = BTreeMap::new();
        for (volume, impact) in self.0.iter().filter_map(|it| Some((it.volume.as_deref()?, it.impact))) {
            let worst = volumes.entry(volume).or_insert(impact);
            *worst = impact.max(*worst);
        }
        volumes
    }

    /// Those impacts in words, such as "volume a is unavailable; volumes b and c are degraded".
    pub fn describe_volumes(&self) -> String {
        let mut by_impact: BTreeMap<Impact, Vec<&str>> = BTreeMap::new();
        self.volumes().into_iter().for_each(|(volume, impact)| by_impact.entry(impact).or_default().push(volume));
        let clause = |(impact, names): (Impact, Vec<&str>)| {
            let (noun, verb) = if names.len() == 1 { ("volume", "is") } else { ("volumes", "are") };
            let state = match impact {
                Impact::Unknown => "in an unknown state",
                Impact::ReadOnly => "refusing writes",
                other => other.name(),
            };
            format!("{noun} {} {verb} {state}", list_names(&names))
        };
        by_impact.into_iter().rev().map(clause).collect::<Vec<_>>().join("; ")
    }
}

/// "a", "a and b" or "a, b and c". A long list ends with the number of the others.
pub fn list_names(names: &[&str]) -> String {
    match names {
        [] => String::new(),
        [name] => (*name).to_owned(),
        [others @ .., last] if others.len() < NAMES_MAX => format!("{} and {last}", others.join(", ")),
        _ => format!("{} and {} more", names[..NAMES_MAX - 1].join(", "), names.len() + 1 - NAMES_MAX),
    }
}
