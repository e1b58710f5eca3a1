//! What an administrator can see: mounts, locks, load, metrics and the status page.

mod activity;
mod health;
mod jobs;
mod metrics;
mod status;
mod status_page;
mod watched;
