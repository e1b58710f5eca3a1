//! The exhaustive types that release 0.4.0 has added to those in `types`. Those are the same in 0.4.0, and its other new
//! types are reached only through hidden items.

use brickfs_common as common;

released_structs! {
    common::cluster::fleet_rights::FleetRights { shared, manage }
}

/// The method that leads to it.
const _: fn(&brickfs_client::security::bundle::Bundle) -> common::cluster::fleet_rights::FleetRights =
    brickfs_client::security::bundle::Bundle::rights;
