//! LXC containers on a volume, with real containers: bind mounts, images, layers, and moving between hosts.

mod archives;
mod bind_mounts;
mod damage;
mod failover;
mod from_snapshot;
mod hosts;
mod images;
mod large_exports;
mod layers;
mod lifecycle;
mod mount_upgrades;
mod outages;
mod quotas;
mod reference_walk;
mod space;
mod systemd;
