//! Checks of the repository itself: crate dependencies, file style and the manual.

mod manual;
mod style;
