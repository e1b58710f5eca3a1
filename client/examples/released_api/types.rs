//! Matches and constructs the exhaustive enums and structs of release 0.3.0: those that `brickfs-client` exports, and
//! those of other crates that its signatures lead to. A struct with a private field allows neither, and is left out.
//!
//! If this file stops compiling, so can users' programs. Do not edit the entry: carry new data in a new type or behind a
//! method instead. Add new types once they are released.

use brickfs_client as client;
use brickfs_common as common;
use brickfs_transport as transport;

/// Compiles only if each struct has exactly these fields.
macro_rules! released_structs {
    ($($type:ty { $($field:tt),* })+) => {$(
        const _: () = {
            type Released = $type;
            #[allow(clippy::init_numbered_fields)] // one syntax for all kinds of struct
            let _ = |value: Released| {
                let Released { $($field: _),* } = value;
                Released { $($field: value.$field),* }
            };
        };
    )+};
}

/// Compiles only if each enum has exactly these variants, with exactly these fields.
macro_rules! released_enums {
    ($($type:ty { $($variant:ident $(($($item:ident),+))? $({ $($field:ident),+ })?),+ })+) => {$(
        const _: () = {
            type Released = $type;
            #[allow(clippy::needless_match)] // the match is the check
            let _ = |value: Released| match value {$(
                Released::$variant $(($($item),+))? $({ $($field),+ })? => {
                    Released::$variant $(($($item),+))? $({ $($field),+ })?
                }
            )+};
        };
    )+};
}

released_structs! {
    client::config_file::Setting { key, place, values }
    client::probe::ClockOffset { min_ms, max_ms }
    client::quiet_socket::Peer { credentials, outbox }
    client::ring::Spoiled {}
    client::security::accept::Limits {
        handshake_timeout, handshakes_max, handshakes_per_s, connections_max, of_client_max, strangers_max,
        stranger_time
    }
    client::security::accept::Remote { identity, address }
    client::security::authority::Grant { holder, serial, lifetime }
    client::security::installed::Installed { file, bundle }
    client::security::role::Holder { role, id }
    client::security::role::PeerIdentity { cluster, role, id, serial, not_after_s }
    client::security::role::Serial { 0 }
    client::security::token::Token { authority_hash, secret, addresses }
    client::volume::Caller { uid, gid, pid }
    client::volume::ConnectOptions { target, volume, timeout, poll }
    client::write_behind::Change { ino, handle, object, caller, set }
    client::write_behind::Piece { ino, id, handle, object, caller, offset, data, flags }
    client::write_behind::Setting { number, change }
    client::write_behind::Waiter<()> { range, pid, since, answer }
    client::write_behind::Write<()> { ino, handle, object, caller, offset, data, flags, answered, piece_bytes, answer }
    common::attr::Attr {
        gfid, home, kind, perm, uid, gid, nlink, size, blocks, rdev, atime, mtime, ctime, btime, project,
        has_capability, has_acl, change
    }
    common::attr::SetAttr { perm, uid, gid, size, atime, mtime, kill_suidgid }
    common::attr::StatFs { total_bytes, free_bytes, available_bytes, total_inodes, free_inodes }
    common::attr::Timestamp { sec, nsec }
    common::cluster::address::TypedHost { host, port }
    common::cluster::ca_rotation::CaState { round, current, is_exposed, rotation }
    common::cluster::ca_rotation::Rotation { next, certificates, ready, is_announced }
    common::cluster::elastic::Amount { files, bytes }
    common::cluster::elastic::Elastic { weights, joining, step, done, change, run }
    common::cluster::elastic::LayoutChange { phase, other, root_home, thaws }
    common::cluster::elastic::Progress { started_ms, updated_ms, sets }
    common::cluster::elastic::Report {
        worker, moved, left, bytes_per_second, files_per_second, skipped_count, skipped, has_failed
    }
    common::cluster::elastic::Run { id, leaving, state, is_forced, moves_parts }
    common::cluster::elastic::SetProgress { earlier, report }
    common::cluster::elastic::Skipped { path, reason }
    common::cluster::host_facts::BrickFacts { reserve_percent, directory }
    common::cluster::host_facts::DirectoryFacts {
        path, error, is_brick, fs_type, mount_point, options, total_bytes, free_bytes, total_inodes, free_inodes
    }
    common::cluster::host_facts::HostFacts { kernel, state, store_sync_ms, is_renewal_overdue, bricks }
    common::cluster::map::Incoming { member, replaces, since_ms }
    common::cluster::map::MemberMap { brick, incarnation, node, node_name, path }
    common::cluster::map::SetMap {
        id, epoch, primary, in_sync, members, catching_up, held, last_reset, least, left, incoming, fresh, added,
        recalled
    }
    common::cluster::map::VolumeMap { cluster, id, name, root_home, sets, layout, options, elastic, stripes }
    common::cluster::state::Certificate { serial, ends_ms }
    common::cluster::state::ClientState {
        id, is_admin, is_scraper, volume, read_only, subdir, squash_root, key, certificates, added_ms
    }
    common::cluster::state::ClusterState {
        version, applied, cluster, cluster_version, nodes, tokens, clients, revoked, ca, lock_key, volumes
    }
    common::cluster::state::NodeState { name, addresses, role, certificates, joined_ms, supports }
    common::cluster::state::VolumeState { map, replica, stripe, started, force, progress, scrub, quotas, snapshots }
    common::cluster::token::BadTokenHash {}
    common::cluster::token::TokenHash { 0 }
    common::cluster::token::TokenState { ends_ms, made_by, used_by }
    common::errno::Errno { 0 }
    common::file_handles::Located { object, place }
    common::fop::Descriptor { 0 }
    common::fop::DirEntry { name, cookie, gfid, kind, attr }
    common::fop::FopReply {
        request, result, attr, parent, new_parent, descriptor, opened, go_to, homes, answered_by, loss, others
    }
    common::fop::ObjectRef { gfid, home }
    common::fop::RenameFlags { no_replace, exchange, whiteout }
    common::fop::WriteFlags { append, kill_priv, sync }
    common::ids::BrickId { 0 }
    common::ids::CertSerial { 0 }
    common::ids::ClusterId { 0 }
    common::ids::Gfid { 0 }
    common::ids::GrantKey { 0 }
    common::ids::NodeId { 0 }
    common::ids::SetId { 0 }
    common::ids::VolumeId { 0 }
    common::layout::generation::Layout { generation, runs }
    common::layout::slots::Slot { 0 }
    common::locks::HeldLock { range, kind, pid }
    common::membership::left::Left { reason, at_ms, epoch }
    common::membership::set::SetReset { epoch, from, last_acked_ms }
    common::quota::Limits { bytes, inodes }
    common::quota::Quota { root, home, path, limits, parent, stage, is_removed }
    common::quota::Quotas { all, step, round, wanted }
    common::quota::Round { scope, is_closing }
    common::quota::Usage { bytes, inodes }
    common::scrub::Pass { started_ms, action, changed_ms }
    common::snapshot::Creation { number, attempts, name, series, allows_copy, percent }
    common::snapshot::Failure { name, reason, at_ms }
    common::snapshot::Restore { number, name, pending }
    common::snapshot::Schedule { hourly, daily, copy }
    common::snapshot::Snapshot {
        number, id, name, created_ms, series, layout, root_home, has_moves, holders, servers, epoch
    }
    common::snapshot::Snapshots {
        all, last_number, unknown, creating, restoring, restored, dropped_up_to, failure, schedule
    }
    common::stripes::Extent { piece, local, offset, length }
    common::stripes::Stripes { count, block_bytes }
    transport::security::trust::Trust { current, next, announces, pins }
}

released_enums! {
    client::security::role::BadIdentity { Encoding, Subject, Part { part, value }, Serial }
    client::security::role::Role { Peer, Admin, Client }
    client::security::token::BadToken { NotAToken, Version(a), Damaged, Address(a) }
    client::volume::ConnectError {
        NoServer { path, reason }, NoAddress(a), NoNode { node, reason }, Refused(a), Removed, BadMap(a), Runtime(a)
    }
    client::volume::Polled { Quiet, CalledAway, GaveUp }
    client::volume::Target { Sockets(a), Beside, Away(a) }
    client::write_behind::Action<()> { Send(a), Set(a), Answer(a, b), Invalidate(a) }
    client::write_behind::Answered { Queued, Plugged, Done }
    common::attr::Kind { File, Directory, Symlink, Fifo, Socket, CharDevice, BlockDevice }
    common::attr::SetTime { Now, At(a) }
    common::cluster::address::BadHost { NoBrackets(a), Bad(a) }
    common::cluster::elastic::Phase { Preparing, Frozen, Sweeping }
    common::cluster::elastic::RunState { Running, Paused, Stopping, Stopped, Completed, Failed }
    common::cluster::state::NodeRole { Server, Witness }
    common::cluster::state::Standing { Member, Removed, NotYet }
    common::fop::Answer {
        Done, Data(a), Written { count, offset }, Entries { entries, end }, Space(a), Offset(a), InTheWay(a)
    }
    common::fop::Fop {
        Lookup { parent, name }, LookupOpen { parent, name, wants_content }, GetAttr { object },
        SetAttr { object, set }, ReadLink { object }, Make { parent, name, making, perm, umask },
        Unlink { parent, name }, Rmdir { parent, name }, Rename { parent, name, new_parent, new_name, flags },
        Link { object, new_parent, new_name }, Open { object, truncate, writes, wants_descriptor, wants_content },
        Release { object }, Read { object, offset, size, wants_descriptor }, Write { object, offset, data, flags },
        Fallocate { object, mode, offset, length }, CopyRange { object, offset, source, source_offset, length },
        Seek { object, offset, whence }, Fsync { object, data_only }, ReadDir { directory, after, limit, plus }, StatFs,
        SetXattr { object, name, value, flags }, GetXattr { object, name }, ListXattr { object },
        RemoveXattr { object, name }, Lock { object, owner, range, kind, pid, waits },
        TestLock { object, owner, range, kind }, CancelLock { object, request }, Renew, SyncFs
    }
    common::fop::Making { File { open, exclusive, truncate }, Directory, Symlink(a), Record(a, b), UnnamedFile }
    common::leases::Cause { Change, OwnChange, Limit }
    common::leases::LeaseEvent { Term(a, b), Recalled { set, keys, cause }, Voided(a) }
    common::leases::LeaseKey { Object(a), Names(a) }
    common::locks::LockKind { Shared, Exclusive }
    common::membership::left::LeftReason { Lost, Failed, Slow, Full, Differs, Renewed, Reset, Restored, Added }
    common::membership::set::LeaveReason { Lost, Failed, Slow, Full, Differs }
    common::membership::set::Standing { InSync, CatchingUp, Out }
    common::quota::QuotaAction {
        Set { project, root, home, path, parent, limits }, Remove { project }, Retag, Begin { step }, Close { step },
        End { step, parents, has_leftovers }
    }
    common::quota::QuotaRefusal { TooMany, Outdated }
    common::quota::Scope { Queued, Whole }
    common::quota::Stage { Waiting, Tagging, Tagged, Untagging }
    common::scrub::ScrubAction { Start, Pause, Resume, Stop }
    common::snapshot::Series { Hourly, Daily }
}
