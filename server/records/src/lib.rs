//! The records that a brick server stores and sends. Their encodings are released formats.

#![allow(missing_docs, reason = "only the server's other crates use these items")]

pub mod effect;
pub mod findings;
pub mod handover;
pub mod keys;
pub mod lock_term;
pub mod meta;
pub mod set_xattrs;
pub mod stripe_record;
