//! LXC containers and their images on a volume. Each module uses only those that are listed after it.
//!
//! | Module | Job |
//! |---|---|
//! | `image` | the operations on images |
//! | `container` | the operations on containers, and the processes that guard a running container |
//! | `images` | the store's catalogue of images |
//! | `format` | the two storage formats, files and directories, behind one interface |
//! | `lxc` | LXC's tools and directories on this host |
//! | `archive` | tar, squashfs, OCI and LXD images |
//! | `store` | the directory on the volume, its locks and its staging area |
//! | `kernel` | mounts, loop devices, ID maps and processes |
//! | `tree` | copying file trees |
//! | `options` | what callers pass in |
//!
//! Operations that copy data catch SIGINT and SIGTERM in order to clean up, and draw a progress bar if standard error is a
//! terminal. LXC's hooks and the background processes run the current executable as `container ROLE`. The program must
//! pass those calls to [`container::background`].

mod archive;
pub mod container;
mod format;
pub mod image;
mod images;
mod kernel;
mod lxc;
pub mod options;
mod store;
mod tree;
