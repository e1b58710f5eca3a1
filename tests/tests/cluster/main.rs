//! Several nodes as one cluster: membership, elections, network partitions, security and remote clients.

mod addresses;
mod ca_rotation;
mod client_rights;
mod clocks;
mod csi;
mod distributed_volumes;
mod doctor;
mod elections;
mod fleet_clients;
mod gluster_habits;
mod interrupted_creates;
mod joins;
mod lock_reclaims;
mod lost_stores;
mod many_open_files;
mod membership;
mod partitions;
mod playground;
mod power_loss;
mod protocol_versions;
mod remote_clients;
mod returning_nodes;
mod scrapers;
mod security;
mod slow_disks;
mod squashed_acls;
