//! Questions that the operator's commands put to all sets of a volume. None of them changes anything.

use super::calls::{Call, Reply};
use super::walk::{Cursor, Walk, amount_of, path_of};
use super::{Site, ask, live_sets, overflow};
use crate::brick::effect::Place;
use crate::brick::volume::Volume;
use brickfs_common::attr::Kind;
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
pub type Answered<T> = Result<T, (SetId, Errno)>;

/// The facts of every set.
pub async fn facts(volume: &Volume) -> Answered<BTreeMap<SetId, SetFacts>> {
    let of_set = async |set| match ask(volume, set, Call::Facts { full: None }).await {
        Ok(Reply::Facts(facts)) => Ok((set, facts)),
        other => Err((set, other.err().unwrap_or(Errno::EPROTO))),
    };
    Ok(try_join_all(live_sets(volume).into_iter().map(of_set)).await?.into_iter().collect())
}

/// What every set would move under a layout.
pub async fn survey(volume: &Volume, layout: &Layout, leaving: &BTreeSet<SetId>) -> Answered<BTreeMap<SetId, Survey>> {
    let of_set = async |set| {
        let mut survey = survey_set(volume, set, layout, leaving.contains(&set)).await.map_err(|error| (set, error))?;
        if !leaving.is_empty() && !leaving.contains(&set) {
            (survey.moves, survey.hard_linked) = Default::default();
        }
        Ok((set, survey))
    };
    Ok(try_join_all(live_sets(volume).into_iter().map(of_set)).await?.into_iter().collect())
}

pub(super) async fn survey_set(
    volume: &Volume,
    set: SetId,
    layout: &Layout,
    is_leaving: bool,
) -> Result<Survey, Errno> {
    let (mut sum, mut cursor) = (Survey::default(), Some(Cursor::START));
    while let Some(from) = cursor {
        let call = Call::Survey { from, layout: layout.clone(), is_leaving };
        let Reply::Survey(page, next) = ask(volume, set, call).await? else { return Err(Errno::EPROTO) };
        (sum.total_bytes, sum.available_bytes, cursor) = (page.total_bytes, page.available_bytes, next);
        sum.stored += page.stored;
        sum.hard_linked += page.hard_linked;
        page.moves.into_iter().for_each(|(to, amount)| *sum.moves.entry(to).or_default() += amount);
    }
    Box::pin(super::parts::survey(volume, (set, is_leaving), layout, &mut sum)).await?;
    Ok(sum)
}

pub(super) fn survey_page(site: Site<'_>, from: Cursor, layout: &Layout, is_leaving: bool) -> Result<Reply, Errno> {
    if layout.runs.is_empty() {
        return Err(Errno::EPROTO);
    }
    let SetFacts { total_bytes, available_bytes, .. } = overflow::answer_facts(site, None)?;
    let (mut survey, mut walk) = (Survey { total_bytes, available_bytes, ..Survey::default() }, Walk::from(from));
    for _ in 0..PAGE_TURNS {
        let Some(found) = walk.next(site)? else { return Ok(Reply::Survey(survey, None)) };
        for (place, attr) in found.into_iter().filter_map(|found| Some((found.place, found.attr.ok()?))) {
            let is_dir = attr.kind == Kind::Directory;
            // Each name of a file counts its share of the bytes.
            let names = if is_dir { 1 } else { u64::from(attr.nlink.max(1)) };
            let amount = Amount { files: 1, bytes: amount_of(&attr).bytes / names };
            survey.stored += amount;
            let owner = layout.dentry_set(&place.parent(), &Name::new(place.name)?);
            match (is_leaving, owner == site.set || is_dir, names) {
                (false, true, _) => {}
                (false, false, 2..) => survey.hard_linked += 1,
                (true, ..) | (false, false, _) => *survey.moves.entry(owner).or_default() += amount,
            }
        }
    }
    Ok(Reply::Survey(survey, Some(walk.cursor())))
}

/// How many names the other sets know to lead to these sets, and the first of them.
pub async fn names_on(volume: &Volume, lost: &BTreeSet<SetId>) -> Answered<(u64, Vec<Skipped>)> {
    let (mut total, mut listed) = (0, Vec::new());
    for set in live_sets(volume).into_iter().filter(|set| !lost.contains(set)) {
        let mut after = None;
        loop {
            let (count, paths, next) = match ask(volume, set, Call::NamesOn { after, sets: lost.clone() }).await {
                Ok(Reply::Names { count, paths, next }) => (count, paths, next),
                other => return Err((set, other.err().unwrap_or(Errno::EPROTO))),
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

pub(super) fn names_page(site: Site<'_>, after: Option<Gfid>, sets: &BTreeSet<SetId>) -> Result<Reply, Errno> {
    let mut dirs = site.with(|engine, _| engine.store.claim_parents())?;
    dirs.retain(|dir| Some(*dir) > after);
    dirs.sort_unstable();
    let next = (dirs.len() > PAGE_DIRS).then(|| dirs[PAGE_DIRS - 1]);
    let (layout, mut count, mut paths) = (site.map().layout.clone(), 0, Vec::new());
    for dir in dirs.into_iter().take(PAGE_DIRS) {
        for name in site.with(|engine, _| engine.store.claimed_names(&dir))? {
            // A claim in a slot that has moved away may be out of date.
            let is_own = layout.dentry_set(&dir, &Name::new(name.clone())?) == site.set;
            site.with(|engine, _| {
                if is_own && engine.store.claim(&dir, &name)?.is_some_and(|claim| sets.contains(&claim.home)) {
                    count += 1;
                    let place = Place { parent: dir.0, name };
                    paths.extend((paths.len() < LISTED_MAX).then(|| path_of(&*engine.store, &place)));
                }
                Ok(())
            })?;
        }
    }
    Ok(Reply::Names { count, paths, next })
}
