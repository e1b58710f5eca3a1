//! Checks of the repository itself: crate dependencies, file style and the manual.

mod features;
mod gluster_copy;
mod layers;
mod manual;
mod style;
mod suite;
