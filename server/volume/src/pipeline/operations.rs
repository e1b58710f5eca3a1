//! The execute stage of the pipeline: maps each operation of the protocol to the function that performs it.

use super::finish;
use crate::data::ranges::Span;
use crate::data::{disks, file_io, fsync, mirror_queries, ranges, truncation};
use crate::namespace::{attrs, file_handles, inheritance, link, listing, lookup, make, remove, rename};
use crate::quotas::surveys;
use crate::replication::retried_writes;
use crate::request::{Ask, Outcome, Progress, Ran, Request, from_reply, running, with_others};
use crate::sessions::{locks, writeback};
use crate::stripes::route;
use crate::{Volume, done};
use brickfs_common::errno::Errno;
use brickfs_common::file_handles::queried_inode;
use brickfs_common::fop::{Fop, FopReply, Making};
use brickfs_common::quota::report::queried_object;
use brickfs_common::snapshot::queries::{SharedQuery, is_damage_query};
use brickfs_records::effect::Outcome as StoredResult;
use brickfs_set::Retry;

/// Runs a new request as far as it can go without waiting.
pub fn execute(volume: &Volume, ask: Ask, fop: Fop) -> Progress {
    if let Some(outcome) = locks::run_locks(volume, &ask, &fop) {
        return outcome.map(from_reply);
    }
    if let Some(ino) = queried_inode(&fop) {
        return file_handles::find_inode(volume, &ask, ino).into();
    }
    if let Some(object) = queried_object(&fop) {
        let volume = volume.clone();
        return Outcome::Waiting(Box::pin(
            async move { surveys::answer_query(&volume, ask.asker.request, object).await },
        ));
    }
    if let Some(query) = SharedQuery::of(&fop) {
        return Outcome::Waiting(Box::pin(mirror_queries::shared(volume.clone(), ask, query)));
    }
    if is_damage_query(&fop) {
        return Outcome::Reply(mirror_queries::damage(volume, ask));
    }
    if let Some(truncation) = truncation::long_truncation(volume, &ask, &fop) {
        let handle = volume.clone();
        return running::start(volume, ask.asker, async move {
            truncation::shrink(&handle, &ask, truncation).await?;
            if route::is_striped(&handle, &fop) {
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
    let (volume, asker) = (request.volume.clone(), request.ask().asker);
    running::start(&request.volume, asker, async move {
        retried_writes::check(&volume, asker, &fop, &result).await?;
        inheritance::answer_again(&volume, &fop, asker.request, &result).await
    })
}

/// Operations on one object at its home.
fn run_at_once(volume: &Volume, ask: &Ask, fop: &Fop) -> Option<Progress> {
    let (asker, request) = (ask.asker, ask.asker.request);
    if matches!(fop, Fop::SyncFs) {
        return Some(fsync::sync_fs(volume, request, ask.set));
    }
    let mut state = volume.lock();
    let result = match fop {
        Fop::GetAttr { object } => {
            attrs::get_attr(&mut state, request, *object).map(|reply| with_others(&mut state, asker.client, reply))
        }
        Fop::ReadLink { object } => {
            state.set(object.home).and_then(|home| attrs::read_link(home.store(), request, *object))
        }
        Fop::Open { object, truncate, writes, wants_content, .. } => {
            if *writes {
                writeback::note_open(&mut state, ask, object.gfid);
            }
            let opened = file_io::open_file(&mut state, ask, *object, *truncate);
            let opened = opened.map(|reply| with_others(&mut state, asker.client, reply));
            opened.map(|reply| if *wants_content { file_io::with_content(&mut state, ask, reply) } else { reply })
        }
        Fop::Release { object } => Ok(file_io::release(&mut state, asker, *object)),
        Fop::Read { object, offset, size, .. } => {
            return Some(file_io::read(volume, &mut state, ask, *object, (*offset, *size)));
        }
        Fop::Write { object, offset, data, flags } => {
            let written = writeback::check_unchanged(&mut state, ask, *object)
                .and_then(|()| file_io::write(&mut state, (asker, ask.queued), *object, *offset, data, *flags));
            // The next queued change of the file names its ctime.
            let attr = ask.queued.and_then(|_| state.attr_at_home(*object).ok());
            written.map(|reply| FopReply { attr: attr.or(reply.attr), ..reply })
        }
        Fop::Fallocate { object, mode, offset, length } => {
            ranges::fallocate(&mut state, ask, *object, *mode, (*offset, *length))
        }
        Fop::CopyRange { object, offset, source, source_offset, length } => {
            let target = Span { object: *object, offset: *offset };
            ranges::copy_range(&mut state, ask, target, Span { object: *source, offset: *source_offset }, *length)
        }
        Fop::Seek { object, offset, whence } => {
            state.set(object.home).and_then(|home| ranges::seek(home.store(), request, *object, *offset, *whence))
        }
        Fop::StatFs => disks::stat_fs(&mut state, request),
        Fop::GetXattr { object, name } => {
            state.set(object.home).and_then(|home| attrs::get_xattr(home.store(), request, *object, name))
        }
        Fop::ListXattr { object } => {
            state.set(object.home).and_then(|home| attrs::list_xattr(home.store(), request, *object))
        }
        Fop::Renew => Ok(done(request)),
        _ => return None,
    };
    Some(result.into())
}

/// Operations that may concern several sets.
async fn run(volume: &Volume, ask: Ask, fop: Fop) -> Ran {
    match fop {
        Fop::LookupOpen { parent, name, wants_content } => {
            let found = lookup::lookup(volume, ask, parent, &name).await?;
            let mut state = volume.lock();
            let reply = file_io::open_found(&mut state, &ask, found);
            if let Some(attr) = reply.attr.as_ref().filter(|_| reply.opened && !wants_content) {
                writeback::note_open(&mut state, &ask, attr.gfid);
            }
            let reply = if reply.opened { with_others(&mut state, ask.asker.client, reply) } else { reply };
            Ok(if wants_content && reply.opened { file_io::with_content(&mut state, &ask, reply) } else { reply })
        }
        Fop::SetXattr { object, name, value, flags } => {
            attrs::change_xattr(volume, ask, object, &name, Some(&value), flags).await
        }
        Fop::RemoveXattr { object, name } => attrs::change_xattr(volume, ask, object, &name, None, 0).await,
        Fop::ReadDir { directory, after, limit, plus } => {
            Ok(listing::read_dir(volume, ask, directory, after, (limit, plus)).await?)
        }
        make @ Fop::Make { making: Making::File { open: true, .. } | Making::UnnamedFile, .. } => {
            let made = run_names(volume, ask, make).await?;
            let mut state = volume.lock();
            let is_here = made.attr.as_ref().is_some_and(|attr| state.is_here(attr.home));
            Ok(if is_here { with_others(&mut state, ask.asker.client, made) } else { made })
        }
        other => run_names(volume, ask, other).await,
    }
}

/// Operations on names, and changes of attributes.
pub async fn run_names(volume: &Volume, ask: Ask, fop: Fop) -> Ran {
    match fop {
        Fop::Lookup { parent, name } => lookup::lookup(volume, ask, parent, &name).await,
        Fop::Make { parent, name, making, perm, umask } => {
            make::make(volume, ask, parent, &name, making, (perm, umask)).await
        }
        Fop::Unlink { parent, name } => remove::unlink(volume, ask, parent, &name).await,
        Fop::Rmdir { parent, name } => remove::rmdir(volume, ask, parent, &name).await,
        Fop::Rename { parent, name, new_parent, new_name, flags } => {
            rename::rename(volume, ask, (parent, &name), (new_parent, &new_name), flags).await
        }
        Fop::SetAttr { object, set } => attrs::set_attr(volume, ask, object, set).await,
        Fop::Link { object, new_parent, new_name } => link::link(volume, ask, object, new_parent, &new_name).await,
        _ => Err(Errno::EOPNOTSUPP.into()),
    }
}
