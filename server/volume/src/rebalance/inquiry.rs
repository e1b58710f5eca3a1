//! Questions that the operator's commands put to all sets of a volume. None of them changes anything.

use super::calls::{Call, Reply};
use super::pages::{self, Cursor, Paged};
use super::placement::{is_linked, proper_set};
use super::walk::{amount_of, path_of};
use super::{Site, ask, is_upgraded, live_sets, overflow};
use crate::Volume;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::cluster::elastic::{Amount, LISTED_MAX, SetFacts, Skipped, Survey};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::layout::generation::Layout;
use brickfs_common::name::Name;
use brickfs_records::effect::Place;
use brickfs_set::Stop;
use brickfs_store::walker::{Area, Walker};
use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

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
async fn survey_set(volume: &Volume, set: SetId, layout: &Layout, is_leaving: bool) -> Result<Survey, Stop> {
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
    let (survey, next) = pages::names(site, from, |found, totals| {
        let mut page = Survey { total_bytes, available_bytes, ..Survey::default() };
        for (place, attr) in found.into_iter().filter_map(|found| Some((found.place, found.attr.ok()?))) {
            page.stored += totals.stored.add(&attr);
            match fate_of(site, layout, is_leaving, (&place, &attr))? {
                Fate::Stays => {}
                Fate::HardLinked => page.hard_linked += 1,
                Fate::MovesTo(to) => {
                    *page.moves.entry(to).or_default() += totals.moves.entry(to).or_default().add(&attr)
                }
            }
        }
        Ok(page)
    })?;
    Ok(Reply::Survey(survey, next))
}

/// The sums of a survey's pages so far. The names of a file may be on several pages, and must be rounded only once.
#[derive(Default)]
pub(super) struct Totals {
    stored: Shares,
    moves: BTreeMap<SetId, Shares>,
}

/// What a run does with a name.
pub(super) enum Fate {
    Stays,
    /// It stays only because it is hard-linked, and not all nodes can move such files.
    HardLinked,
    MovesTo(SetId),
}

pub(super) fn fate_of(
    site: Site<'_>,
    layout: &Layout,
    is_leaving: bool,
    (place, attr): (&Place, &Attr),
) -> Result<Fate, Stop> {
    let to = proper_set(layout, attr, place)?;
    Ok(match is_leaving {
        false if to == site.set || attr.kind == Kind::Directory => Fate::Stays,
        false if is_linked(attr) && !is_upgraded(site.volume) => Fate::HardLinked,
        _ => Fate::MovesTo(to),
    })
}

/// An amount to which each name adds its share of its file, as fixed-point numbers.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Shares {
    files: u128,
    bytes: u128,
}

impl Shares {
    const ONE: u128 = 1 << 32;

    /// Returns by how much the rounded amount has grown.
    pub fn add(&mut self, attr: &Attr) -> Amount {
        let before = self.amount();
        let names = if is_linked(attr) { u128::from(attr.nlink) } else { 1 };
        self.files += Shares::ONE / names;
        self.bytes += Shares::ONE * u128::from(amount_of(attr).bytes) / names;
        let after = self.amount();
        Amount { files: after.files.saturating_sub(before.files), bytes: after.bytes.saturating_sub(before.bytes) }
    }

    pub fn amount(&self) -> Amount {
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

/// A page may end inside a directory. If its walk is lost then, some names of that directory count twice.
pub(super) fn names_page(site: Site<'_>, after: Option<Gfid>, sets: &BTreeSet<SetId>) -> Result<Reply, Stop> {
    let mut paged = Paged::take(site, &[Area::Claims], after.map_or(Cursor::START, Cursor::at))?;
    let (layout, mut count, mut paths) = (site.map().layout.clone(), 0, Vec::new());
    let mut completed = after.unwrap_or(Walker::START);
    for _ in pages::turns() {
        let Some((dir, _)) = paged.walk.object(site)? else { continue };
        if Some(dir) == after {
            paged.walk.advance();
            continue;
        }
        let Some((_, names)) = paged.walk.names(site)? else {
            completed = dir;
            continue;
        };
        paged.walk.warm(&names);
        for name in names {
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
    let next = (!paged.walk.is_over()).then_some(completed).inspect(|next| paged.keep(site, Cursor::at(*next)));
    Ok(Reply::Names { count, paths, next })
}
