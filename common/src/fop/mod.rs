//! The file operations as the client asks them and the brick answers them: the domain side of the
//! session stream. `proto::convert` carries them on the wire.
//!
//! Objects are addressed by gfid with the home set that the client knows of, dentries by (parent,
//! name), never by path.

mod handshake;

pub use handshake::*;

use crate::attr::{Attr, Kind, SetAttr, StatFs};
use crate::errno::Errno;
use crate::ids::{Gfid, SetId};
use crate::leases::FileVersion;
use crate::locks::{HeldLock, LockKind, LockRange};
use crate::name::Name;
use crate::writeback::{Queued, Status};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// An object and the set that holds its inode, as far as the sender knows.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct ObjectRef {
    /// The object.
    pub gfid: Gfid,
    /// Its home set.
    pub home: SetId,
}

/// What accompanies every file operation.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CallHeader {
    /// Request number within the client, from 1, never reused: a retry has the same number (R6).
    pub request: u64,
    /// Every request below this one has been answered; their results may be dropped.
    pub lowest_unanswered: u64,
    /// The set that the client addresses: the dentry set of a name, else the home.
    pub set: u16,
    /// Layout generation that the client placed this call by.
    pub generation: u64,
    /// Epoch of the set as the client knows it.
    pub epoch: u64,
    /// Milliseconds that the client will still wait; 0 = for ever.
    pub deadline_ms: u32,
    /// User on whose behalf.
    pub uid: u32,
    /// Group of that user.
    pub gid: u32,
    /// 0, `FENCE_NO_LOCKS` in a renewal, or on a striped volume the condition of a change (`stripes::FENCE_GET_TOKEN`,
    /// `stripes::DISCARD_TAIL`).
    pub fence: u64,
    /// No program has asked for this read or listing yet. It leaves the access time alone, and the listing of a large
    /// directory is refused with EFBIG.
    pub is_prefetch: bool,
    /// Marks a read for a backup, which serves exactly this version or refuses.
    pub version: Option<FileVersion>,
    /// Marks a change from the queue of a mount with `-o writeback`.
    pub queued: Option<Queued>,
    /// With `Fop::Renew`: the status of such a mount. The answer is an encoded `writeback::Offer`.
    pub writeback: Option<Box<Status>>,
}

/// What `Fop::Make` makes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Making {
    /// A regular file. `open` counts as an `Open` of it; without `exclusive` an existing file is
    /// opened instead (and cut to nothing with `truncate`).
    File {
        /// Leave it open for this client.
        open: bool,
        /// O_EXCL.
        exclusive: bool,
        /// O_TRUNC for a file that exists.
        truncate: bool,
    },
    /// A directory.
    Directory,
    /// A symbolic link to the target.
    Symlink(Bytes),
    /// A fifo, socket or device record with its device number.
    Record(Kind, u32),
    /// A regular file without a name (O_TMPFILE), left open for this client. `Fop::Link` can give it one. The name in the
    /// request only selects a set.
    UnnamedFile,
}

/// Flags of a rename; at most one of `NoReplace` and `Exchange`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RenameFlags {
    /// RENAME_NOREPLACE: EEXIST if the new name exists.
    pub no_replace: bool,
    /// RENAME_EXCHANGE: both names must exist and are swapped.
    pub exchange: bool,
    /// RENAME_WHITEOUT: leave a 0/0 character device at the old name.
    pub whiteout: bool,
}

impl RenameFlags {
    /// Reads renameat2(2) flags; EINVAL for unknown or contradicting ones.
    pub fn from_bits(bits: u32) -> Result<RenameFlags, Errno> {
        let flags = RenameFlags { no_replace: bits & 1 != 0, exchange: bits & 2 != 0, whiteout: bits & 4 != 0 };
        if bits & !7 != 0 || (flags.exchange && (flags.no_replace || flags.whiteout)) {
            return Err(Errno::EINVAL);
        }
        Ok(flags)
    }

    /// The renameat2(2) bits.
    pub fn bits(self) -> u32 {
        u32::from(self.no_replace) | u32::from(self.exchange) << 1 | u32::from(self.whiteout) << 2
    }
}

/// Flags of one write.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WriteFlags {
    /// O_APPEND: the brick decides the offset.
    pub append: bool,
    /// Drop setuid, setgid and capabilities (the writer lacks CAP_FSETID).
    pub kill_priv: bool,
    /// O_DSYNC or O_SYNC: reply only when the data are on the disk.
    pub sync: bool,
}

/// One file operation.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // operations and operands are those of the POSIX calls that they are named after
pub enum Fop {
    Lookup {
        parent: ObjectRef,
        name: Name,
    },
    /// Looks a name up; a file that its node leads is opened, too, as the reply says.
    LookupOpen {
        parent: ObjectRef,
        name: Name,
        /// As of `Open`.
        wants_content: bool,
    },
    GetAttr {
        object: ObjectRef,
    },
    SetAttr {
        object: ObjectRef,
        set: SetAttr,
    },
    ReadLink {
        object: ObjectRef,
    },
    Make {
        parent: ObjectRef,
        name: Name,
        making: Making,
        perm: u32,
        umask: u32,
    },
    Unlink {
        parent: ObjectRef,
        name: Name,
    },
    Rmdir {
        parent: ObjectRef,
        name: Name,
    },
    Rename {
        parent: ObjectRef,
        name: Name,
        new_parent: ObjectRef,
        new_name: Name,
        flags: RenameFlags,
    },
    Link {
        object: ObjectRef,
        new_parent: ObjectRef,
        new_name: Name,
    },
    Open {
        object: ObjectRef,
        truncate: bool,
        /// For writing: refused on a volume that is read-only.
        writes: bool,
        /// Asks for `FopReply::descriptor`. Servers after release 0.4.0 ignore it.
        wants_descriptor: bool,
        /// All of a file of `CONTENT_MAX_BYTES` at most may be the answer. Its access time stays.
        wants_content: bool,
    },
    Release {
        object: ObjectRef,
    },
    Read {
        object: ObjectRef,
        offset: u64,
        size: u32,
        /// Asks for `FopReply::descriptor`. Servers after release 0.4.0 ignore it.
        wants_descriptor: bool,
    },
    Write {
        object: ObjectRef,
        offset: u64,
        data: Bytes,
        flags: WriteFlags,
    },
    /// fallocate(2). The answer may say that only the front of the range is done.
    Fallocate {
        object: ObjectRef,
        mode: i32,
        offset: u64,
        length: u64,
    },
    /// Copies bytes of `source`, a file of the same set or the same file, to `offset` of `object`. The answer may say
    /// fewer than asked for.
    CopyRange {
        object: ObjectRef,
        offset: u64,
        source: ObjectRef,
        source_offset: u64,
        length: u64,
    },
    Seek {
        object: ObjectRef,
        offset: u64,
        whence: i32,
    },
    Fsync {
        object: ObjectRef,
        data_only: bool,
    },
    /// Entries of a directory that are homed on the addressed set, in cookie order, after `after`.
    ReadDir {
        directory: ObjectRef,
        after: u64,
        limit: u32,
        plus: bool,
    },
    StatFs,
    SetXattr {
        object: ObjectRef,
        name: Bytes,
        value: Bytes,
        flags: u32,
    },
    GetXattr {
        object: ObjectRef,
        name: Bytes,
    },
    ListXattr {
        object: ObjectRef,
    },
    RemoveXattr {
        object: ObjectRef,
        name: Bytes,
    },
    /// Sets an owner's lock in a range or, with `None`, takes it away. With `waits` the answer comes when it is
    /// granted; otherwise EAGAIN if another one is in its way.
    Lock {
        object: ObjectRef,
        /// The client's number of the owner: a process, or an open file.
        owner: u64,
        range: LockRange,
        kind: Option<LockKind>,
        pid: u32,
        waits: bool,
    },
    /// The first lock that is in the way of one.
    TestLock {
        object: ObjectRef,
        owner: u64,
        range: LockRange,
        kind: LockKind,
    },
    /// Nobody waits any more for the lock that the client asked for under this number.
    CancelLock {
        object: ObjectRef,
        request: u64,
    },
    /// Keeps the client's lease.
    Renew,
    /// Makes all that the addressed set has acknowledged durable on its in-sync bricks.
    SyncFs,
}

impl Fop {
    /// Whether the operation changes the volume: such a request runs once however often it arrives.
    pub fn is_mutation(&self) -> bool {
        use Fop::{
            CopyRange, Fallocate, Link, Make, Open, RemoveXattr, Rename, Rmdir, SetAttr, SetXattr, Unlink, Write,
        };
        match self {
            SetAttr { .. } | Make { .. } | Unlink { .. } | Rmdir { .. } | Rename { .. } | Link { .. } => true,
            Write { .. } | Fallocate { .. } | CopyRange { .. } => true,
            SetXattr { .. } | RemoveXattr { .. } => true,
            Open { truncate, .. } => *truncate,
            Fop::Lookup { .. }
            | Fop::LookupOpen { .. }
            | Fop::GetAttr { .. }
            | Fop::ReadLink { .. }
            | Fop::Release { .. } => false,
            Fop::Read { .. } | Fop::Seek { .. } | Fop::Fsync { .. } | Fop::ReadDir { .. } => false,
            Fop::StatFs | Fop::SyncFs | Fop::GetXattr { .. } | Fop::ListXattr { .. } | Fop::Renew => false,
            // Asked again they say the same: the greeting in between has said what the client holds.
            Fop::Lock { .. } | Fop::TestLock { .. } | Fop::CancelLock { .. } => false,
        }
    }

    /// Whether any copy can answer it, if the answer may be old: it neither changes, flushes nor locks (PROTOCOL 24).
    pub fn only_reads(&self) -> bool {
        match self {
            Fop::Open { truncate, writes, .. } => !truncate && !writes,
            Fop::Fsync { .. } | Fop::SyncFs | Fop::Renew => false,
            Fop::Lock { .. } | Fop::TestLock { .. } | Fop::CancelLock { .. } => false,
            other => !other.is_mutation(),
        }
    }
}

impl Fop {
    /// The objects that the operation names, for who translates between two ways to name them.
    pub fn objects_mut(&mut self) -> [Option<&mut ObjectRef>; 2] {
        match self {
            Fop::Lookup { parent, .. } | Fop::LookupOpen { parent, .. } | Fop::Make { parent, .. } => {
                [Some(parent), None]
            }
            Fop::Unlink { parent, .. } | Fop::Rmdir { parent, .. } => [Some(parent), None],
            Fop::Rename { parent, new_parent, .. } => [Some(parent), Some(new_parent)],
            Fop::Link { object, new_parent, .. } => [Some(object), Some(new_parent)],
            Fop::CopyRange { object, source, .. } => [Some(object), Some(source)],
            Fop::ReadDir { directory, .. } => [Some(directory), None],
            Fop::GetAttr { object } | Fop::SetAttr { object, .. } | Fop::ReadLink { object } => [Some(object), None],
            Fop::Open { object, .. } | Fop::Release { object } | Fop::Read { object, .. } => [Some(object), None],
            Fop::Write { object, .. } | Fop::Fallocate { object, .. } | Fop::Seek { object, .. } => {
                [Some(object), None]
            }
            Fop::Fsync { object, .. } | Fop::SetXattr { object, .. } | Fop::GetXattr { object, .. } => {
                [Some(object), None]
            }
            Fop::ListXattr { object } | Fop::RemoveXattr { object, .. } => [Some(object), None],
            Fop::Lock { object, .. } | Fop::TestLock { object, .. } | Fop::CancelLock { object, .. } => {
                [Some(object), None]
            }
            Fop::StatFs | Fop::SyncFs | Fop::Renew => [None, None],
        }
    }

    /// The objects that the operation names, in the order of `objects_mut`.
    pub fn objects(&self) -> [Option<ObjectRef>; 2] {
        match *self {
            Fop::Lookup { parent, .. } | Fop::LookupOpen { parent, .. } | Fop::Make { parent, .. } => {
                [Some(parent), None]
            }
            Fop::Unlink { parent, .. } | Fop::Rmdir { parent, .. } | Fop::ReadDir { directory: parent, .. } => {
                [Some(parent), None]
            }
            Fop::Rename { parent: first, new_parent: second, .. }
            | Fop::Link { object: first, new_parent: second, .. }
            | Fop::CopyRange { object: first, source: second, .. } => [Some(first), Some(second)],
            Fop::GetAttr { object }
            | Fop::SetAttr { object, .. }
            | Fop::ReadLink { object }
            | Fop::Open { object, .. }
            | Fop::Release { object }
            | Fop::Read { object, .. }
            | Fop::Write { object, .. }
            | Fop::Fallocate { object, .. }
            | Fop::Seek { object, .. }
            | Fop::Fsync { object, .. }
            | Fop::SetXattr { object, .. }
            | Fop::GetXattr { object, .. }
            | Fop::ListXattr { object }
            | Fop::RemoveXattr { object, .. }
            | Fop::Lock { object, .. }
            | Fop::TestLock { object, .. }
            | Fop::CancelLock { object, .. } => [Some(object), None],
            Fop::StatFs | Fop::SyncFs | Fop::Renew => [None, None],
        }
    }

    /// Whether the operation is sent to the home of its first object, and not to a set that a name or a listing selects.
    pub fn goes_to_home(&self) -> bool {
        let is_by_name = matches!(self, Fop::Lookup { .. } | Fop::LookupOpen { .. } | Fop::Make { .. })
            || matches!(self, Fop::Unlink { .. } | Fop::Rmdir { .. } | Fop::Rename { .. });
        !is_by_name && !matches!(self, Fop::ReadDir { .. } | Fop::StatFs | Fop::SyncFs | Fop::Renew)
    }

    /// Whether an object is open for the client after it.
    pub fn opens(&self) -> bool {
        let makes_open =
            matches!(self, Fop::Make { making: Making::File { open: true, .. } | Making::UnnamedFile, .. });
        makes_open || matches!(self, Fop::Open { .. } | Fop::LookupOpen { .. })
    }

    /// The name that is made, with its directory: that is done by the name's own set alone. Other operations on names
    /// are coordinated from wherever they arrive, or answered with where to go.
    pub fn made_name(&self) -> Option<(&Gfid, &Name)> {
        match self {
            Fop::Make { parent, name, making, .. } if *making != Making::UnnamedFile => Some((&parent.gfid, name)),
            _ => None,
        }
    }
}

/// One entry of a directory listing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DirEntry {
    /// Its name.
    pub name: Name,
    /// Hash of the name that orders the listing (see `readdir_cookie`); the client adds an ordinal
    /// among equal ones.
    pub cookie: u64,
    /// The object.
    pub gfid: Gfid,
    /// What it is.
    pub kind: Kind,
    /// Its attributes, when asked for with `plus`.
    pub attr: Option<Attr>,
}

/// What a successful operation answers, besides attributes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Answer {
    /// Nothing more.
    Done,
    /// Bytes read, a link target, an xattr's value, or NUL-separated xattr names.
    Data(Bytes),
    /// Bytes written, copied or allocated and where they went (the decided offset of an append).
    Written {
        /// Bytes.
        count: u32,
        /// First byte.
        offset: u64,
    },
    /// Entries in cookie order; `end` when none follow.
    Entries {
        /// The entries.
        entries: Vec<DirEntry>,
        /// No entry follows the last one.
        end: bool,
    },
    /// Space of the set's volume.
    Space(StatFs),
    /// Offset found by a seek.
    Offset(u64),
    /// The lock that is in the way, if there is one.
    InTheWay(Option<HeldLock>),
}

/// The reply to one call.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FopReply {
    /// The request that this answers.
    pub request: u64,
    /// The answer, or why there is none.
    pub result: Result<Answer, Errno>,
    /// Attributes of the object of the operation after it.
    pub attr: Option<Attr>,
    /// Attributes of the parent directory after a namespace operation.
    pub parent: Option<Attr>,
    /// Attributes of the new parent after a rename.
    pub new_parent: Option<Attr>,
    /// The brick's file, open for reading. Only a server up to release 0.4.0 on the same host sends it.
    pub descriptor: Option<Descriptor>,
    /// The object was opened, though that was not all that was asked for.
    pub opened: bool,
    /// The operation did not run, for another set is the one to run it: it is to be sent there.
    pub go_to: Option<SetId>,
    /// With `go_to`: the new homes of the operation's objects, as `Fop::objects` orders them, where they have moved.
    pub homes: [Option<SetId>; 2],
    /// The set that has answered, whose `loss` this is. The client fills it in; it is not on the wire.
    pub answered_by: Option<SetId>,
    /// Which loss of power the state of the set comes from; 0: none. Another number than with an earlier reply of this set:
    /// what was changed before and not flushed may be gone.
    pub loss: u64,
    /// Of a file that was made, opened, locked or asked about; 0: nothing is said. The same number as with an earlier reply:
    /// nobody but this client has changed the file since.
    pub others: u64,
}

/// An open file that is passed beside a reply.
#[derive(Clone, Debug)]
pub struct Descriptor(pub Arc<OwnedFd>);

impl PartialEq for Descriptor {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Descriptor {}

impl FopReply {
    /// Every gfid in it, for who translates between two ways to name objects.
    pub fn gfids_mut(&mut self) -> impl Iterator<Item = &mut Gfid> {
        let FopReply { result, attr, parent, new_parent, .. } = self;
        let entries = match result {
            Ok(Answer::Entries { entries, .. }) => entries.as_mut_slice(),
            _ => &mut [],
        };
        let listed = entries
            .iter_mut()
            .flat_map(|entry| std::iter::once(&mut entry.gfid).chain(entry.attr.as_mut().map(|attr| &mut attr.gfid)));
        [attr, parent, new_parent].into_iter().flatten().map(|attr| &mut attr.gfid).chain(listed)
    }

    /// A reply that the operation is done, with nothing else to say.
    pub fn done(request: u64) -> FopReply {
        FopReply {
            request,
            result: Ok(Answer::Done),
            attr: None,
            parent: None,
            new_parent: None,
            descriptor: None,
            opened: false,
            go_to: None,
            homes: [None; 2],
            answered_by: None,
            loss: 0,
            others: 0,
        }
    }

    /// A reply that failed.
    pub fn failed(request: u64, errno: Errno) -> FopReply {
        FopReply { result: Err(errno), ..FopReply::done(request) }
    }
}

/// `CallHeader::fence` of a `Fop::Renew` whose client holds no lock and waits for none.
pub const FENCE_NO_LOCKS: u64 = u64::MAX;
/// Longest piece of data in one message, in bytes.
pub const PIECE_BYTES: usize = 512 * 1024;
/// Largest file that comes with the answer to its open, in bytes: sending so much in vain costs about one round trip.
pub const CONTENT_MAX_BYTES: u32 = 60 * 1024;
/// Longest message that a decoder accepts, in bytes: one piece, its names and some room.
pub const MESSAGE_MAX_BYTES: usize = PIECE_BYTES + 256 * 1024;
/// Longest message that a server accepts, in bytes: a greeting tells of all that a client has open and locked.
pub const GREETING_MAX_BYTES: usize = 3 * MESSAGE_MAX_BYTES;
/// Most locks that a client may hold, so that a greeting can tell of them; beyond it ENOLCK.
pub const LOCKS_OF_CLIENT_MAX: usize = 12_000;
