//! The connections that `brickd`, mounts and `brickctl` use to reach each other: TLS with the cluster's certificates
//! ([`security`]), and the Unix socket with its fast paths ([`same_host`]).

pub mod round_trips;
pub mod same_host;
pub mod security;
