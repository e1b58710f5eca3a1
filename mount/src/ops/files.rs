//! Opening, creating and closing files.

use crate::changes::{History, Operation};
use crate::fs::Fs;
use crate::kernel::{Creating, Opened, Told};
use crate::promise::wait_for;
use crate::state::{Answered, Reopen, State, plain_open};
use crate::tables::handles::OpenFile;
use crate::tables::{Asked, object_of};
use brickfs_client::task::spawn;
use brickfs_client::volume::Caller;
use brickfs_common::attr::{Attr, SetAttr};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef};
use std::sync::Arc;
use std::time::Duration;

/// Whether a file with these flags is only read, through the page cache.
fn is_for_reading(flags: i32) -> bool {
    flags & (libc::O_ACCMODE | libc::O_DIRECT | libc::O_TRUNC) == libc::O_RDONLY
}

impl Fs {
    /// Opens a file: under its lease if it is only read, or else on its server.
    pub async fn open(self: &Arc<Self>, caller: Caller, ino: u64, flags: i32) -> Result<Opened, Errno> {
        let object = self.with(|state| {
            let object = state.object(ino)?;
            state.reinstate(ino)?;
            state.tables.opens(&object.gfid);
            state.opens_for_reading = is_for_reading(flags);
            Ok::<_, Errno>(object)
        })?;
        if is_for_reading(flags)
            && let Some(hit) = self.consult(None, &plain_open(object)).await
            && let Some(opened) = self.with(|state| state.open_locally(caller, (ino, object), flags, &hit))
        {
            return Ok(opened);
        }
        let truncates = flags & libc::O_TRUNC != 0;
        let (is_written, is_held, is_watched) = self.with(|state| {
            let is_watched = state.tables.readers.is_watched(&object.gfid);
            (
                !truncates && state.is_written(object.gfid),
                !truncates && state.holds.open_again(&object.gfid),
                is_watched,
            )
        });
        let reads_pages = OpenFile::new(object, flags, caller).is_cached() && flags & libc::O_ACCMODE != libc::O_WRONLY;
        let opened = match is_held {
            true if reads_pages && !is_written => self.reopen(caller, (ino, object), flags).await?,
            true => self.with(|state| state.add_descriptor(caller, object, flags)),
            false => self.open_on_server(caller, (ino, object), flags, !is_written && !truncates).await?,
        };
        // A drop for the readers must not run beside a writer. A truncation cannot wait for it (`state::pages`).
        if is_watched && !truncates && !opened.file.is_read_only {
            wait_for(self.with(|state| state.after_drops(ino))).await;
        }
        if is_written { self.keep_written_pages(caller, ino, opened).await } else { Ok(opened) }
    }

    async fn open_on_server(
        self: &Arc<Self>,
        caller: Caller,
        (ino, object): (u64, ObjectRef),
        flags: i32,
        revalidates: bool,
    ) -> Result<Opened, Errno> {
        self.with(|state| state.make_room_to_open())?;
        let (truncate, writes) = (flags & libc::O_TRUNC != 0, flags & libc::O_ACCMODE != libc::O_RDONLY);
        if truncate {
            self.barrier(caller, Operation::Resize(ino)).await?;
            self.with(|state| state.tables.changed(ino));
        }
        let wants_content = is_for_reading(flags) && self.with(|state| state.tables.may_fetch_ahead(ino));
        let answered =
            self.call(caller, Fop::Open { object, truncate, writes, wants_descriptor: false, wants_content }).await?;
        self.with(|state| {
            answered.reply.result.clone().inspect_err(|errno| state.note_failure(ino, *errno))?;
            state.holds.opened(object);
            Ok(state.open_as_answered(caller, (ino, object), flags, (&answered, revalidates)))
        })
    }

    /// Opens a file that its server already counts as open.
    async fn reopen(
        self: &Arc<Self>,
        caller: Caller,
        (ino, object): (u64, ObjectRef),
        flags: i32,
    ) -> Result<Opened, Errno> {
        if let Reopen::Done(opened) = self.with(|state| state.reopen(caller, (ino, object), flags)) {
            return Ok(opened);
        }
        let answered = self.call(caller, Fop::GetAttr { object }).await?;
        if let Err(errno @ (Errno::EIO | Errno::EINTR)) = answered.reply.result {
            self.with(|state| state.let_go(object));
            return Err(errno);
        }
        let (opened, is_written) = self.with(|state| {
            let is_written = state.is_written(object.gfid);
            (state.open_as_answered(caller, (ino, object), flags, (&answered, !is_written)), is_written)
        });
        if is_written { self.keep_written_pages(caller, ino, opened).await } else { Ok(opened) }
    }

    /// Completes the open of a file that this mount is writing. Its pages are dropped only if another mount has changed it.
    /// The mount does that itself, because the kernel would not say when it is done, and the next open may rely on it.
    async fn keep_written_pages(self: &Arc<Self>, caller: Caller, ino: u64, opened: Opened) -> Result<Opened, Errno> {
        let object = opened.file.object;
        let answered = self.call(caller, Fop::GetAttr { object }).await?;
        let refresh = self.with(|state| {
            let heard =
                Some(state.hear(&answered)).filter(|heard| heard.others != 0 && state.is_written(object.gfid))?;
            if state.is_stale(object.gfid, heard) {
                state.outdate(ino, object.gfid);
            }
            Some(state.refresh((ino, object.gfid), heard))
        });
        let Some(refresh) = refresh else { return Ok(opened) };
        wait_for(refresh).await;
        Ok(Opened { keeps_pages: true, ..opened })
    }

    /// Creates a file and opens it.
    pub async fn create(
        self: &Arc<Self>,
        caller: Caller,
        name: &[u8],
        creating: Creating,
    ) -> Result<(Told, Opened), Errno> {
        let Creating { parent, perm, umask, flags } = creating;
        self.with(|state| state.make_room_to_open())?;
        let (exclusive, truncate) = (flags & libc::O_EXCL != 0, flags & libc::O_TRUNC != 0);
        let making = Making::File { open: true, exclusive, truncate };
        let answered = self.send_make(caller, (parent, name), (making, perm, umask)).await?;
        if answered.reply.result == Err(Errno::EEXIST) && !exclusive {
            // Another mount has created it. On this error the kernel walks the path again, and checks the permissions.
            self.with(|state| state.pins.note_stale(caller.pid, self.host.now()));
            return Err(Errno::ESTALE);
        }
        let (object, Asked { at, is_predicted, .. }) = (object_of(answered.attr()?), answered.asked);
        self.with(|state| state.hold_with_entry(object, &answered));
        let entered = self.enter_created(caller, (parent, name), answered, truncate).await;
        self.with(|state| {
            let told = entered.inspect_err(|_| state.let_go(object))?;
            let opened @ Opened { file, .. } = state.add_descriptor(caller, object, flags);
            if !file.is_read_only && file.is_cached() && !file.sync && !is_predicted {
                state.tables.made_file(told.ino, (opened.handle, caller.pid), told.attr.clone(), at);
            }
            Ok((told, opened))
        })
    }

    async fn enter_created(
        self: &Arc<Self>,
        caller: Caller,
        name: (u64, &[u8]),
        answered: Answered,
        truncates: bool,
    ) -> Result<Told, Errno> {
        let gfid = answered.attr()?.gfid;
        let busy = |state: &mut State| Some(state.tables.ino(&gfid)).filter(|ino| state.changes.is_busy(*ino));
        if let Some(ino) = truncates.then(|| self.with(busy)).flatten() {
            // Another mount has just given this name to a file with queued writes. They may land after the truncation.
            self.set_attr(caller, (ino, None), SetAttr { size: Some(0), ..SetAttr::default() }).await?;
        }
        self.enter(caller, name, answered).await
    }

    /// Creates and opens a file without a name (O_TMPFILE).
    pub async fn create_unnamed(self: &Arc<Self>, caller: Caller, creating: Creating) -> Result<(Told, Opened), Errno> {
        let Creating { parent, perm, umask, flags } = creating;
        // A random name spreads these files over the sets by their weights.
        let (parent, name) = self.named(parent, self.host.random().to_string().as_bytes())?;
        self.with(|state| state.make_room_to_open())?;
        let answered = self.call(caller, Fop::Make { parent, name, making: Making::UnnamedFile, perm, umask }).await?;
        let attr = answered.attr()?;
        Ok(self.with(|state| {
            state.hold_with_entry(object_of(attr), &answered);
            state.copy_ups.begin(attr.gfid);
            let ino = state.tables.enter_unnamed(attr, answered.asked);
            // The kernel subtracts one link from a new temporary file.
            let told = Told { ino, attr: Attr { nlink: 1, ..attr.clone() }, ttl: Duration::ZERO };
            (told, state.add_descriptor(caller, object_of(attr), flags))
        }))
    }

    /// A process closes a descriptor. This waits for the file's writes, releases the process's locks, and returns the
    /// descriptor's error.
    pub async fn flush(self: &Arc<Self>, caller: Caller, (ino, handle): (u64, u64), owner: u64) -> Result<(), Errno> {
        if self.with(|state| state.is_broken(handle)) {
            if let Ok(object) = self.object(ino) {
                self.release_locks(caller, (ino, object), owner).await;
            }
            return Err(Errno::EIO);
        }
        let file = self.with(|state| {
            state.tables.closed(ino, handle);
            state.file(handle).inspect(|file| state.queue_times(file.object.gfid))
        });
        let waited = self.barrier(caller, Operation::Close(ino)).await;
        let Ok(OpenFile { object, .. }) = file else { return waited };
        if waited.is_err() {
            // The process was killed or has timed out. The descriptor keeps its error, and the locks stay until everything is written.
            let fs = self.clone();
            spawn(async move {
                fs.barrier(caller.unattended(), Operation::Close(ino)).await.ok();
                fs.release_locks(caller, (ino, object), owner).await;
            });
            return waited;
        }
        let session = self.backend.session();
        if self.with(|state| state.changes.is_file_in_doubt(object.gfid, session)) {
            let reply = self.call(caller, Fop::GetAttr { object }).await?.reply;
            self.with(|state| {
                let lost = state.changes.resolve_doubt(object.gfid, &reply, History { session, ..state.history() });
                state.forget_lost(lost);
            });
        }
        let result = self.with(|state| {
            state.note_written(ino);
            state.changes.end_close(handle)
        });
        if let Err(errno) = result {
            tracing::warn!(gfid = %object.gfid, pid = caller.pid, "written data is lost, and close reports it, which shells ignore: {errno}");
        }
        self.release_locks(caller, (ino, object), owner).await;
        result
    }

    /// The last close of a descriptor. No program waits for it.
    pub async fn release(self: &Arc<Self>, ino: u64, handle: u64) {
        self.with(|state| {
            state.note_released(handle);
            state.note_used(ino, handle);
        });
        self.barrier(Caller::default(), Operation::Close(ino)).await.ok();
        self.with(|state| {
            super::locks::release_remaining(state, handle);
            state.remove_descriptor(ino, handle);
        });
    }
}
