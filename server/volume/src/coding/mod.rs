//! Erasure coding of idle file data. `docs/internals/coding.md` explains the protocol and why a crash loses nothing.
//!
//! ```text
//!            store fragments ─▶ map ─▶ sync ─▶ punch
//!   plain ───────────────────────────────────────────▶ coded
//!         ◀───────────────────────────────────────────
//!            unmap ◀─ sync ◀─ write the row back
//! ```
//!
//! | module | job |
//! |---|---|
//! | `calls` | what a primary asks of the bricks of its group, and their answers |
//! | `term` | a primary's right to change rows, which ends with its epoch |
//! | `gather`, `reading` | restore coded rows from fragments, and merge them with the plain ones |
//! | `coder`, `thaw` | the two directions above |
//! | `collector` | deletes the fragments that nothing refers to |
//! | `keepers` | finds the images and other trees that still refer to fragments |
//! | `frozen` | lets a mounted snapshot read the live volume's fragments |
//! | `rebuild` | the task of each brick that verifies its own fragments, and restores them |
//! | `worker` | the background task that decides what comes next |

mod calls;
mod coder;
mod collector;
mod frozen;
mod gather;
mod keepers;
mod reading;
mod rebuild;
mod term;
mod thaw;
mod worker;

pub(crate) use calls::serve;
pub use calls::{Ask, Call, Reply};
pub(crate) use gather::UNRESTORABLE;
pub(crate) use reading::read;
pub use rebuild::{keep_fragments, scrub};
pub(crate) use thaw::start_thaws;

use crate::Volume;

/// Gives the sets the volume's settings, and starts a worker for each that is led here. Call it every second.
pub fn tick(volume: &Volume) {
    let Some(settings) = volume.world().volume_state().and_then(|it| it.coding) else { return };
    let state = &mut *volume.lock();
    state.bricks().for_each(|engine| engine.configure_coding(settings));
    for set in Vec::from_iter(state.open_sets().map(|engine| engine.id())) {
        worker::start(volume, state, set);
        start_thaws(volume, state, set);
    }
}

/// Whether the sets that are led here have nothing to code, thaw or collect, and the bricks nothing to restore.
pub fn is_idle(volume: &Volume) -> bool {
    let Some(settings) = volume.world().volume_state().and_then(|it| it.coding) else { return true };
    let state = &mut *volume.lock();
    state.bricks().all(|engine| engine.coding().holdings().with(|holdings| holdings.is_idle()))
        && state.open_sets().all(|engine| engine.coding().settings() == Some(settings) && engine.coding().is_idle())
}
