//! Programs that rename synced files without syncing that until the power goes, and the look afterwards: every file is
//! there under exactly one of the names it had (N1, N3), and a name that was replaced is never missing (N2).

use crate::at::At as _;
use crate::case::Case;
use crate::power::{Powered, Program, Rounds, say_rounds, work_until_power_loss};
use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const MOVERS: usize = 3;
const FILES_EACH: usize = 60;
const DIRECTORIES: usize = 4;

/// The files of one mover; all were synced under their first name.
struct Mover {
    root: PathBuf,
    number: usize,
    rng: StdRng,
    /// The names of each file, the last one that it has or was about to get at the end.
    histories: BTreeMap<String, Vec<PathBuf>>,
    /// Files that another replaced, or was about to.
    replaced: BTreeSet<String>,
    /// Names that were replaced and that nothing was moved away from since: never missing.
    targets: BTreeSet<PathBuf>,
}

impl Mover {
    fn new_name(&mut self, count: usize) -> PathBuf {
        let directory = self.rng.random_range(0..DIRECTORIES);
        format!("d{directory}/m{}-{count}-{:x}", self.number, self.rng.random::<u16>()).into()
    }

    fn prepare(&mut self) -> anyhow::Result<()> {
        for count in 0..FILES_EACH {
            let (name, id) = (self.new_name(count), format!("file {} of {}\n", count, self.number));
            let path = self.root.join(&name);
            let file = File::create_new(&path);
            file.and_then(|mut file| file.write_all(id.as_bytes()).and_then(|()| file.sync_all())).at(&path)?;
            self.histories.insert(id, vec![name]);
        }
        Ok(())
    }

    /// A file that is still there, with its name.
    fn any_file(&mut self) -> Option<(String, PathBuf)> {
        let able: Vec<_> = self.histories.iter().filter(|(id, _)| !self.replaced.contains(*id)).collect();
        let (id, names) = able.get(self.rng.random_range(0..able.len().max(1)))?;
        Some(((*id).clone(), names.last().cloned().unwrap_or_default()))
    }

    /// Something else on some disk is synced now and then: what that disk has done until then, it keeps.
    fn sync_some_disk(&mut self, count: usize) -> anyhow::Result<()> {
        let name = self.new_name(count);
        let path = self.root.join(name);
        File::create_new(&path).and_then(|file| file.sync_all()).at(&path)
    }

    fn step(&mut self, count: usize) -> anyhow::Result<()> {
        if count % 50 == 25 {
            return self.sync_some_disk(count);
        }
        let (id, from) = self.any_file().context("no file is left")?;
        let mut to = self.new_name(count);
        self.targets.remove(&from);
        if count.is_multiple_of(40)
            && let Some((other, target)) = self.any_file().filter(|(other, _)| *other != id)
        {
            self.replaced.insert(other);
            self.targets.insert(target.clone());
            to = target;
        }
        self.histories.entry(id).or_default().push(to.clone());
        fs::rename(self.root.join(&from), self.root.join(&to)).at(from)
    }

    /// `found` are all names of the volume with what is in them.
    fn check(&self, found: &BTreeMap<PathBuf, String>) -> anyhow::Result<()> {
        for (id, names) in &self.histories {
            let now: Vec<&PathBuf> = found.iter().filter(|(_, content)| *content == id).map(|(name, _)| name).collect();
            let is_gone = now.is_empty() && self.replaced.contains(id);
            let shown = names.len();
            ensure!(
                is_gone || now.len() == 1,
                "{id:?} has the names {now:?}; it had {shown}, the last {:?}",
                names.last()
            );
            ensure!(now.iter().all(|name| names.contains(name)), "{id:?} has a name it never had: {now:?}");
        }
        // A target that came to its name without a sync may never have been there: what counts is where it was synced.
        let synced: BTreeSet<&PathBuf> = self.histories.values().filter_map(|names| names.first()).collect();
        for target in self.targets.iter().filter(|target| synced.contains(target)) {
            ensure!(found.contains_key(target), "N2: {target:?} is missing");
        }
        Ok(())
    }
}

impl Program for Mover {
    /// Renames files, sometimes over another, syncing nothing.
    fn work(&mut self, steps: &AtomicU64, is_over: &AtomicBool) -> anyhow::Error {
        let mut count = FILES_EACH;
        while !is_over.load(Ordering::Relaxed) {
            if let Err(error) = self.step(count) {
                return error;
            }
            steps.fetch_add(1, Ordering::Relaxed);
            count += 1;
        }
        anyhow::anyhow!("the power went")
    }
}

fn read_all(root: &Path) -> anyhow::Result<BTreeMap<PathBuf, String>> {
    let mut found = BTreeMap::new();
    for number in 0..DIRECTORIES {
        let directory = root.join(format!("d{number}"));
        for entry in fs::read_dir(&directory).at(&directory)? {
            let path = entry.at(&directory)?.path();
            let content = fs::read_to_string(&path).at(&path)?;
            let name = path.strip_prefix(root)?.to_owned();
            ensure!(found.insert(name, content).is_none(), "{} is listed twice", path.display());
        }
    }
    Ok(found)
}

/// Rounds of renames, power loss and looking.
pub fn rounds(case: &Case, machine: &mut impl Powered, rounds: Rounds) -> anyhow::Result<()> {
    let (mut renames, mut taken_back) = (0, 0);
    for (round, parts) in rounds.each() {
        let mount = machine.mount()?;
        let mut movers = prepare(case, round, mount.path())?;
        let wanted = case.rng(round * 100 + 99).random_range(100..if crate::needs::is_soak() { 3000 } else { 500 });
        work_until_power_loss(&mut movers, wanted, machine, mount, &parts)?;
        machine.come_back(&parts)?;
        let mount = machine.mount()?;
        let found = read_all(mount.path()).with_context(|| format!("round {round}, parts {parts:?}"))?;
        for mover in &movers {
            mover.check(&found).with_context(|| format!("round {round}, parts {parts:?}"))?;
            renames += mover.histories.values().map(|names| names.len() - 1).sum::<usize>();
            let is_back = |names: &&Vec<PathBuf>| names.last().is_some_and(|name| !found.contains_key(name));
            taken_back += mover.histories.values().filter(is_back).count();
        }
        for entry in fs::read_dir(mount.path()).at(mount.path())? {
            let path = entry.at(mount.path())?.path();
            fs::remove_dir_all(&path).at(&path)?;
        }
        mount.unmount()?;
    }
    say_rounds(case, &rounds, &format!("{renames} renames, {taken_back} files are back at an earlier name"));
    // One round may be so short that a barrier has passed all of it.
    ensure!(taken_back > 0 || rounds.count() == 1, "nothing was lost: this tested nothing");
    Ok(())
}

/// Movers in a new volume, with their files.
fn prepare(case: &Case, round: u64, root: &Path) -> anyhow::Result<Vec<Mover>> {
    for number in 0..DIRECTORIES {
        let path = root.join(format!("d{number}"));
        fs::create_dir(&path).at(&path)?;
        File::open(&path).and_then(|dir| dir.sync_all()).at(&path)?;
    }
    let mover = |number: usize| Mover {
        root: root.to_owned(),
        number,
        rng: case.rng(round * 100 + number as u64),
        histories: BTreeMap::new(),
        replaced: BTreeSet::new(),
        targets: BTreeSet::new(),
    };
    let mut movers: Vec<Mover> = (0..MOVERS).map(mover).collect();
    movers.iter_mut().try_for_each(Mover::prepare)?;
    Ok(movers)
}
