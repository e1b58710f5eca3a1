//! Programs that use a volume while it is resized, and know what they must find. They go on naming objects by the homes
//! that these had at the start, until a reply says otherwise.

use crate::brick::set::Stop;
use crate::brick::sim::rng::Rng;
use crate::brick::volume::sim::client::name;
use crate::brick::volume::sim::cluster::{Back, Call, CallId, Cluster};
use crate::brick::volume::sim::oracle;
use crate::brick::volume::sim::stage::{link, make, rename, rmdir, unlink};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, Making, ObjectRef, WriteFlags};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const FILE: Making = Making::File { open: false, exclusive: true, truncate: false };
/// Operations that each program makes at most. Unlimited load would keep a history from ever ending.
const OPERATIONS_MAX: u64 = 60;

/// What a reply must be.
#[derive(Clone, Debug)]
enum Expect {
    Success,
    Error(Errno),
    Object(Gfid),
    Data(Vec<u8>),
    /// A page of one set. After the last one, the pages together have these names.
    Page(Option<BTreeSet<Vec<u8>>>),
}

#[derive(Default)]
struct Program {
    requests: u64,
    /// Operations to make, each with its set where that is not the usual one.
    plan: VecDeque<(Fop, Option<SetId>, Expect)>,
    current: Option<(Call, Option<CallId>, Expect)>,
}

/// A name that stays as it is, with its object.
struct Fixed {
    parent: ObjectRef,
    text: String,
    object: ObjectRef,
}

pub struct Load {
    programs: [Program; 4],
    dirs: Vec<ObjectRef>,
    fixed: Vec<Fixed>,
    /// The contents of files. Every write is synchronous.
    contents: Vec<(ObjectRef, Vec<u8>)>,
    /// A file that is renamed again and again, with where it is. `None` where a power loss could undo a rename.
    roaming: Option<Fixed>,
    listed: (u64, BTreeSet<Vec<u8>>),
    findings: Vec<String>,
}

fn write(object: ObjectRef, offset: u64, data: &[u8]) -> Fop {
    Fop::Write { object, offset, data: data.to_vec().into(), flags: WriteFlags { sync: true, ..WriteFlags::default() } }
}

fn read(object: ObjectRef) -> Fop {
    Fop::Read { object, offset: 0, size: 1024, wants_descriptor: false }
}

fn usual_set(cluster: &Cluster, fop: &Fop) -> SetId {
    let home = fop.objects()[0].filter(|_| fop.goes_to_home()).map(|object| object.home);
    home.unwrap_or_else(|| crate::brick::volume::sim::client::first_set(cluster, fop))
}

impl Load {
    /// Makes and flushes a tree with nested directories, files and hard links, some of which do not fit into one record.
    pub fn new(cluster: &mut Cluster, changes_names: bool) -> Load {
        let mut requests = 0;
        let mut run = |fop: Fop| {
            requests += 1;
            let (set, client) = (usual_set(cluster, &fop), ClientId([0xdd; 16]));
            let reply = oracle::ask_as(cluster, Call { client, request: requests, set, fop }).unwrap();
            reply.attr.map(|attr| ObjectRef { gfid: attr.gfid, home: attr.home })
        };
        let (mut dirs, mut fixed, mut contents) =
            (vec![ObjectRef { gfid: Gfid::ROOT, home: SetId(0) }], vec![], vec![]);
        for number in 0..4 {
            let (parent, text) = (dirs[number / 2], format!("dir{number}"));
            let object = run(make(parent, &text, Making::Directory)).unwrap();
            dirs.push(object);
            fixed.push(Fixed { parent, text, object });
        }
        for (number, links) in [0; 8].into_iter().chain([1, 4, 4, 4]).enumerate() {
            let stem = if links == 0 { "file" } else { "linked" };
            let (parent, text) = (dirs[number % dirs.len()], format!("{stem}{number}"));
            let (object, data) = (run(make(parent, &text, FILE)).unwrap(), vec![number as u8 + 1; number]);
            run(write(object, 0, &data));
            contents.push((object, data));
            for (at, dir) in dirs.iter().enumerate().skip(1).take(links) {
                let text = format!("link{number}-{at}");
                run(link(object, *dir, &text));
                fixed.push(Fixed { parent: *dir, text, object });
            }
            fixed.push(Fixed { parent, text, object });
        }
        let roaming = changes_names.then(|| run(make(dirs[0], "roams", FILE)).unwrap());
        let roaming = roaming.map(|object| Fixed { parent: dirs[0], text: "roams".into(), object });
        for _ in 0..4 {
            (0..cluster.nodes.len()).for_each(|node| cluster.tick(node));
            cluster.settle();
        }
        cluster.flush();
        Load {
            programs: Default::default(),
            dirs,
            fixed,
            contents,
            roaming,
            listed: Default::default(),
            findings: Vec::new(),
        }
    }

    pub fn is_idle(&self) -> bool {
        self.programs.iter().all(|program| program.current.is_none() && program.plan.is_empty())
    }

    pub fn turn(&mut self, cluster: &mut Cluster, rng: &mut Rng, may_start: bool) {
        for (id, back) in cluster.take_backs() {
            let is_its = |program: &Program| program.current.as_ref().is_some_and(|(_, sent, _)| *sent == Some(id));
            if let Some(at) = self.programs.iter().position(is_its) {
                self.take(cluster, at, back);
            }
        }
        let at = rng.below(self.programs.len() * 4);
        let Some(program) = self.programs.get(at) else { return };
        if program.current.is_none() && program.plan.is_empty() {
            if may_start && program.requests < OPERATIONS_MAX && rng.is_one_in(8) {
                self.programs[at].plan = self.plan(cluster, rng, at).into();
            }
            return;
        }
        let program = &mut self.programs[at];
        if program.current.is_none() {
            let (fop, set, expect) = program.plan.pop_front().unwrap();
            program.requests += 1;
            let (client, set) = (ClientId([at as u8 + 1; 16]), set.unwrap_or_else(|| usual_set(cluster, &fop)));
            program.current = Some((Call { client, request: program.requests, set, fop }, None, expect));
        }
        if let Some((call, sent @ None, _)) = &mut program.current {
            *sent = Some(cluster.call(call));
        }
    }

    /// The next operations of a program. No two programs change the same thing.
    fn plan(&mut self, cluster: &Cluster, rng: &mut Rng, program: usize) -> Vec<(Fop, Option<SetId>, Expect)> {
        let Fixed { parent, text, object } = &self.fixed[rng.below(self.fixed.len())];
        let dir = self.dirs[rng.below(self.dirs.len())];
        match (program, &mut self.roaming) {
            (0, _) => {
                let at = rng.below(self.contents.len());
                let (object, data) = &mut self.contents[at];
                let (offset, byte) = (rng.below(data.len() + 1), rng.below(255) as u8 + 1);
                data.resize(data.len().max(offset + 1), 0);
                data[offset] = byte;
                let written = (write(*object, offset as u64, &[byte]), None, Expect::Success);
                vec![written, (read(*object), None, Expect::Data(data.clone()))]
            }
            (1, _) => vec![
                (Fop::Lookup { parent: *parent, name: name(text) }, None, Expect::Object(object.gfid)),
                (make(*parent, text, FILE), None, Expect::Error(Errno::EEXIST)),
            ],
            // As the mount lists while entries move: every set that has joined, twice.
            (2, _) => {
                let names = self.fixed.iter().filter(|it| it.parent == dir).map(|it| it.text.clone().into_bytes());
                let joined = || cluster.set_ids().filter(|set| usize::from(set.0) < cluster.map.joined_count());
                let sets: Vec<SetId> = joined().chain(joined()).collect();
                let page = |set| {
                    (Fop::ReadDir { directory: dir, after: 0, limit: 99, plus: false }, Some(set), Expect::Page(None))
                };
                let mut plan: Vec<_> = sets.into_iter().map(page).collect();
                plan.last_mut().unwrap().2 = Expect::Page(Some(names.collect()));
                self.listed = (cluster.map.layout.generation, BTreeSet::new());
                plan
            }
            (_, Some(roaming)) => {
                let text = format!("roams{}", rng.below(1000));
                let renamed = rename((roaming.parent, &roaming.text), (dir, &text));
                *roaming = Fixed { parent: dir, text, object: roaming.object };
                let others =
                    [make(dir, "a", Making::Directory), make(dir, "b", FILE), rmdir(dir, "a"), unlink(dir, "b")];
                [renamed].into_iter().chain(others).map(|fop| (fop, None, Expect::Success)).collect()
            }
            (_, None) => Vec::new(),
        }
    }

    fn take(&mut self, cluster: &Cluster, at: usize, back: Back) {
        let program = &mut self.programs[at];
        let Some((call, sent, _)) = &mut program.current else { return };
        *sent = None;
        let reply = match back {
            Back::Lost => return,
            Back::Ran(Ok(reply)) => reply,
            Back::Ran(Err(Stop::Failed(errno))) => FopReply::failed(0, errno),
            Back::Ran(Err(Stop::Retry(_))) => FopReply::failed(0, Errno::EHOSTDOWN),
            Back::Ran(Err(Stop::Redirect(set))) => FopReply { go_to: Some(set), ..FopReply::done(0) },
        };
        if let Some(set) = reply.go_to {
            for (object, home) in call.fop.objects_mut().into_iter().zip(reply.homes) {
                object.into_iter().zip(home).for_each(|(object, home)| object.home = home);
            }
            program.requests += 1;
            (call.set, call.request) = (set, program.requests);
        } else if reply.result != Err(Errno::EHOSTDOWN) {
            let (call, _, expect) = program.current.take().unwrap();
            if !self.is_as_expected(cluster, &expect, &reply) {
                self.findings.push(format!("{call:?} should give {expect:?}, and gave {reply:?}"));
            }
        }
    }

    fn is_as_expected(&mut self, cluster: &Cluster, expect: &Expect, reply: &FopReply) -> bool {
        match (expect, &reply.result) {
            (Expect::Success, Ok(_)) => true,
            (Expect::Error(errno), Err(got)) => errno == got,
            (Expect::Object(gfid), Ok(_)) => reply.attr.as_ref().is_some_and(|attr| attr.gfid == *gfid),
            (Expect::Data(data), Ok(Answer::Data(got))) => data == got,
            (Expect::Page(all), Ok(Answer::Entries { entries, .. })) => {
                self.listed.1.extend(entries.iter().map(|entry| entry.name.as_bytes().to_vec()));
                // The mount starts again when the generation changes.
                let is_void = self.listed.0 != cluster.map.layout.generation;
                all.as_ref().is_none_or(|all| is_void || all.is_subset(&self.listed.1))
            }
            _ => false,
        }
    }

    /// Every name leads to its object, and every file has all that was written.
    pub fn check(&mut self, cluster: &mut Cluster) -> Vec<String> {
        let mut findings = std::mem::take(&mut self.findings);
        let mut homes = BTreeMap::from([(Gfid::ROOT, cluster.map.root_home)]);
        for Fixed { parent, text, object } in self.fixed.iter().chain(&self.roaming) {
            let parent = ObjectRef { home: homes.get(&parent.gfid).copied().unwrap_or(parent.home), ..*parent };
            match oracle::look_up(cluster, parent, text) {
                Ok(attr) if attr.gfid == object.gfid => drop(homes.insert(attr.gfid, attr.home)),
                other => findings.push(format!("{text} should be {}, and is {other:?}", object.gfid)),
            }
        }
        for (object, data) in &self.contents {
            let home = homes.get(&object.gfid).copied().unwrap_or(object.home);
            let got = oracle::ask(cluster, home, read(ObjectRef { home, ..*object })).and_then(|reply| reply.result);
            if got != Ok(Answer::Data(data.clone().into())) {
                findings.push(format!("{} has the data {got:?} instead of {data:?}", object.gfid));
            }
        }
        findings
    }
}
