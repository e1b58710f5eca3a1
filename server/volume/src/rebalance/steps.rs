//! What the primary of a set does before it acknowledges a step of a layout change, or the end of a stopped run. Each
//! step can be run again from its start, and an error means that it has to be.

use super::calls::{Call, Reply};
use super::{Site, ask, flush, is_upgraded, xattrs};
use crate::checkpoints;
use crate::namespace::inheritance;
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::elastic::Phase;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_records::effect::{Outcome, Step};
use brickfs_records::handover::{HandoverStep, Image};
use brickfs_records::meta::Meta;
use brickfs_records::set_xattrs::RESIZE_XATTR;
use brickfs_set::directories::touches;
use brickfs_set::{SetEngine, Stop};

/// Does the work of the step that `map` is at, except for its walks over the brick. EAGAIN: transactions have to pass
/// their barriers first.
pub async fn run(site: Site<'_>, map: &VolumeMap) -> Result<(), Stop> {
    match map.layout_change().map(|change| (change.phase, change.root_home)) {
        Some((Phase::Preparing, _)) => prepare(site, map).await,
        Some((Phase::Frozen, root_home)) => freeze(site, map, root_home).await,
        // The old home of the root may not have been able to pass on its last change.
        Some((Phase::Sweeping, _)) => pass_on_root(site, map).await,
        None => end_run(site).await,
    }
}

async fn prepare(site: Site<'_>, map: &VolumeMap) -> Result<(), Stop> {
    // The freeze would have to wait for the recovery scan. After a loss, the scan itself waits for this change.
    if site.volume.lock().settled(site.set)?.is_in_doubt() && !map.is_after_loss() {
        return Err(Stop::UNAVAILABLE);
    }
    // A restored configuration repeats the numbers of steps, so the sweep must not find an old position.
    checkpoints::remove(site, RESIZE_XATTR)?;
    // The root directory of a new brick lacks the group and the default ACL that its children inherit.
    pass_on_root(site, map).await?;
    flush(site.volume, site.set).await.map(drop)
}

async fn pass_on_root(site: Site<'_>, map: &VolumeMap) -> Result<(), Stop> {
    match map.root_home == site.set {
        true => inheritance::pass_on(site.volume, ObjectRef { gfid: Gfid::ROOT, home: site.set }).await,
        false => Ok(()),
    }
}

/// Whether no transaction of this set can still be finished or undone, here or elsewhere.
fn is_quiet(engine: &SetEngine) -> bool {
    let holds_nothing = engine.held().decided_elsewhere(engine.id()).is_empty();
    engine.is_settled() && holds_nothing && engine.coordinator().is_quiet()
}

async fn freeze(site: Site<'_>, map: &VolumeMap, root_home: SetId) -> Result<(), Stop> {
    let life = site.with(|engine, _| if is_quiet(engine) { Ok(engine.life()) } else { Err(Errno::EAGAIN.into()) })?;
    let step = map.elastic.as_ref().map_or(0, |elastic| elastic.step);
    if map.root_home == site.set && root_home != site.set {
        hand_over_root(site, step, root_home).await?;
    } else if map.is_retired(map.root_home) && root_home == site.set {
        let image = site.with(|engine, _| Ok(engine.store().image(&Gfid::ROOT)?))?;
        send_root(site, step, site.set, image).await?;
    }
    if flush(site.volume, site.set).await? == life { Ok(()) } else { Err(Stop::UNAVAILABLE) }
}

/// The root cannot change during the freeze (`Transit::is_root_closed`). The map decides which set is its home, so the
/// copy does no harm if the freeze is lifted.
async fn hand_over_root(site: Site<'_>, step: u64, to: SetId) -> Result<(), Stop> {
    let image = site.with(|engine, _| image_of(engine, &Gfid::ROOT))?;
    let life = flush(site.volume, to).await?;
    send_root(site, step, to, image).await?;
    if flush(site.volume, to).await? == life { Ok(()) } else { Err(Stop::UNAVAILABLE) }
}

async fn send_root(site: Site<'_>, step: u64, to: SetId, mut image: Image) -> Result<(), Stop> {
    let more = if is_upgraded(site.volume) { xattrs::split_off(&mut image) } else { Vec::new() };
    ask(site.volume, to, Call::TakeRoot { step, image }).await?;
    xattrs::send(site, to, xattrs::Owner::Root(step), &more).await
}

/// Whether the set's map is at this step.
pub(super) fn is_at(engine: &SetEngine, step: u64) -> bool {
    engine.transit().map.as_ref().and_then(|map| map.elastic.as_ref()).is_some_and(|elastic| elastic.step == step)
}

/// The image of an object as its next home needs it.
pub(super) fn image_of(engine: &mut SetEngine, gfid: &Gfid) -> Result<Image, Stop> {
    let mut image = engine.store().image(gfid)?;
    let mut meta = Meta::decode(&image.record).map_err(|_| Errno::EIO)?;
    // The ctime that programs see also depends on the local file's, which does not move with it.
    meta.ctime = engine.store().attr(gfid)?.ctime;
    meta.set_spread(engine.id(), meta.subdirs);
    image.record = meta.encode();
    Ok(image)
}

pub(super) fn take_root(site: Site<'_>, step: u64, image: &Image) -> Result<Reply, Stop> {
    site.with(|engine, now| {
        if !is_at(engine, step) {
            return Err(Stop::UNAVAILABLE);
        }
        let settle = HandoverStep::Settle { gfid: Gfid::ROOT, image: Box::new(image.clone()) };
        apply(engine, now, [settle, HandoverStep::Arrive { gfid: Gfid::ROOT, places: Vec::new() }])?;
        Ok(Reply::Done)
    })
}

/// Commits handover steps as one effect.
pub(super) fn apply(
    engine: &mut SetEngine,
    now: Timestamp,
    steps: impl IntoIterator<Item = HandoverStep>,
) -> Result<(), Stop> {
    let effect = engine.commit(None, now, steps.into_iter().map(Step::Handover).collect(), Outcome::default())?;
    touches::note(engine, &effect, true);
    Ok(())
}

/// Whether objects that left this set may not have reached their destinations.
pub(super) fn has_handovers(engine: &SetEngine) -> bool {
    !engine.transit().leaving.is_empty() || engine.coordinator().unflushed_departures().next().is_some()
}

async fn end_run(site: Site<'_>) -> Result<(), Stop> {
    site.with(|engine, _| if has_handovers(engine) { Err(Errno::EAGAIN.into()) } else { Ok(()) })?;
    flush(site.volume, site.set).await.map(drop)
}
