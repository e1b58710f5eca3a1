//! Probes for what the running kernel can do. Its version does not tell, because distributions backport and disable features.
//!
//! No probe runs BrickFS. Otherwise a fault of BrickFS would skip the test that is meant to find it.

use crate::freezer::FrozenThread;
use crate::process::state_of;
use crate::run::shell;
use crate::scratch::Scratch;
use anyhow::Context as _;
use rustix::fs::{CWD, MemfdFlags, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_set_string};
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

// These are from `linux/fuse.h`.
const INIT: u32 = 26;
const SYNCFS: u32 = 50;
const TMPFILE: u32 = 51;
const INIT_EXT: u64 = 1 << 30;
const NO_EXPORT_SUPPORT: u64 = 1 << 38;
const HAS_RESEND: u64 = 1 << 39;
const ALLOW_IDMAP: u64 = 1 << 40;
/// The offsets of `flags` and `flags2` in an `INIT` request.
const INIT_FLAGS: [usize; 2] = [52, 56];

const SYS_CACHESTAT: libc::c_long = 451;
const FS_IOC_SHUTDOWN: libc::Ioctl = 0x8004_587D;
const INIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Something that not every supported kernel can do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Feature {
    /// FUSE passes `O_TMPFILE` on to the file system.
    FuseTmpfile,
    /// A FUSE file system can refuse to give out file handles.
    FuseWithoutHandles,
    /// FUSE can queue the requests again that a server has read.
    FuseResend,
    /// A FUSE mount can be ID-mapped.
    FuseIdmap,
    /// A `fuseblk` mount receives syncfs(2). The probe needs a loop device.
    FuseblkSyncfs,
    /// A mount can be attached beneath another.
    MountBeneath,
    /// cachestat(2).
    Cachestat,
    /// openat2(2) with `RESOLVE_CACHED`.
    CachedLookups,
    /// /proc shows a frozen thread in uninterruptible sleep. The probe needs the version 1 freezer.
    FrozenThreadsLookBlocked,
}

impl Feature {
    /// Whether the running kernel has it. The probes of FUSE need root.
    pub fn is_present(self) -> anyhow::Result<bool> {
        match self {
            Feature::FuseTmpfile => Recorder::mount("fuse", "probe")?.receives(TMPFILE, |root| {
                rustix::fs::openat(root, ".", OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR).ok();
                Ok(())
            }),
            Feature::FuseWithoutHandles => Ok(Recorder::mount("fuse", "probe")?.offered & NO_EXPORT_SUPPORT != 0),
            Feature::FuseResend => Ok(Recorder::mount("fuse", "probe")?.offered & HAS_RESEND != 0),
            Feature::FuseIdmap => Ok(Recorder::mount("fuse", "probe")?.offered & ALLOW_IDMAP != 0),
            Feature::FuseblkSyncfs => fuseblk_receives_syncfs(),
            Feature::MountBeneath => {
                // The kernel checks the flags before the paths, which are empty and so cannot be found.
                match rustix::mount::move_mount(CWD, "", CWD, "", MoveMountFlags::MOVE_MOUNT_BENEATH) {
                    Err(Errno::NOENT) => Ok(true),
                    result => is_supported(result),
                }
            }
            Feature::FrozenThreadsLookBlocked => frozen_thread_looks_blocked(),
            Feature::Cachestat => has_cachestat(),
            Feature::CachedLookups => {
                match rustix::fs::openat2(CWD, "/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::CACHED)
                {
                    Err(Errno::AGAIN) => Ok(true),
                    result => is_supported(result),
                }
            }
        }
    }
}

/// Whether the kernel knows a system call and its flags.
fn is_supported<T>(result: Result<T, Errno>) -> anyhow::Result<bool> {
    match result {
        Ok(_) => Ok(true),
        Err(Errno::NOSYS | Errno::INVAL) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The outcome of a call into libc that has just returned `result`.
fn outcome(result: i64) -> Result<(), Errno> {
    if result < 0 { Err(Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::IO)) } else { Ok(()) }
}

#[allow(unsafe_code)]
fn has_cachestat() -> anyhow::Result<bool> {
    let (file, range, mut counts) = (rustix::fs::memfd_create("probe", MemfdFlags::CLOEXEC)?, [0_u64; 2], [0_u64; 5]);
    // SAFETY: the arrays have the layouts of `struct cachestat_range` and `struct cachestat`.
    is_supported(outcome(unsafe {
        libc::syscall(SYS_CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0)
    }))
}

/// Whether the file system that is mounted on `point` has the shutdown ioctl. The probe asks for an invalid kind of shutdown.
#[allow(unsafe_code)]
pub(crate) fn can_shut_down(point: &Path) -> anyhow::Result<bool> {
    let (root, kind) = (File::open(point)?, u32::MAX);
    // SAFETY: this request reads one 32-bit number.
    match outcome(unsafe { libc::ioctl(root.as_raw_fd(), FS_IOC_SHUTDOWN, &raw const kind) }.into()) {
        Err(Errno::INVAL) => Ok(true),
        Err(Errno::NOTTY) => Ok(false),
        other => anyhow::bail!("an invalid shutdown of {} has given {other:?}", point.display()),
    }
}

fn frozen_thread_looks_blocked() -> anyhow::Result<bool> {
    let mut child = Command::new("cat").stdin(Stdio::piped()).spawn()?;
    let state = FrozenThread::freeze(child.id()).map(|_frozen| state_of(child.id()));
    // Waiting closes its input, which ends it.
    child.wait()?;
    Ok(state? == Some('D'))
}

fn fuseblk_receives_syncfs() -> anyhow::Result<bool> {
    let scratch = Scratch::in_memory()?;
    let attach = r#"truncate -s 1M "$1" && PATH="$PATH:/usr/sbin:/sbin" losetup --find --show "$1""#;
    let device = shell(attach, &[&scratch.path().join("unused.img")])?.ok()?;
    Recorder::mount("fuseblk", device.trim())?.receives(SYNCFS, |root| {
        let directory = rustix::fs::openat(root, ".", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(rustix::fs::syncfs(directory)?)
    })
}

/// A FUSE file system that records its requests and implements none. It has no mount point, and ends with this value.
struct Recorder {
    root: OwnedFd,
    /// The flags of the kernel's `INIT`.
    offered: u64,
    requests: mpsc::Receiver<Vec<u8>>,
}

impl Recorder {
    fn mount(fs_type: &str, source: &str) -> anyhow::Result<Recorder> {
        let device = File::options().read(true).write(true).open("/dev/fuse")?;
        let (context, number) =
            (rustix::mount::fsopen(fs_type, FsOpenFlags::FSOPEN_CLOEXEC)?, device.as_raw_fd().to_string());
        for (key, value) in
            [("source", source), ("fd", &number), ("rootmode", "40000"), ("user_id", "0"), ("group_id", "0")]
        {
            fsconfig_set_string(&context, key, value).context(key)?;
        }
        rustix::mount::fsconfig_create(&context)?;
        let (recorded, requests) = mpsc::channel();
        std::thread::spawn(move || serve(&device, &recorded));
        let root = rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        let init = requests.recv_timeout(INIT_TIMEOUT).context("the kernel has sent no INIT")?;
        let [low, high] = INIT_FLAGS.map(|offset| u64::from(word_at(&init, offset)));
        Ok(Recorder { root, offered: if low & INIT_EXT == 0 { low } else { high << 32 | low }, requests })
    }

    /// Whether `call`, which is given the root directory, causes a request with this opcode.
    fn receives(self, opcode: u32, call: impl FnOnce(&OwnedFd) -> anyhow::Result<()>) -> anyhow::Result<bool> {
        call(&self.root)?;
        Ok(self.requests.try_iter().any(|request| word_at(&request, 4) == opcode))
    }
}

/// A 32-bit field of a request, or 0 if the request ends before it.
fn word_at(request: &[u8], offset: usize) -> u32 {
    request.get(offset..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u32::from_ne_bytes(*bytes))
}

/// Records each request before it answers, until the file system is unmounted.
fn serve(mut device: &File, recorded: &mpsc::Sender<Vec<u8>>) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length) = device.read(&mut buffer) {
        let request = &buffer[..length];
        recorded.send(request.to_vec()).ok();
        let (error, body) = match word_at(request, 4) {
            // Protocol 7.31 without any option.
            INIT => (0, [&7_u32.to_ne_bytes()[..], &31_u32.to_ne_bytes(), &[0; 56]].concat()),
            _ => (-libc::ENOSYS, Vec::new()),
        };
        let length = 16 + body.len() as u32;
        // The kernel refuses the answer to a request that takes none.
        device.write_all(&[&length.to_ne_bytes()[..], &error.to_ne_bytes(), &request[8..16], &body].concat()).ok();
    }
}
