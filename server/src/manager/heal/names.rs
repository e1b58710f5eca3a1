//! Compares the names of a directory at a fixed cost per name, and with a page of them in memory.
//!
//! Each replica lists a directory in another order. So one brick lists it, and all look up those names. Each further
//! brick then only has to show whether it has other names.

use super::compare::{Comparing, belongs_to_file_system};
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_replication::heal::portion::{Suspect, compare_digests};
use brickfs_replication::key::Key;
use brickfs_set::replication::comparison::{Ask, Reply};
use brickfs_set::replication::inspect::{EXACT_KEYS_MAX, NAMES_MAX, Question};
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_128;

/// How often the listings of one directory may be interrupted.
const RESTARTS_MAX: usize = 16;

type Page = Vec<Vec<u8>>;

fn page_in(reply: Reply) -> Option<Page> {
    if let Reply::Names(names) = reply { Some(names) } else { None }
}

impl Comparing {
    /// Lists the differences in the names of a suspect, if it has names.
    pub(super) fn look_into_names(&mut self, suspect: &Suspect) -> anyhow::Result<()> {
        let (dir, Some(count)) = (suspect.gfid, suspect.names) else { return Ok(()) };
        if !self.session.is_kept() {
            let parts = count / (NAMES_MAX / 2) + 1;
            return (0..parts).try_for_each(|part| self.compare_names(dir, &Question::Names(dir, part, parts)));
        }
        // The bricks whose names have all been compared, with the digests of their listings.
        let (mut done, mut restarts) = (BTreeMap::new(), 0);
        while restarts <= RESTARTS_MAX {
            let (_, bricks) = self.present()?;
            done.retain(|brick, _| bricks.contains(brick));
            let Some(&next) = bricks.iter().find(|brick| bricks.len() > 1 && !done.contains_key(*brick)) else {
                return Ok(());
            };
            match self.compare_listing(dir, next, &done)? {
                Some(digest) => done.extend([(next, digest)]),
                None => restarts += 1,
            }
        }
        anyhow::bail!("directory {dir} cannot be listed to its end: see 'brickctl volume status' and the bricks' logs")
    }

    /// Compares the names that a brick has and the `done` ones lack. Returns what `list_on` does.
    fn compare_listing(
        &mut self,
        dir: Gfid,
        brick: BrickId,
        done: &BTreeMap<BrickId, u128>,
    ) -> anyhow::Result<Option<u128>> {
        if !done.is_empty() {
            // A listing alone reads no inodes.
            let digest = self.list_on(brick, dir, |_, _| Ok(()))?;
            if digest.is_none_or(|digest| done.values().any(|other| *other == digest)) {
                return Ok(digest);
            }
        }
        self.list_on(brick, dir, |this, mut names| {
            let question = this.session.question(Ask::Missing(dir, names.clone()))?;
            for missing in
                this.ask_some(&question, |brick| done.get(brick).is_some_and(|digest| *digest != 0), page_in)?.1
            {
                let missing = BTreeSet::from_iter(missing);
                names.retain(|name| missing.contains(name));
            }
            match names.is_empty() {
                true => Ok(()),
                false => this.compare_names(dir, &this.session.question(Ask::Entries(dir, names))?),
            }
        })
    }

    /// Passes each page of a brick's listing to `each`. Returns a digest of the names that ignores their order, and is 0
    /// for none. `None` if the brick has lost its listing or left the set.
    fn list_on(
        &mut self,
        brick: BrickId,
        dir: Gfid,
        mut each: impl FnMut(&mut Comparing, Page) -> anyhow::Result<()>,
    ) -> anyhow::Result<Option<u128>> {
        let mut digest = 0;
        for page in 0.. {
            let question = self.session.question(Ask::List(dir, page))?;
            let (_, mut replies) = self.ask_some(&question, |other| *other == brick, Some)?;
            if replies == [Reply::Unreadable] {
                // The names of a damaged directory cannot be compared. A failure that has passed must not hide any.
                let states = self.compare_exactly(&[Key::Object { gfid: dir }])?.pop().unwrap_or_default();
                return Ok(states.iter().any(|(of, state)| *of == brick && state.is_damaged).then_some(0));
            }
            let Some(mut names) = replies.pop().and_then(page_in) else { return Ok(None) };
            if names.is_empty() {
                break;
            }
            digest = names.iter().map(|name| xxh3_128(name)).fold(digest, u128::wrapping_add);
            names.sort_unstable();
            names.dedup();
            each(self, names)?;
        }
        Ok(Some(digest))
    }

    fn compare_names(&mut self, dir: Gfid, question: &Question) -> anyhow::Result<()> {
        let read = |reply| if let Reply::Entries(entries) = reply { Some(entries) } else { None };
        let (names, until) = compare_digests(&self.ask_some(question, |_| true, read)?.1);
        // A name comes again if it also has a claim, or if its listing has started again.
        let keys = names.into_iter().map(|name| Key::Entry { parent: dir, name });
        let keys: Vec<Key> = keys.filter(|key| !self.keys.contains(key)).collect();
        for keys in keys.chunks(EXACT_KEYS_MAX) {
            for (key, states) in keys.iter().zip(self.compare_exactly(keys)?) {
                if !(self.mends.is_unattended && belongs_to_file_system(key, &states)) {
                    self.take(key, &states)?;
                }
            }
        }
        if until.is_some() {
            let note = "a directory grew faster than it could be compared: run this again";
            self.report.notes.push(format!("{note} (directory {dir})"));
        }
        Ok(())
    }
}
