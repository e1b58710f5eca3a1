//! What release 0.5.0 has added to the API. The exhaustive types in `types` and `types_0_4` are the same in 0.5.0, and its
//! new ones are reached only through hidden items. The additions are therefore fields, methods and constants.

use brickfs_client::write_behind::{Action, Write, WriteQueues};
use brickfs_client::{host_facts, mount_table};
use std::path::PathBuf;
use std::time::Instant;

type Actions = Vec<Action<()>>;

const _: fn(mount_table::Entry) -> (PathBuf, bool) = |entry| (entry.root, entry.is_read_only);

const _: fn(&mut WriteQueues<()>, Write<()>, usize, Instant) -> Actions = WriteQueues::push_within;
const _: fn(&WriteQueues<()>, u64) -> usize = WriteQueues::queued_bytes;
const _: fn(&WriteQueues<()>) -> usize = WriteQueues::unanswered_bytes;

const _: [&str; 2] = [host_facts::NO_BIGTIME, host_facts::NO_JOURNAL];
const _: (u32, u32) = host_facts::KEEPS_NAMES_SINCE;
