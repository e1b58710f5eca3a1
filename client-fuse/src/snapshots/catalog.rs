//! The snapshots that the volume shows now. The servers send their list with the volume's map.

use brickfs_client::volume::Volume;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::VolumeId;
use brickfs_common::snapshot::browsing::{Listed, SNAPSHOT_LIST, decode};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::UNIX_EPOCH;

/// One version of the list.
pub struct List {
    /// The oldest first.
    pub snapshots: Vec<Listed>,
    /// When this mount first saw it.
    pub changed: Timestamp,
    text: String,
}

/// Decodes each version of the list once.
pub struct Catalog {
    live: Volume,
    last: Mutex<Option<Arc<List>>>,
}

impl Catalog {
    pub fn new(live: Volume) -> Catalog {
        Catalog { live, last: Mutex::default() }
    }

    /// ESTALE while the option `snapshot-directory` is off.
    pub fn list(&self) -> Result<Arc<List>, Errno> {
        let map = self.live.map();
        let text = map.options.get(SNAPSHOT_LIST).ok_or(Errno::ESTALE)?;
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        last.take_if(|list| list.text != *text);
        let decode = || {
            let changed = Timestamp::default().after(UNIX_EPOCH.elapsed().unwrap_or_default());
            Arc::new(List { snapshots: decode(text), changed, text: text.clone() })
        };
        Ok(last.get_or_insert_with(decode).clone())
    }

    /// ESTALE if the snapshot is no longer shown.
    pub fn find(&self, id: VolumeId) -> Result<Listed, Errno> {
        self.list()?.snapshots.iter().find(|it| it.id == id).cloned().ok_or(Errno::ESTALE)
    }
}
