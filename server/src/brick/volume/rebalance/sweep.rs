//! The last step of a layout change: a set gives the new owners of slots a claim for each of its names in them. After
//! `remove-brick force`, directories whose home was lost first get a new one.

use super::calls::{Call, Presence, Reply};
use super::walk::{Cursor, Walk, dirs_in};
use super::{Site, ask, flush, live_sets, owner, steps};
use crate::brick::records::effect::{Claim, Old, Place};
use crate::brick::records::handover::HandoverStep;
use crate::brick::set::Stop;
use crate::brick::volume::{PeerCall, PeerReply};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use futures::future::try_join_all;

/// Claims that are on their way at once.
const CLAIMS_AT_ONCE: usize = 64;

/// A name whose dentry set has changed.
struct Moved {
    owner: SetId,
    parent: Gfid,
    name: Name,
    claim: Claim,
}

pub async fn run(site: Site<'_>, map: &VolumeMap) -> Result<(), Stop> {
    let Some(previous) = map.previous_layout() else { return Ok(()) };
    let flush_all = async || try_join_all(live_sets(site.volume).into_iter().map(|set| flush(site.volume, set))).await;
    let lives = flush_all().await?;
    if map.is_after_loss() {
        find_new_homes(site, map).await?;
    }
    let (mut walk, mut batch) = (Walk::from(Cursor::START), Vec::new());
    while let Some(found) = walk.next(site)? {
        // A damaged name has been reported, and leads nowhere under either layout.
        for (place, attr) in found.into_iter().filter_map(|found| Some((found.place, found.attr.ok()?))) {
            let (parent, name) = (place.parent(), Name::new(place.name)?);
            let owner = map.layout.dentry_set(&parent, &name);
            let has_moved = owner != previous.dentry_set(&parent, &name) || map.is_after_loss();
            if has_moved && owner != site.set && !map.is_retired(owner) {
                batch.push(Moved { owner, parent, name, claim: Claim { gfid: attr.gfid.0, home: site.set } });
            }
        }
        if batch.len() >= CLAIMS_AT_ONCE {
            try_join_all(batch.drain(..).map(|moved| tell_owner(site, moved))).await?;
        }
    }
    try_join_all(batch.into_iter().map(|moved| tell_owner(site, moved))).await?;
    // A set that has restarted meanwhile may have lost claims, and this one may have got names back.
    if flush_all().await? == lives { Ok(()) } else { Err(Stop::UNAVAILABLE) }
}

/// One message is enough in the usual case, where the owner knows nothing of the name. If the object has lost the
/// name meanwhile, the claim is harmless, because the home denies it. It is withdrawn all the same: the directory may be
/// gone too, and then nothing else would remove it.
async fn tell_owner(site: Site<'_>, moved: Moved) -> Result<(), Stop> {
    let Moved { owner, parent, name, claim } = moved;
    if site.with(|engine, _| Ok(engine.held().object_holder(&Gfid(claim.gfid)).is_none()))? {
        let reclaim = PeerCall::Reclaim { place: Place::new(parent, &name), old: Old::Absent, claim };
        if let PeerReply::Done = site.volume.peer(owner, reclaim).await? {
            let has_name = site.with(|engine, _| {
                engine.store().bears(&Gfid(claim.gfid), &parent, name.as_bytes()).map_err(Stop::from)
            })?;
            return if has_name { Ok(()) } else { owner::withdraw(site.volume, owner, (parent, &name), claim).await };
        }
    }
    owner::install(site.volume, owner, (parent, &name), claim).await
}

/// The first set that has a copy of a lost directory becomes its home, so the files below it keep their paths.
async fn find_new_homes(site: Site<'_>, map: &VolumeMap) -> Result<(), Stop> {
    let mut result = Ok(());
    for bucket in 0..=u8::MAX {
        for dir in dirs_in(site, bucket)?.into_iter().filter(|dir| *dir != Gfid::ROOT) {
            if site.with(|engine, _| Ok(engine.store().meta(&dir).is_ok_and(|meta| map.is_retired(meta.home))))? {
                // Goes on after an error, because other sets wait for the directories that this one takes.
                result = result.and(find_new_home(site, dir).await);
            }
        }
    }
    result
}

async fn find_new_home(site: Site<'_>, gfid: Gfid) -> Result<(), Stop> {
    let mut first_copy = None;
    for set in live_sets(site.volume) {
        match ask(site.volume, set, Call::Remains { dir: gfid }).await? {
            Reply::Presence(Presence::Home) if set == site.set => return Ok(()),
            Reply::Presence(Presence::Home) => {
                return site
                    .with(|engine, now| steps::apply(engine, now, [HandoverStep::Redirect { gfid, home: set }]));
            }
            Reply::Presence(Presence::Copy) => first_copy = first_copy.or(Some(set)),
            _ => {}
        }
    }
    match first_copy {
        Some(set) if set == site.set => {
            site.with(|engine, now| steps::apply(engine, now, [HandoverStep::Arrive { gfid, places: Vec::new() }]))
        }
        Some(_) => Err(Errno::EAGAIN.into()),
        // No copy has a name. The recovery scan moves what is in it to lost+found.
        None => Ok(()),
    }
}

pub(super) fn answer_remains(site: Site<'_>, dir: &Gfid) -> Result<Presence, Stop> {
    site.with(|engine, _| {
        let Some((parent, name)) = engine.disk().dir_place(dir)? else { return Ok(Presence::Absent) };
        Ok(match engine.store().entry(&parent, &name)?.filter(|meta| meta.gfid == *dir) {
            Some(meta) if meta.home == engine.id() => Presence::Home,
            Some(_) if parent == Gfid::ROOT || engine.disk().dir_place(&parent)?.is_some() => Presence::Copy,
            _ => Presence::Absent,
        })
    })
}
