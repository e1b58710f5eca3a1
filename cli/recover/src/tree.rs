//! Merges the directories of the sets into one tree.
//!
//! A file has its names on the set that stores it, so claims only tell what is missing. A directory has its name on its home.
//! Other sets have copies of it for their children. A copy can still be at a former path, so it is found by its gfid.

use crate::bricks::{self, Brick};
use crate::contents::{self, Copied};
use crate::object::{Object, list};
use crate::report::{Report, Summary};
use anyhow::{Context as _, bail};
use brickfs_common::attr::Kind;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_store::checksums::offline::OfflineLedger;
use brickfs_store::format::DOT_DIR;
use brickfs_store::posix::bare;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// A name with a suffix keeps this much of the original, so that it fits into 255 bytes.
const STEM_BYTES_MAX: usize = 200;

/// One run of the recovery.
pub struct Recovery<'a> {
    bricks: &'a [Brick],
    report: Report<'a>,
    ledgers: HashMap<&'a Path, OfflineLedger>,
    /// The first restored name of each file that has several.
    links: HashMap<Gfid, PathBuf>,
    /// The directories that have been listed, by brick.
    listed: BTreeSet<(Gfid, &'a Path)>,
    /// The copies of directories that were seen before their homes. Any that remain at the end have no path in the volume.
    waiting: BTreeMap<(Gfid, &'a Path), Object<'a>>,
    /// The sets that any record refers to.
    sets: BTreeSet<SetId>,
}

/// The path with `.KIND-GFID` appended.
fn beside(path: &Path, kind: &str, gfid: Gfid) -> PathBuf {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let suffix = format!(".{kind}-{}", gfid.hex());
    path.with_file_name(OsStr::from_bytes(&[&name[..name.len().min(STEM_BYTES_MAX)], suffix.as_bytes()].concat()))
}

impl<'a> Recovery<'a> {
    pub fn new(bricks: &'a [Brick], report: Report<'a>) -> Recovery<'a> {
        let (ledgers, links, listed, waiting, sets) = Default::default();
        Recovery { bricks, report, ledgers, links, listed, waiting, sets }
    }

    pub fn finish(self) -> Summary {
        self.report.summary
    }

    fn current(&self) -> impl Iterator<Item = &'a Brick> + use<'a> {
        self.bricks.iter().filter(|brick| brick.is_current)
    }

    fn has_set(&self, set: SetId) -> bool {
        self.bricks.iter().any(|brick| brick.set == set)
    }

    /// `dir` is the brick itself, or an image in it.
    fn open_ledger(&mut self, brick: &'a Brick, dir: &Path) {
        match OfflineLedger::open(dir) {
            Ok(Some(ledger)) => _ = self.ledgers.insert(&brick.path, ledger),
            Ok(None) => self.report.note(format_args!("{} has no usable checksums", dir.display())),
            Err(error) => self.report.doubt(dir, format_args!("cannot read its checksums: {error}")),
        }
    }

    /// Restores the path with the names `wanted`, and the directories that lead to it.
    pub fn restore_volume(&mut self, wanted: &[&OsStr], to: &Path) {
        bricks::explain_choice(self.bricks, &mut self.report);
        self.current().for_each(|brick| self.open_ledger(brick, &brick.path));
        self.sets = bricks::implied_sets(self.bricks);
        let roots = self.read_all(self.current().map(|brick| (brick, brick.path.clone())), to);
        self.fill(&roots, wanted, to);
        if wanted.is_empty() {
            self.restore_unplaced(to);
        }
        self.sets.retain(|set| self.bricks.iter().all(|brick| brick.set != *set));
        for set in std::mem::take(&mut self.sets) {
            self.report.fail(Path::new(&format!("set {set}")), "none of its bricks was given");
        }
        match roots.iter().find(|root| root.is_home()) {
            Some(root) => self.copy_attributes(root, to),
            None => self.report.fail(to, "no given brick has the attributes of the volume's root directory"),
        }
    }

    fn restore_unplaced(&mut self, to: &Path) {
        for brick in self.current() {
            let limbo = bare::limbo_path(&brick.path);
            let names = list(&limbo).inspect_err(|error| self.report.fail(&limbo, error)).unwrap_or_default();
            for name in names {
                let copies = self.read_all([(brick, limbo.join(&name))].into_iter(), &limbo.join(name));
                self.postpone(copies);
            }
        }
        while let Some(((gfid, _), copy)) = self.waiting.pop_first() {
            let (copies, to) = (self.find_copies(vec![copy], to), beside(&to.join("directory"), "unplaced", gfid));
            self.restore_homeless(&copies, &[], &to);
        }
    }

    /// Restores what one brick has at a path, such as the files that a heal has set aside.
    pub fn restore_place(&mut self, brick: &'a Brick, place: &Path, to: &Path) {
        // An image has checksums of its own. Those of the brick belong to the present version of a file.
        let nearest = place.ancestors().find(|dir| bricks::is_brick(dir));
        if let Some(dir) = nearest.filter(|dir| !place.starts_with(dir.join(DOT_DIR))) {
            self.open_ledger(brick, dir);
        }
        let mut waiting = vec![(place.to_owned(), to.to_owned())];
        while let Some((place, to)) = waiting.pop() {
            if !place.symlink_metadata().is_ok_and(|stat| stat.is_dir()) {
                let replicas = self.read_all([(brick, place)].into_iter(), &to);
                replicas.iter().for_each(|file| self.restore_file(std::slice::from_ref(file), &to));
                continue;
            }
            match list(&place).and_then(|names| Ok(fs::create_dir(&to).map(|()| names)?)) {
                Ok(names) => {
                    self.report.summary.directories += 1;
                    let names = names.iter().filter(|name| *name != DOT_DIR || !bricks::is_brick(&place));
                    waiting.extend(names.map(|name| (place.join(name), to.join(name))));
                }
                Err(error) => self.report.fail(&to, error),
            }
        }
    }

    /// Reads something from several bricks. An error counts only if no other replica of that set has an answer.
    fn ask<T, U>(
        &mut self,
        places: impl Iterator<Item = (&'a Brick, U)>,
        to: &Path,
        read: impl Fn(&'a Brick, U) -> anyhow::Result<T>,
    ) -> Vec<T> {
        let (mut found, mut errors, mut answered) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
        for (brick, place) in places {
            match read(brick, place) {
                Ok(answer) => {
                    found.push(answer);
                    answered.insert(brick.set);
                }
                Err(error) => _ = errors.entry(brick.set).or_insert(error),
            }
        }
        errors.iter().filter(|(set, _)| !answered.contains(*set)).for_each(|(_, error)| self.report.fail(to, error));
        found
    }

    fn read_all(&mut self, places: impl Iterator<Item = (&'a Brick, PathBuf)>, to: &Path) -> Vec<Object<'a>> {
        self.ask(places, to, Object::read)
    }

    /// Restores the entries of a directory from all its copies.
    fn fill(&mut self, copies: &[Object<'a>], wanted: &[&OsStr], to: &Path) {
        let is_wanted = |name: &OsString| wanted.first().is_none_or(|wanted| wanted == name);
        for copy in copies {
            self.listed.insert((copy.meta.gfid, &copy.brick.path));
            self.waiting.remove(&(copy.meta.gfid, &*copy.brick.path));
            self.sets.extend(copy.meta.spread.iter().map(|(set, _)| *set));
        }
        let (by_brick, failures) = (copies.iter().map(|copy| (copy.brick, copy)), self.report.summary.failures);
        let mut entries: BTreeMap<OsString, Vec<&Object<'a>>> = BTreeMap::new();
        let mut listed = Vec::new();
        for (copy, names) in self.ask(by_brick, to, |_, copy| Ok((copy, list(&copy.path)?))) {
            listed.push(copy.brick);
            let names = names.into_iter().filter(|name| is_wanted(name) && !is_of_brick(copy, name));
            names.for_each(|name| entries.entry(name).or_default().push(copy));
        }
        // Claims only name what a missing set has, so nothing is lost with an unreadable one.
        let dir = copies.first().map(|copy| copy.meta.gfid);
        let claims = self.current().filter_map(|brick| bare::claims(&brick.path, &dir?).ok()).flatten();
        // A leftover claim can point to a set that has no entries in this directory, or that has been removed.
        let homes = Vec::from_iter(copies.iter().filter(|copy| copy.is_home()));
        let may_have_entries =
            |set: SetId| homes.is_empty() || homes.iter().flat_map(|it| &it.meta.spread).any(|(it, _)| *it == set);
        for (name, home) in BTreeSet::from_iter(claims) {
            if is_wanted(&name) && !self.has_set(home) && may_have_entries(home) {
                self.sets.insert(home);
                self.report.fail(&to.join(name), format_args!("it is stored on set {home}"));
            }
        }
        for (name, parents) in entries {
            let to = to.join(&name);
            self.doubt_if_disputed(&listed, &parents, &to);
            let objects = self.read_all(parents.iter().map(|parent| (parent.brick, parent.path.join(&name))), &to);
            self.restore_name(objects, wanted.get(1..).unwrap_or_default(), &to);
        }
        let absent = wanted.first().map(|name| to.join(name)).filter(|path| path.symlink_metadata().is_err());
        if let Some(path) = absent.filter(|_| self.report.summary.failures == failures) {
            self.report.fail(&path, "the given bricks have no such file or directory");
        }
    }

    /// Warns about a name that one of the `listed` replicas of a set has and another lacks. Nothing says which is right.
    fn doubt_if_disputed(&mut self, listed: &[&Brick], parents: &[&Object<'a>], to: &Path) {
        for lacking in listed.iter().filter(|brick| parents.iter().all(|it| it.brick.path != brick.path)) {
            if let Some(holder) = parents.iter().find(|it| it.brick.set == lacking.set) {
                let (holder, lacking) = (holder.brick.path.display(), lacking.path.display());
                let reason = "it may have been deleted or renamed, so leave out a brick that is an old copy";
                return self.report.doubt(to, format_args!("{holder} has it, but {lacking} does not: {reason}"));
            }
        }
    }

    /// Several objects have one name if a rename was under way. The one that was changed last gets the name.
    fn restore_name(&mut self, objects: Vec<Object<'a>>, wanted: &[&OsStr], to: &Path) {
        let mut by_gfid: BTreeMap<Gfid, Vec<Object<'a>>> = BTreeMap::new();
        objects.into_iter().for_each(|object| by_gfid.entry(object.meta.gfid).or_default().push(object));
        let mut rivals = Vec::from_iter(by_gfid.into_values());
        let is_named = |object: &Object<'_>| !object.stat.is_dir() || object.is_home();
        rivals.sort_by_key(|replicas| Reverse((replicas.iter().any(is_named), replicas[0].meta.ctime)));
        for mut replicas in rivals {
            let (is_named, is_dir) = (replicas.iter().any(is_named), replicas[0].stat.is_dir());
            let gfid = replicas[0].meta.gfid;
            if is_dir {
                let copies = self.find_copies(replicas.clone(), to);
                if copies.is_empty() || (!is_named && copies.iter().any(Object::is_home)) {
                    self.postpone(replicas);
                    continue;
                }
                replicas = copies;
            }
            let free = if to.symlink_metadata().is_ok() { beside(to, "conflict", gfid) } else { to.to_owned() };
            if free != to && is_named {
                self.report.doubt(to, format_args!("the bricks have a second version, which is {}", free.display()));
            }
            match wanted.first() {
                _ if is_dir && is_named => self.restore_dir(&replicas, wanted, &free),
                _ if is_dir => self.restore_homeless(&replicas, wanted, &free),
                Some(name) => self.report.fail(&to.join(name), "its parent is not a directory"),
                None => self.restore_file(&replicas, &free),
            }
        }
    }

    fn postpone(&mut self, copies: Vec<Object<'a>>) {
        let keyed = copies.into_iter().map(|copy| ((copy.meta.gfid, &*copy.brick.path), copy));
        self.waiting.extend(keyed.filter(|(key, _)| !self.listed.contains(key)));
    }

    /// Adds the copies of a directory that are at other paths, and leaves out those that have been listed.
    fn find_copies(&mut self, mut copies: Vec<Object<'a>>, to: &Path) -> Vec<Object<'a>> {
        let gfid = copies[0].meta.gfid;
        let others = self.current().filter(|brick| copies.iter().all(|copy| copy.brick.path != brick.path));
        let others = Vec::from_iter(others.map(|brick| (brick, ())));
        let found = self.ask(others.into_iter(), to, |brick, ()| {
            let path = bare::dir_path(&brick.path, &gfid);
            let path = path.with_context(|| format!("cannot read its handle on {}", brick.path.display()))?;
            // If a handle is outdated, the walk meets the copy elsewhere, and reports any error there.
            Ok(path.and_then(|path| Object::read(brick, path).ok()).filter(|copy| copy.meta.gfid == gfid))
        });
        copies.extend(found.into_iter().flatten());
        copies.retain(|copy| !self.listed.contains(&(gfid, &*copy.brick.path)));
        copies
    }

    fn restore_dir(&mut self, copies: &[Object<'a>], wanted: &[&OsStr], to: &Path) {
        if let Err(error) = fs::create_dir(to) {
            self.listed.extend(copies.iter().map(|copy| (copy.meta.gfid, &*copy.brick.path)));
            return self.report.fail(to, format_args!("cannot create the directory: {error}"));
        }
        self.report.summary.directories += 1;
        self.fill(copies, wanted, to);
        self.copy_attributes(copies.iter().find(|copy| copy.is_home()).unwrap_or(&copies[0]), to);
    }

    /// Restores a directory of which only copies were found. An empty one is left over from a deletion, or has no use.
    fn restore_homeless(&mut self, copies: &[Object<'a>], wanted: &[&OsStr], to: &Path) {
        self.sets.insert(copies[0].meta.home);
        self.restore_dir(copies, wanted, to);
        match fs::remove_dir(to) {
            Ok(()) => self.report.summary.directories -= 1,
            Err(_) => self.report.doubt(to, "the set that has this directory's name and attributes did not give them"),
        }
    }

    fn copy_attributes(&mut self, object: &Object<'_>, to: &Path) {
        if let Err(error) = object.copy_attributes(to) {
            self.report.doubt(to, error);
        }
    }

    fn restore_file(&mut self, replicas: &[Object<'a>], to: &Path) {
        let gfid = replicas[0].meta.gfid;
        let restored = match self.links.get(&gfid) {
            Some(first) => fs::hard_link(first, to).context("cannot create the hard link"),
            None => self.create(replicas, to).map(|object| self.copy_attributes(object, to)),
        };
        if let Err(error) = restored {
            return self.report.fail(to, error);
        }
        self.report.summary.files += 1;
        // One link is the handle.
        if replicas[0].stat.nlink() > 2 {
            self.links.entry(gfid).or_insert_with(|| to.to_owned());
        }
    }

    /// Creates a file from the first replica that is whole, and returns that replica. The file gets its name last.
    fn create<'r>(&mut self, replicas: &'r [Object<'a>], to: &Path) -> anyhow::Result<&'r Object<'a>> {
        let (object, others) = replicas.split_first().expect("a name has an object");
        if object.meta.kind != Kind::File {
            let created = object.create_special(to).map(|()| object);
            return if created.is_err() && !others.is_empty() { self.create(others, to) } else { created };
        }
        let partial = beside(to, "incomplete", object.meta.gfid);
        let copied = self.copy_contents(object, &partial);
        if !others.is_empty() && !copied.as_ref().is_ok_and(|copied| copied.damaged == 0) {
            return self.create(others, to);
        }
        let copied = copied?;
        if let Some(first) = copied.first_loss {
            let advice = match copied.lacking_bricks {
                0 => String::new(),
                count => format!("; give at least {count} more of its group's bricks"),
            };
            bail!(
                "{} bytes have too few good fragments and {} are damaged, from offset {first} on; {} has zeros in their place{advice}",
                copied.undecodable,
                copied.damaged,
                partial.display()
            );
        }
        fs::rename(&partial, to).context("cannot give it its name")?;
        if copied.borrowed > 0 {
            let (path, bytes) = (object.path.display(), copied.borrowed);
            self.report.note(format_args!("{path} is damaged, so {bytes} bytes were taken from another replica"));
        }
        if let bytes @ 1.. = copied.unconfirmed {
            let reason = "match no checksum: they were either being written during a crash, or are damaged";
            self.report.doubt(to, format_args!("{bytes} bytes {reason}"));
        }
        self.report.summary.bytes += copied.size;
        self.report.summary.unverified_files += u64::from(copied.is_unverified);
        Ok(object)
    }

    fn copy_contents(&mut self, object: &Object<'a>, to: &Path) -> anyhow::Result<Copied> {
        let target = File::create(to).context("cannot create it")?;
        let ledger = self.ledgers.get_mut(&*object.brick.path);
        let expected = ledger.map(|ledger| ledger.file(object.meta.gfid, object.stat.len())).transpose()?;
        let copied = contents::copy(object, expected, self.bricks, &target, &self.report);
        copied.with_context(|| format!("cannot copy {}", object.path.display()))
    }
}

/// Whether an entry belongs to the brick or to its file system, and not to the volume.
fn is_of_brick(parent: &Object<'_>, name: &OsStr) -> bool {
    let is_unused =
        |path: PathBuf| list(&path).is_ok_and(|it| it.is_empty()) && Object::read(parent.brick, path).is_err();
    parent.meta.gfid == Gfid::ROOT && (name == DOT_DIR || (name == "lost+found" && is_unused(parent.path.join(name))))
}
