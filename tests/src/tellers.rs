//! Programs that tell stories with fsync until the power goes, and the look afterwards: what was synced is there, all else
//! is whole or absent, and all of it can be removed.

use crate::at::At as _;
use crate::case::Case;
use crate::power::{Powered, Program, Rounds, say_rounds, work_until_power_loss};
use crate::stories::{Story, check_readable};
use anyhow::Context as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

const TELLERS: usize = 3;

struct Teller {
    root: PathBuf,
    rng: StdRng,
    stories: Vec<Story>,
}

impl Program for Teller {
    fn work(&mut self, steps: &AtomicU64, is_over: &AtomicBool) -> anyhow::Error {
        loop {
            let mut story = Story::invent(&mut self.rng, self.stories.len());
            let told = story.tell(&self.root, || {
                steps.fetch_add(1, Ordering::Relaxed);
                anyhow::ensure!(!is_over.load(Ordering::Relaxed), "the power went");
                Ok(())
            });
            self.stories.push(story);
            if let Err(error) = told {
                return error;
            }
        }
    }
}

/// Rounds of stories, power loss and looking.
pub fn rounds(case: &Case, machine: &mut impl Powered, rounds: Rounds) -> anyhow::Result<()> {
    let (mut stories_told, mut names) = (0, 0);
    for (count, (round, parts)) in (1..).zip(rounds.each()) {
        let mount = machine.mount()?;
        let mut tellers = Vec::new();
        for teller in 0..TELLERS {
            let root = mount.path().join(format!("t{teller}"));
            fs::create_dir(&root).at(&root)?;
            File::open(&root).and_then(|dir| dir.sync_all()).at(&root)?;
            tellers.push(Teller { root, rng: case.rng(round * 100 + teller as u64), stories: Vec::new() });
        }
        let wanted =
            case.rng(round * 100 + 99).random_range(if crate::needs::is_soak() { 300..1500 } else { 150..300 });
        work_until_power_loss(&mut tellers, wanted, machine, mount, &parts)?;
        machine.come_back(&parts)?;
        let mount = machine.mount()?;
        for teller in &tellers {
            let what = || format!("round {round}, parts {parts:?}, {}", teller.root.display());
            teller.stories.iter().try_for_each(|story| story.check(&teller.root)).with_context(what)?;
            stories_told += teller.stories.len();
        }
        names += check_readable(mount.path()).with_context(|| format!("round {round}, parts {parts:?}"))?;
        if count == rounds.count() || crate::needs::is_soak() {
            machine.scrub().must_find_nothing().with_context(|| format!("round {round}, parts {parts:?}"))?;
        }
        for entry in fs::read_dir(mount.path()).at(mount.path())? {
            let path = entry.at(mount.path())?.path();
            fs::remove_dir_all(&path).at(&path)?;
        }
        mount.unmount()?;
    }
    say_rounds(case, &rounds, &format!("{stories_told} stories, {names} names afterwards"));
    Ok(())
}
