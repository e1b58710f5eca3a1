//! Gives a volume its code back after a configuration from before the option was set has been restored. An operator could choose
//! another code that also fits the bricks, so it is taken from the header of a fragment.

use crate::{Propose, Volume};
use brickfs_cluster::command::Command;
use brickfs_cluster::command::coding::spell;
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use brickfs_common::volume_spec::CODING;
use brickfs_set::SetEngine;
use brickfs_set::replication::shard::Shard as _;
use brickfs_store::fragments::{list, repair};
use brickfs_store::walker::Walker;
use std::path::Path;
use std::time::Duration;
use tokio::time::sleep;

/// The pause after an attempt. The cluster refuses the option until all bricks have reported since the restore.
const PAUSE: Duration = Duration::from_secs(1);

/// Starts the search on a brick that has stored coded data, unless it has begun.
pub fn search(volume: &Volume, engine: &SetEngine, propose: &Propose) {
    let (holdings, set, path) = (engine.coding().holdings().clone(), engine.id(), engine.disk().path().to_owned());
    if !holdings.with(|holdings| holdings.admit_search()) {
        return;
    }
    let (own, propose) = (volume.for_background(), propose.clone());
    let task = async move {
        while own.lock().brick(set).is_some_and(|engine| engine.coding().holdings().is(&holdings))
            && let Some(state) = own.world().volume_state().filter(|state| state.coding.is_none())
        {
            let path = path.clone();
            match own.blocking(move || stored_code(&path, set)).await {
                Ok(Ok(None)) => return holdings.with(|holdings| holdings.note_no_fragments()),
                Ok(Ok(Some(geometry))) => {
                    propose(Command::SetOption {
                        name: state.map.name.clone(),
                        key: CODING.into(),
                        value: spell(geometry),
                    })
                    .await;
                }
                // The status keeps reporting the brick.
                Ok(Err(_)) | Err(_) => {}
            }
            sleep(PAUSE).await;
        }
    };
    volume.world().spawn(Box::pin(task));
}

/// The code of the first readable fragment of the brick's own set.
fn stored_code(brick: &Path, set: SetId) -> Result<Option<Geometry>, Errno> {
    let (mut from, mut failure) = (Some(Walker::START), None);
    while let Some(listing) = from.map(|from| list(brick, set, from)).transpose()? {
        for key in &listing.keys {
            match repair::header(brick, key) {
                Ok(header) => return Ok(Some(header.geometry)),
                // It has never been sealed.
                Err(Errno::ENOENT) => {}
                Err(error) => failure = Some(error),
            }
        }
        from = listing.next;
    }
    failure.map_or(Ok(None), Err)
}
