//! The operations of a mount, each as one `async fn` of `Fs`. An operation names itself to `Fs::barrier` and never decides
//! what to wait for. `Fs::with` cannot be nested, and the state may change at every `await`.

mod attrs;
mod data;
mod databases;
mod files;
mod journals;
mod listing;
mod locks;
mod names;
mod prefetch;
mod ranges;
mod sync;
mod upkeep;
mod writeback;
mod xattrs;

pub use writeback::DRAIN_XATTR;
