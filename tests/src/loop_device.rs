//! Disconnects a loop device from its image, so that a file system without the shutdown ioctl can lose power.
//!
//! The device is shrunk to one sector. The kernel then fails all I/O beyond that sector, and the image stays as it is.

use crate::at::At as _;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path;

const LOOP_SET_STATUS64: libc::Ioctl = 0x4C04;
const LOOP_GET_STATUS64: libc::Ioctl = 0x4C05;

/// `struct loop_info64` of `linux/loop.h`.
type Status = [u64; 29];
/// The index of `lo_sizelimit`, in which 0 means the whole image.
const SIZE_LIMIT: usize = 4;

/// Makes reads and writes fail from now on.
pub(crate) fn disconnect(device: &Path) -> anyhow::Result<()> {
    set_size_limit(device, 512).at(device)
}

/// Gives the device its whole image again.
pub(crate) fn reconnect(device: &Path) -> anyhow::Result<()> {
    set_size_limit(device, 0).at(device)
}

fn set_size_limit(device: &Path, bytes: u64) -> io::Result<()> {
    let (device, mut status) = (File::open(device)?, Status::default());
    let call = |request: libc::Ioctl, status: &mut Status| {
        #[allow(unsafe_code)]
        // SAFETY: both requests take a pointer to a `loop_info64`, and `Status` has its size and alignment.
        let result = unsafe { libc::ioctl(device.as_raw_fd(), request, status.as_mut_ptr()) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    };
    call(LOOP_GET_STATUS64, &mut status)?;
    status[SIZE_LIMIT] = bytes;
    call(LOOP_SET_STATUS64, &mut status)
}
