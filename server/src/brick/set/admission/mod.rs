//! The rules that decide whether a change may be logged now.

pub mod transit;
