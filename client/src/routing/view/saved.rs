//! Copies the view to the client's `Records`, so that a successor depends on no particular node.

use super::{Known, VolumeView};
use crate::records::{Records, Table};
use crate::routing::placement::Lead;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, NodeId, SetId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLock};

#[derive(Serialize, Deserialize)]
struct Servers {
    applied: u64,
    map_json: String,
    nodes: BTreeMap<NodeId, Vec<String>>,
    identity_path: Option<PathBuf>,
    root: Option<ObjectRef>,
    has_file_handles: bool,
}

impl VolumeView {
    /// Saves the view now, and whenever it changes.
    pub fn save_to(&self, records: &Records) {
        let known = self.read();
        self.records.attach(records);
        self.save_servers(&known);
        self.save_leads(&known);
        known.losses.iter().for_each(|(set, loss)| self.save_loss(*set, *loss));
        known.homes.iter().for_each(|(gfid, home)| self.save_home(*gfid, *home));
    }

    /// The view that an earlier process has saved.
    pub fn restore(records: &Records) -> Option<VolumeView> {
        let Servers { applied, map_json, nodes, identity_path, root, has_file_handles } =
            records.load_one::<Servers>(Table::Servers)?;
        let (leads, unreclaimed): (Vec<Lead>, BTreeMap<usize, u64>) = records.load_one(Table::Leads)?;
        let losses = records.load::<(u64, u64)>(Table::PowerLosses);
        let known = Known {
            applied,
            map: Some(Arc::new(serde_json::from_str(&map_json).ok()?)),
            leads: leads.into(),
            unreclaimed,
            nodes,
            losses: losses.iter().map(|(key, (loss, _))| (SetId(key.number as u16), *loss)).collect(),
            identity_path,
            root,
            homes: records.load::<SetId>(Table::Homes).into_iter().map(|(key, home)| (key.gfid, home)).collect(),
            ..Known::default()
        };
        Some(VolumeView {
            known: RwLock::new(known),
            losses_count: AtomicU64::new(losses.iter().map(|(_, (_, count))| *count).max().unwrap_or(0)),
            has_file_handles: AtomicBool::new(has_file_handles),
            records: records.clone(),
            ..VolumeView::default()
        })
    }

    pub(super) fn save_servers(&self, known: &Known) {
        let Some(map) = known.map.as_deref().filter(|_| self.records.has_store()) else { return };
        let servers = Servers {
            applied: known.applied,
            map_json: serde_json::to_string(map).unwrap_or_default(),
            nodes: known.nodes.clone(),
            identity_path: known.identity_path.clone(),
            root: known.root,
            has_file_handles: self.has_file_handles.load(Ordering::Relaxed),
        };
        self.records.put(Table::Servers.row(0), servers);
    }

    pub(super) fn save_leads(&self, known: &Known) {
        self.records.put(Table::Leads.row(0), (&known.leads[..], &known.unreclaimed));
    }

    pub(super) fn save_home(&self, gfid: Gfid, home: SetId) {
        self.records.put(Table::Homes.key(gfid, 0), home);
    }

    pub(super) fn save_loss(&self, set: SetId, loss: u64) {
        self.records.put(Table::PowerLosses.row(set.0.into()), (loss, self.losses_count()));
    }
}
