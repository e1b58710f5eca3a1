//! LXC containers on a volume, with real containers: bind mounts, images, layers, and moving between hosts.

mod bind_mounts;
mod failover;
mod hosts;
mod images;
mod lifecycle;
mod reference_walk;
