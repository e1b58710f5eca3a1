//! Erasure coding: idle data of a replicated volume becomes fragments, and programs see no difference.

mod appends;
mod changes;
mod damage;
mod fsx;
mod full_disks;
mod mirror;
mod posix;
mod quotas;
mod recover;
mod refusals;
mod six_nodes;
mod volume;
