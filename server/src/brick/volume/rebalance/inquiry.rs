//! Questions that the operator's commands put to all sets of a volume. None of them changes anything.

use super::calls::{Call, Reply};
use super::placement::{is_linked, proper_set};
use super::walk::{Cursor, Walk, amount_of, path_of};
use super::{Site, ask, is_upgraded, live_sets, overflow};
use crate::brick::records::effect::Place;
use crate::brick::set::Stop;
use crate::brick::volume::Volume;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::cluster::elastic::{Amount, LISTED_MAX, SetFacts, Skipped, Survey};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::layout::generation::Layout;
use brickfs_common::name::Name;
use futures::future::try_join_all;
use std::collections::{BTreeMap, BTreeSet};

/// Turns of a walk in one page: some thousand names, which a cold disk reads before the asker gives up.
const PAGE_TURNS: usize = 128;
/// Directories with claims in one page.
const PAGE_DIRS: usize = 256;

/// An answer, or the set that did not give one.
pub type Answered<T> = Result<T, (SetId, Stop)>;

/// The facts of every set.
pub async fn facts(volume: &Volume) -> Answered<BTreeMap<SetId, SetFacts>> {
    let of_set = async |set| match ask(volume, set, Call::Facts { full: None }).await {
        Ok(Reply::Facts(facts)) => Ok((set, facts)),
        other => Err((set, other.err().unwrap_or(Errno::EPROTO.into()))),
    };
    Ok(try_join_all(live_sets(volume).into_iter().map(of_set)).await?.into_iter().collect())
}

/// What every set would move under a layout.
pub async fn survey(volume: &Volume, layout: &Layout, leaving: &BTreeSet<SetId>) -> Answered<BTreeMap<SetId, Survey>> {
    let of_set = async |set| {
        let (is_leaving, failed) = (leaving.contains(&set), |error| (set, error));
        let mut survey = survey_set(volume, set, layout, is_leaving).await.map_err(failed)?;
        super::parts::survey(volume, (set, is_leaving), layout, &mut survey).await.map_err(failed)?;
        if !leaving.is_empty() && !leaving.contains(&set) {
            (survey.moves, survey.hard_linked) = Default::default();
        }
        Ok((set, survey))
    };
    Ok(try_join_all(live_sets(volume).into_iter().map(of_set)).await?.into_iter().collect())
}

/// What one set would move, without the parts of striped files.
pub(super) async fn survey_set(volume: &Volume, set: SetId, layout: &Layout, is_leaving: bool) -> Result<Survey, Stop> {
    let (mut sum, mut cursor) = (Survey::default(), Some(Cursor::START));
    while let Some(from) = cursor {
        let call = Call::Survey { from, layout: layout.clone(), is_leaving };
        let Reply::Survey(page, next) = ask(volume, set, call).await? else { return Err(Errno::EPROTO.into()) };
        (sum.total_bytes, sum.available_bytes, cursor) = (page.total_bytes, page.available_bytes, next);
        sum.stored += page.stored;
        sum.hard_linked += page.hard_linked;
        page.moves.into_iter().for_each(|(to, amount)| *sum.moves.entry(to).or_default() += amount);
    }
    Ok(sum)
}

pub(super) fn survey_page(site: Site<'_>, from: Cursor, layout: &Layout, is_leaving: bool) -> Result<Reply, Stop> {
    if layout.runs.is_empty() {
        return Err(Errno::EPROTO.into());
    }
    let SetFacts { total_bytes, available_bytes, .. } = overflow::answer_facts(site, None)?;
    let (mut stored, mut moves, mut hard_linked) = (Shares::default(), BTreeMap::<SetId, Shares>::new(), 0);
    let (mut walk, mut next) = (Walk::from(from), None);
    for _ in 0..PAGE_TURNS {
        let found = walk.next(site)?;
        next = found.is_some().then(|| walk.cursor());
        for (place, attr) in found.into_iter().flatten().filter_map(|found| Some((found.place, found.attr.ok()?))) {
            stored.add(&attr);
            let to = proper_set(layout, &attr, &place)?;
            match is_leaving {
                false if to == site.set || attr.kind == Kind::Directory => {}
                false if is_linked(&attr) && !is_upgraded(site.volume) => hard_linked += 1,
                _ => moves.entry(to).or_default().add(&attr),
            }
        }
    }
    let moves = moves.into_iter().map(|(to, shares)| (to, shares.amount())).collect();
    Ok(Reply::Survey(Survey { total_bytes, available_bytes, stored: stored.amount(), moves, hard_linked }, next))
}

/// An amount to which each name adds its share of its file, as fixed-point numbers.
#[derive(Default)]
struct Shares {
    files: u128,
    bytes: u128,
}

impl Shares {
    const ONE: u128 = 1 << 32;

    fn add(&mut self, attr: &Attr) {
        let names = if is_linked(attr) { u128::from(attr.nlink) } else { 1 };
        self.files += Shares::ONE / names;
        self.bytes += Shares::ONE * u128::from(amount_of(attr).bytes) / names;
    }

    fn amount(&self) -> Amount {
        Amount { files: self.files.div_ceil(Shares::ONE) as u64, bytes: self.bytes.div_ceil(Shares::ONE) as u64 }
    }
}

/// How many names the other sets know to lead to these sets, and the first of them.
pub async fn names_on(volume: &Volume, lost: &BTreeSet<SetId>) -> Answered<(u64, Vec<Skipped>)> {
    let (mut total, mut listed) = (0, Vec::new());
    for set in live_sets(volume).into_iter().filter(|set| !lost.contains(set)) {
        let mut after = None;
        loop {
            let (count, paths, next) = match ask(volume, set, Call::NamesOn { after, sets: lost.clone() }).await {
                Ok(Reply::Names { count, paths, next }) => (count, paths, next),
                other => return Err((set, other.err().unwrap_or(Errno::EPROTO.into()))),
            };
            total += count;
            let reason = "it was stored on a removed brick";
            listed.extend(paths.into_iter().map(|path| Skipped { path, reason: reason.to_owned() }));
            listed.truncate(LISTED_MAX);
            after = next;
            if after.is_none() {
                break;
            }
        }
    }
    Ok((total, listed))
}

pub(super) fn names_page(site: Site<'_>, after: Option<Gfid>, sets: &BTreeSet<SetId>) -> Result<Reply, Stop> {
    let mut dirs = site.with(|engine, _| Ok(engine.store().claim_parents()?))?;
    dirs.retain(|dir| Some(*dir) > after);
    dirs.sort_unstable();
    let next = (dirs.len() > PAGE_DIRS).then(|| dirs[PAGE_DIRS - 1]);
    let (layout, mut count, mut paths) = (site.map().layout.clone(), 0, Vec::new());
    for dir in dirs.into_iter().take(PAGE_DIRS) {
        for name in site.with(|engine, _| Ok(engine.store().claimed_names(&dir)?))? {
            // A claim in a slot that has moved away may be out of date.
            let is_own = layout.dentry_set(&dir, &Name::new(name.clone())?) == site.set;
            site.with(|engine, _| {
                if is_own && engine.store().claim(&dir, &name)?.is_some_and(|claim| sets.contains(&claim.home)) {
                    count += 1;
                    let place = Place { parent: dir.0, name };
                    paths.extend((paths.len() < LISTED_MAX).then(|| path_of(engine.disk(), &place)));
                }
                Ok(())
            })?;
        }
    }
    Ok(Reply::Names { count, paths, next })
}
