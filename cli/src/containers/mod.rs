//! LXC containers and their images on a volume. Each module uses only those that are listed after it.
//!
//! | Module | Job |
//! |---|---|
//! | `image` | the `brickctl image` commands |
//! | `container` | the `brickctl container` commands, and the processes that guard a running container |
//! | `images` | the store's catalogue of images |
//! | `format` | the two storage formats, files and directories, behind one interface |
//! | `lxc` | LXC's tools and directories on this host |
//! | `archive` | tar, squashfs, OCI and LXD images |
//! | `store` | the directory on the volume, its locks and its staging area |
//! | `kernel` | mounts, loop devices, ID maps and processes |
//! | `tree` | copying file trees |

mod archive;
pub mod container;
mod format;
pub mod image;
mod images;
mod kernel;
mod lxc;
mod store;
mod tree;
