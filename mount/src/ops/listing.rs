//! Listing directories.

use crate::changes::Operation;
use crate::fs::Fs;
use crate::kernel::Listing;
use crate::prefetch::Action;
use crate::state::Fill;
use crate::tables::dir_stream::PageRequest;
use brickfs_client::task::spawn;
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::Fop;
use std::sync::Arc;

impl Fs {
    /// Opens a directory.
    pub fn open_dir(self: &Arc<Self>, ino: u64) -> Result<u64, Errno> {
        self.with(|state| state.open_dir(ino))
    }

    /// Prepares a directory for `list`, if an earlier process has opened it. The kernel's offset says where it continues.
    pub fn restore_dir(self: &Arc<Self>, ino: u64, handle: u64) {
        self.with(|state| state.restore_dir(ino, handle));
    }

    /// Closes a directory.
    pub fn release_dir(self: &Arc<Self>, handle: u64) {
        self.with(|state| state.close_dir(handle));
    }

    /// Lists a directory after an offset, with attributes if the flag is set. The caller finishes the reply.
    pub async fn list(
        self: &Arc<Self>,
        caller: Caller,
        handle: u64,
        from: (u64, bool),
        reply: &mut dyn Listing,
    ) -> Result<(), Errno> {
        let mut filling = self.with(|state| state.begin_listing(handle, from))?;
        loop {
            let Fill { requests, page } = self.with(|state| state.fill(&mut filling, reply))?;
            if !requests.is_empty() {
                self.barrier(caller, Operation::List).await?;
            }
            for (request, fop) in requests {
                spawn(self.clone().fetch_page(caller, handle, request, fop));
            }
            let Some(page) = page else { return Ok(()) };
            page.await?;
        }
    }

    /// It may outlive the reply that it was started for.
    async fn fetch_page(self: Arc<Self>, caller: Caller, handle: u64, request: PageRequest, fop: Fop) {
        let directory = fop.objects()[0].filter(|directory| request.after == 0 && request.set == directory.home);
        let cached = self.consult(Some(request.set), &fop).await;
        let is_miss = cached.is_none();
        let add = async {
            let page = match cached {
                Some(page) => page,
                None => self.call_at(Some(request.set), caller, fop).await.ok()?,
            };
            self.with(|state| state.add_page(handle, request, page));
            Some(())
        };
        let prefetch = async { directory.map(|directory| self.observe(caller, (Action::List, directory), is_miss)) };
        futures::future::join(add, prefetch).await;
    }
}
