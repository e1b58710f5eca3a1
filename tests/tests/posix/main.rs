//! File system semantics as programs see them: conformance suites, data, attributes, locks and real workloads.

mod attributes;
mod big_directories;
mod brick_file_systems;
mod data_checker;
mod deferred_attributes;
mod files;
mod fsx;
mod full_disks;
mod large_frees;
mod locks;
mod opens;
mod pjdfstest;
mod programs;
mod ranges_and_times;
mod space;
mod workloads;
