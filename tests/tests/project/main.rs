//! Checks of the repository itself: crate dependencies, file style and the manual.

mod features;
mod layers;
mod manual;
mod style;
mod suite;
