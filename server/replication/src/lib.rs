//! Replication inside a set: a primary orders effects, every member in sync applies them, and nobody ever has to choose
//! between two states (R1-R10; PROTOCOL 1-4, 15, 17-19, 21-23, 38). Machines without I/O: events in, actions out.
//!
//! ```text
//!   client ──▶ primary: decide ─▶ order ─▶ log, apply ─▶ commit ──▶ backup: log, apply ─▶ answered
//!   client ◀── reply ◀────────────────── acked, lease held ◀───────────────────────────────┘
//! ```
//!
//! Start with `member` (what a driver calls), then `primary`, `backup`, `adopt` and `takeover` (what is in doubt when
//! somebody begins to lead), `catch_up` and `change_index` (how a member that was away gets what it missed). `docs/internals/replication.md`
//! tells it whole.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests take their seeds from the environment"))]

pub mod absence;
pub mod adopt;
pub mod backup;
pub mod base;
pub mod catch_up;
pub mod change_index;
pub mod compare;
pub mod conflict;
mod duties;
pub mod forwarding;
pub mod full_heal;
mod gathering;
pub mod heal;
pub mod healing;
pub mod history;
mod in_place;
pub mod journal;
pub mod key;
mod last_changes;
mod late_flushes;
pub mod lost_removals;
pub mod member;
pub mod message;
mod noted;
pub mod outage;
pub mod pace;
mod position_set;
pub mod primary;
pub mod progress;
pub mod replies;
mod resume;
pub mod rollback;
pub mod space;
pub mod stream;
mod syncs;
pub mod takeover;
mod wanted;
pub mod window;

use brickfs_common::replicate::position;

#[cfg(test)]
mod sim;
#[cfg(test)]
mod tests;
