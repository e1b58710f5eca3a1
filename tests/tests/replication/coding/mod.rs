//! Erasure coding: idle data of a replicated volume becomes fragments, and programs see no difference.

mod appends;
mod changes;
mod damage;
mod dispersed;
mod fsx;
mod full_disks;
mod mirror;
mod posix;
mod quotas;
mod rebuilds;
mod recover;
mod refusals;
mod resizing;
mod six_nodes;
mod snapshots;
mod volume;
