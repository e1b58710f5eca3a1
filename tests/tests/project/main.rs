//! Checks of the repository itself: crate dependencies, file style and the manual.

mod layers;
mod manual;
mod style;
