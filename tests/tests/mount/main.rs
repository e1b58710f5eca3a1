//! The FUSE client and its session with a server: mounting, caches, concurrency, resource limits and bad input.

mod appended_files;
mod bad_input;
mod cache_leases;
mod concurrency;
mod config_files;
mod consistency;
mod copy_up;
mod counted;
mod directory_times;
mod failed_mounts;
mod file_handles;
mod gateways;
mod gluster_fstab;
mod helper_conventions;
mod inode_numbers;
mod kernel_caches;
mod lease_sessions;
mod malformed_messages;
mod mounting;
mod pasted_credentials;
mod read_ahead;
mod resource_limits;
mod rings;
mod server_startup;
mod shared_trees;
mod signals;
