//! Striped volumes. Those that are resized are tested in `elastic`.

mod commands;
mod conformance;
mod failures;
mod files;
mod power_loss;
mod space;
mod speed;
mod striped;
mod truncation;
mod unnamed_files;
