//! `Errno`: the only number that crosses layers, from the brick's system call to the kernel's reply.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A Linux errno (generic numbering of x86-64, arm64 and riscv64). Never zero.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Errno(pub i32);

macro_rules! errnos {
    ($($name:ident = $number:literal),* $(,)?) => {
        #[allow(missing_docs)] // the names are the documentation: errno(3)
        impl Errno {
            $(pub const $name: Errno = Errno($number);)*

            /// The symbolic name, if it is one that BrickFS itself answers with.
            pub fn name(self) -> Option<&'static str> {
                match self.0 {
                    $($number => Some(stringify!($name)),)*
                    _ => None,
                }
            }
        }
    };
}

errnos! {
    EPERM = 1, ENOENT = 2, EINTR = 4, EIO = 5, ENXIO = 6, E2BIG = 7, EBADF = 9, EAGAIN = 11,
    ENOMEM = 12, EACCES = 13, EBUSY = 16, EEXIST = 17, EXDEV = 18, ENODEV = 19, ENOTDIR = 20,
    EISDIR = 21, EINVAL = 22, ENFILE = 23, EMFILE = 24, EFBIG = 27, ENOSPC = 28, ESPIPE = 29,
    EROFS = 30, EMLINK = 31, ERANGE = 34, EDEADLK = 35, ENAMETOOLONG = 36, ENOLCK = 37, ENOSYS = 38, ENOTEMPTY = 39,
    ELOOP = 40, ENODATA = 61, EREMOTE = 66, EPROTO = 71, EOVERFLOW = 75, EOPNOTSUPP = 95, ETIMEDOUT = 110,
    EHOSTDOWN = 112, ESTALE = 116, EDQUOT = 122, ECANCELED = 125,
}

impl Errno {
    /// Whether it says that a disk or its file system has failed, and nothing of what was asked: other disks can do it.
    pub fn is_of_disk(self) -> bool {
        // EBADMSG and EUCLEAN are how file systems report damaged blocks.
        const EBADMSG: i32 = 74;
        const ESHUTDOWN: i32 = 108;
        const EUCLEAN: i32 = 117;
        // ext4 returns ENOMEM when it cannot get the buffer of a block, as on a device that has shrunk.
        matches!(self, Errno::EIO | Errno::EROFS | Errno::ENXIO | Errno::ENODEV | Errno::ENOMEM)
            || matches!(self.0, EBADMSG | ESHUTDOWN | EUCLEAN)
    }
}

impl fmt::Debug for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => f.write_str(name),
            None => write!(f, "errno {}", self.0),
        }
    }
}

impl fmt::Display for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl std::error::Error for Errno {}

impl From<std::io::Error> for Errno {
    /// An error without a number (a short write, say) is EIO: something below broke its contract.
    fn from(error: std::io::Error) -> Errno {
        error.raw_os_error().map_or(Errno::EIO, Errno)
    }
}
