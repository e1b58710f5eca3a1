//! Gives the parts of a striped file the project of its head, so that they count for its quota.

use super::pieces::{self, Action, Found};
use super::resize::moved_meanwhile;
use crate::{State, Volume};
use brickfs_common::fop::ObjectRef;
use brickfs_common::stripes::{is_partial, piece_of};
use brickfs_records::effect::Step;
use brickfs_set::Stop;
use futures::future::try_join_all;

/// For a round of tagging. `Retry` while the file is being widened, because its new parts may get the old project.
pub async fn tag_parts_of(volume: &Volume, piece: ObjectRef) -> Result<(), Stop> {
    let Some(stripes) = volume.stripes() else { return Ok(()) };
    let file = if piece_of(piece.gfid) == 0 { piece } else { stripes.file_of(piece) };
    match pieces::find(volume, file).await? {
        Some(head) if head.record.intent.is_some() => Err(Stop::UNAVAILABLE),
        Some(head) if is_partial(&head.attr) => tag_parts(volume, head.object(), head.attr.project).await,
        _ => Ok(()),
    }
}

/// Tags the parts that have another project, and syncs them.
pub(super) async fn tag_parts(volume: &Volume, file: ObjectRef, to: u32) -> Result<(), Stop> {
    let Some(stripes) = volume.stripes() else { return Ok(()) };
    let parts = pieces::find_parts(volume, stripes, file).await?;
    let wrong: Vec<Found> = parts.into_iter().flatten().filter(|part| part.attr.project != to).collect();
    // A primary that was replaced meanwhile would otherwise undo what a later round has done.
    if !wrong.is_empty() && pieces::look(volume, file).await?.is_none_or(|head| head.attr.project != to) {
        return Err(Stop::UNAVAILABLE);
    }
    let asked: Vec<_> =
        wrong.iter().map(|it| pieces::ask(volume, it.object(), Action::Tag { from: it.attr.project, to })).collect();
    try_join_all(asked).await.map(drop).map_err(moved_meanwhile)
}

/// Answers `Action::Tag`.
pub(super) fn tag_part(state: &mut State, part: &Found, from: u32, to: u32) -> Result<(), Stop> {
    match part.attr.project {
        project if project == to => Ok(()),
        project if project == from => {
            pieces::commit(state, part.attr.home, Step::Tag { gfid: part.attr.gfid.0, project: to })
        }
        _ => Err(Stop::UNAVAILABLE),
    }
}
