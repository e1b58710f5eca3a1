//! The paths under which this crate has offered the items that are now defined in `brickfs-transport` and `brickfs-host`.
//! They are a released interface. This file stops compiling if one of them disappears.

#![allow(unused_imports)] // resolving the names is the test

use brickfs_client::config_file::{
    CLIENT_KEYS as _, SERVER_CONFIG as _, SERVER_KEYS as _, Setting as _, parse as _, read as _,
};
use brickfs_client::descriptors::{Inbox as _, Outbox as _, PASSED_MAX as _};
use brickfs_client::host_facts::{gather as _, kernel_release as _};
use brickfs_client::lent::{Borrowed as _, Lender as _, Slot as _};
use brickfs_client::log_filter::{BadLogLevel as _, normalize as _};
use brickfs_client::open_files::{for_caches as _, prepare as _};
use brickfs_client::page_cache::{finish_range as _, read as _, start_range as _, start_writeback as _};
use brickfs_client::polling::{Activity as _, CLIENT_QUIET_MAX as _, Watched as _, poll as _};
use brickfs_client::quiet_socket::{Peer as _, QuietSocket as _};
use brickfs_client::ring::{Inlet as _, Outlet as _, Spoiled as _};
use brickfs_client::security::accept::{
    Connection as _, Limits as _, Remote as _, ToNode as _, connect as _, incoming as _, protocol_of as _,
};
use brickfs_client::security::allowance::Allowance as _;
use brickfs_client::security::authority::{
    Authority as _, AuthorityCertificate as _, BACKDATED as _, Grant as _, TLS_DIR as _,
};
use brickfs_client::security::bundle::Bundle as _;
use brickfs_client::security::connect::{TlsIo as _, connect_to_any as _, describe as _};
use brickfs_client::security::files::{
    DIR_MODE as _, FILE_MODE as _, make_dir as _, read as _, remove as _, write as _,
};
use brickfs_client::security::identity::{Identity as _, NewKey as _};
use brickfs_client::security::installed::{
    CLIENT_CONFIG as _, Installed as _, addresses_for as _, choose as _, choose_admin as _, dir_of as _, install as _,
    load as _,
};
use brickfs_client::security::link::Link as _;
use brickfs_client::security::revocation::Revocations as _;
use brickfs_client::security::role::{
    BadIdentity as _, Holder as _, PeerIdentity as _, Role as _, Serial as _, parse as _, parse_id as _, seconds as _,
    subject_parts as _,
};
use brickfs_client::security::tls::{ClientTls as _, Credentials as _, ServerTls as _, explain as _, explain_tls as _};
use brickfs_client::security::token::{BadToken as _, Secret as _, Token as _, is_address as _, unwrap_pasted as _};
