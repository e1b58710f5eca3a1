//! Loop devices that the kernel frees when their last user is gone. `losetup` cannot attach one that way.

#![allow(unsafe_code)] // neither rustix nor libc has the requests of linux/loop.h

use anyhow::{Context as _, bail};
use nix::errno::Errno;
use nix::libc;
use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The device that hands out loop devices.
pub const CONTROL: &str = "/dev/loop-control";
/// All requests to the backing file are aligned to this.
pub const BLOCK_BYTES: u32 = 4096;
const LOOP_GET_STATUS64: libc::Ioctl = 0x4c05;
const LOOP_CONFIGURE: libc::Ioctl = 0x4c0a;
const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4c82;
const LO_FLAGS_READ_ONLY: u32 = 1;
const LO_FLAGS_AUTOCLEAR: u32 = 4;
const LO_FLAGS_DIRECT_IO: u32 = 16;
/// Another process can take a free device first.
const ATTEMPTS: usize = 1000;

/// `struct loop_info64`
#[repr(C)]
#[derive(Default)]
struct Info {
    device: u64,
    inode: u64,
    _geometry: [u32; 9],
    flags: u32,
    _names_and_keys: [u64; 22],
}

/// `struct loop_config`
#[repr(C)]
#[derive(Default)]
struct Config {
    fd: i32,
    block_size: u32,
    info: Info,
    _reserved: [u64; 8],
}

const _: () = assert!(size_of::<Info>() == 232 && size_of::<Config>() == 304);

/// An open loop device.
pub struct LoopDevice {
    /// `/dev/loopN`
    pub path: String,
    /// Keeps the device attached.
    pub file: File,
}

impl LoopDevice {
    /// Attaches a file that is open with `O_DIRECT`.
    pub fn writable(backing: &File) -> anyhow::Result<LoopDevice> {
        LoopDevice::attach(backing, LO_FLAGS_DIRECT_IO).context("cannot set up a loop device")
    }

    /// Returns the read-only device that this file already has, or else a new one. Mounts of one device share one
    /// superblock, and with it their caches.
    pub fn shared(backing: &File, path: &Path) -> anyhow::Result<LoopDevice> {
        let meta = backing.metadata()?;
        let matching = |entry: fs::DirEntry| {
            // The name is compared first, because the status of a device on a hung file system would block.
            let name = fs::read(entry.path().join("loop/backing_file")).ok()?;
            (name.strip_suffix(b"\n")? == path.as_os_str().as_encoded_bytes()).then_some(())?;
            let path = format!("/dev/{}", entry.file_name().display());
            let (file, mut info) = (File::open(&path).ok()?, Info::default());
            // SAFETY: the request fills a `loop_info64`.
            Errno::result(unsafe { libc::ioctl(file.as_raw_fd(), LOOP_GET_STATUS64, &raw mut info) }).ok()?;
            let wanted = (meta.dev(), meta.ino(), LO_FLAGS_READ_ONLY | LO_FLAGS_AUTOCLEAR);
            ((info.device, info.inode, info.flags) == wanted).then_some(LoopDevice { path, file })
        };
        match fs::read_dir("/sys/block").into_iter().flatten().flatten().find_map(matching) {
            Some(device) => Ok(device),
            None => LoopDevice::attach(backing, LO_FLAGS_READ_ONLY).context("cannot set up a loop device"),
        }
    }

    fn attach(backing: &File, flags: u32) -> anyhow::Result<LoopDevice> {
        let control = File::open(CONTROL).context(CONTROL)?;
        let info = Info { flags: flags | LO_FLAGS_AUTOCLEAR, ..Info::default() };
        let config = Config { fd: backing.as_raw_fd(), block_size: BLOCK_BYTES, info, ..Config::default() };
        for _ in 0..ATTEMPTS {
            // SAFETY: the request has no argument.
            let number = Errno::result(unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) })?;
            let path = format!("/dev/loop{number}");
            let device = match File::options().read(true).write(true).open(&path) {
                Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO)) => continue,
                opened => opened.with_context(|| path.clone())?,
            };
            // SAFETY: the request reads a `loop_config`.
            match Errno::result(unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, &raw const config) }) {
                // Some kernels refuse to mount a device that is open for writing.
                Ok(_) => return Ok(LoopDevice { file: File::open(&path)?, path }),
                Err(Errno::EBUSY) => std::thread::sleep(std::time::Duration::from_millis(5)),
                Err(error) => return Err(error.into()),
            }
        }
        bail!("all of them are busy")
    }
}
