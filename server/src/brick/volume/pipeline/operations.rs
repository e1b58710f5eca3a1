//! The execute stage of the pipeline: maps each operation of the protocol to the function that performs it.

use super::{Ask, Progress, Ran, Request, Retry, finish, from_reply, running};
use crate::brick::effect::Outcome as StoredResult;
use crate::brick::volume::fsync;
use crate::brick::volume::ranges::Span;
use crate::brick::volume::stripes::gate;
use crate::brick::volume::{Volume, done};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making};

/// Runs a new request as far as it can go without waiting.
pub fn execute(volume: &Volume, ask: Ask, fop: Fop) -> Progress {
    if let Some(outcome) = volume.run_locks(&ask, &fop) {
        return outcome.map(from_reply);
    }
    if let Some(truncation) = volume.long_truncation(&ask, &fop) {
        let handle = volume.clone();
        return running::start(volume, ask.asker, async move {
            handle.shrink(&ask, truncation).await?;
            if gate::is_striped(&handle, &fop) {
                return Err(Retry::Unavailable.into());
            }
            match run_at_once(&handle, &ask, &fop) {
                Some(progress) => finish(&handle, progress).await,
                None => run(&handle, ask, fop).await,
            }
        });
    }
    run_at_once(volume, &ask, &fop).unwrap_or_else(|| {
        let handle = volume.clone();
        running::start(volume, ask.asker, async move { run(&handle, ask, fop).await })
    })
}

/// Answers a request that has run before from its stored result.
pub fn repeat(request: &Request, fop: Fop, result: StoredResult) -> Progress {
    let (volume, number) = (request.volume.clone(), request.number());
    running::start(
        &request.volume,
        request.ask().asker,
        async move { volume.answer_again(&fop, number, &result).await },
    )
}

/// Operations on one object at its home.
fn run_at_once(volume: &Volume, ask: &Ask, fop: &Fop) -> Option<Progress> {
    let (asker, request) = (ask.asker, ask.asker.request);
    match fop {
        Fop::Fsync { object, data_only } => return Some(fsync::fsync(volume, request, *object, *data_only)),
        Fop::Write { object, offset, data, flags } if flags.sync => {
            return Some(fsync::write_through(volume, asker, *object, *offset, data, *flags));
        }
        _ => {}
    }
    let mut state = volume.lock();
    if let Fop::Fallocate { object, .. } | Fop::CopyRange { object, .. } = fop {
        // Also where it fails: a part may stay.
        state.clients.changers.note(asker.client, &object.gfid);
    }
    let result = match fop {
        Fop::GetAttr { object } => state.get_attr(request, *object).map(|reply| state.with_others(asker.client, reply)),
        Fop::ReadLink { object } => state.read_link(request, *object),
        Fop::Open { object, truncate, wants_descriptor, wants_content, .. } => {
            let opened = state.open_file(ask, *object, *truncate, *wants_descriptor);
            let opened = opened.map(|reply| state.with_others(asker.client, reply));
            opened.map(|reply| if *wants_content { state.with_content(ask, reply) } else { reply })
        }
        Fop::Release { object } => Ok(state.release(asker, *object)),
        Fop::Read { object, offset, size, wants_descriptor } => {
            return Some(state.read(request, *object, (*offset, *size), *wants_descriptor));
        }
        Fop::Write { object, offset, data, flags } => state.write(asker, *object, *offset, data, *flags),
        Fop::Fallocate { object, mode, offset, length } => state.fallocate(ask, *object, *mode, (*offset, *length)),
        Fop::CopyRange { object, offset, source, source_offset, length } => {
            let target = Span { object: *object, offset: *offset };
            state.copy_range(ask, target, Span { object: *source, offset: *source_offset }, *length)
        }
        Fop::Seek { object, offset, whence } => state.seek(request, *object, *offset, *whence),
        Fop::StatFs => state.stat_fs(request),
        Fop::GetXattr { object, name } => state.get_xattr(request, *object, name),
        Fop::ListXattr { object } => state.list_xattr(request, *object),
        Fop::Renew => Ok(done(request)),
        _ => return None,
    };
    Some(result.into())
}

/// Operations that may concern several sets.
async fn run(volume: &Volume, ask: Ask, fop: Fop) -> Ran {
    match fop {
        Fop::LookupOpen { parent, name, wants_content } => {
            let found = volume.lookup(ask, parent, &name).await?;
            let mut state = volume.lock();
            let reply = state.open_found(&ask, found, wants_content);
            let reply = if reply.opened { state.with_others(ask.asker.client, reply) } else { reply };
            Ok(if wants_content && reply.opened { state.with_content(&ask, reply) } else { reply })
        }
        Fop::SetXattr { object, name, value, flags } => {
            volume.change_xattr(ask, object, &name, Some(&value), flags).await
        }
        Fop::RemoveXattr { object, name } => volume.change_xattr(ask, object, &name, None, 0).await,
        Fop::ReadDir { directory, after, limit, plus } => {
            Ok(volume.read_dir(ask.asker.request, ask.set, directory, after, (limit, plus)).await?)
        }
        make @ Fop::Make { making: Making::File { open: true, .. }, .. } => {
            let made = run_names(volume, ask, make).await?;
            let state = volume.lock();
            let is_here = made.attr.as_ref().is_some_and(|attr| state.is_here(attr.home));
            Ok(if is_here { state.with_others(ask.asker.client, made) } else { made })
        }
        other => run_names(volume, ask, other).await,
    }
}

/// Operations on names, and changes of attributes.
pub async fn run_names(volume: &Volume, ask: Ask, fop: Fop) -> Ran {
    match fop {
        Fop::Lookup { parent, name } => volume.lookup(ask, parent, &name).await,
        Fop::Make { parent, name, making, perm, umask } => volume.make(ask, parent, &name, making, (perm, umask)).await,
        Fop::Unlink { parent, name } => volume.unlink(ask, parent, &name).await,
        Fop::Rmdir { parent, name } => volume.rmdir(ask, parent, &name).await,
        Fop::Rename { parent, name, new_parent, new_name, flags } => {
            volume.rename(ask, (parent, &name), (new_parent, &new_name), flags).await
        }
        Fop::SetAttr { object, set } => volume.set_attr(ask, object, set).await,
        Fop::Link { object, new_parent, new_name } => volume.link(ask, object, new_parent, &new_name).await,
        _ => Err(Errno::EOPNOTSUPP.into()),
    }
}
