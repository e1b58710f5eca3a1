//! Several nodes as one cluster: membership, elections, network partitions, security and remote clients.

mod client_rights;
mod distributed_volumes;
mod elections;
mod interrupted_creates;
mod joins;
mod membership;
mod partitions;
mod playground;
mod power_loss;
mod remote_clients;
mod returning_nodes;
mod security;
mod squashed_acls;
