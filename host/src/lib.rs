//! Helpers for the process and the machine it runs on, shared by `brickd`, `brickfs` and `brickctl`: configuration files,
//! logging, listeners, the limit on open files, the heap, the page cache, and facts about the host.

pub mod boot_start;
pub mod client_lease;
pub mod config_file;
pub mod disks;
pub mod file_system;
pub mod heap;
pub mod host_facts;
pub mod ip;
pub mod listener;
pub mod log_filter;
pub mod misplaced;
pub mod mount_table;
pub mod open_files;
pub mod page_cache;
pub mod state_dir;
pub mod stderr_log;
pub mod zfs;
