//! The file format: an image is one EROFS file and a layer is one sparse ext4 file. The host's kernel handles their
//! metadata, so most system calls of a container need no round trip to the servers.

use super::disk::Disk;
use super::{Layer, LayerAccess, Storage, erofs};
use crate::kernel::loop_device::{self, LoopDevice};
use crate::kernel::mount::{self, Root};
use crate::kernel::process::{find_program, run_tool};
use crate::store::lock::{self, Access};
use crate::store::{CACHE_LIFETIME, Store, volume};
use crate::tree::{Scratch, copy_sparse, count};
use anyhow::{Context as _, ensure};
use rustix::mount::MountAttrFlags;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// A fixed list, so that a layer works on hosts with older kernels and tools. With `meta_bg`, growing moves no data.
const EXT4_FEATURES: &str = "none,has_journal,ext_attr,dir_index,filetype,meta_bg,extent,64bit,flex_bg,sparse_super,\
                             large_file,huge_file,dir_nlink,extra_isize,metadata_csum";
/// Where `s_state` is in an ext4 file system, and its value if no check is needed.
const EXT4_STATE: (u64, [u8; 2]) = (1024 + 58, [1, 0]);
/// After this long, a start mounts its image a second time instead of waiting for another start.
const SHARING_TIMEOUT: Duration = Duration::from_secs(2);

/// The file format.
pub struct Files;

/// Says what this host lacks for the file format.
pub fn check_host() -> anyhow::Result<()> {
    ensure!(File::open(loop_device::CONTROL).is_ok(), "this host has no loop devices");
    for name in ["erofs", "ext4"] {
        ensure!(mount::is_supported(name), "this host's kernel has no {name}");
    }
    find_program("mkfs.erofs", "erofs-utils").and(e2fsprogs("mkfs.ext4")).map(drop)
}

fn e2fsprogs(name: &str) -> anyhow::Result<Command> {
    let mut command = Command::new(find_program(name, "e2fsprogs")?);
    command.process_group(0); // Ctrl-C must not stop it halfway
    Ok(command)
}

/// The size of the volume or of the containers' quota, within limits that keep an empty layer small and quick to make.
pub fn default_layer_size(store: &Store) -> anyhow::Result<u64> {
    let space = rustix::fs::statvfs(store.containers()).context("cannot read the size of the volume")?;
    Ok(space.f_blocks.saturating_mul(space.f_frsize).clamp(GIB, 256 * GIB) / MIB * MIB)
}

impl Storage for Files {
    fn image_name(&self) -> &'static str {
        "rootfs.erofs"
    }

    fn workspace(&self, _staging: &Path) -> anyhow::Result<Scratch> {
        erofs::mkfs()?; // refuse an unsuitable release before the tree is unpacked
        Scratch::local()
    }

    fn store_image(&self, tree: &Path, target: &Path) -> anyhow::Result<()> {
        // mkfs.erofs makes many small writes, which are faster on a local disk.
        let scratch = Scratch::local()?;
        let built = scratch.path().join("image");
        run_tool(erofs::mkfs()?.arg(&built).arg(tree), &[0])?;
        // A conversion deletes the original, so the tool is not taken on trust.
        let (stored, original) = (count(&self.mount_image(&built)?.path())?, count(tree)?);
        ensure!(stored.files == original.files, "mkfs.erofs has left files out; use the directory format");
        ensure!(
            stored.mtime_sum == original.mtime_sum,
            "mkfs.erofs has changed modification times; use the directory format"
        );
        copy_sparse(&built, target, "Storing the image").with_context(|| format!("cannot write {}", target.display()))
    }

    fn mount_image(&self, path: &Path) -> anyhow::Result<Root> {
        let file = File::open(path).or_else(|_| {
            std::thread::sleep(CACHE_LIFETIME); // another host may have just converted the image
            File::open(path)
        })?;
        let turn = lock::open(Path::new(loop_device::CONTROL)).context("this host has no loop devices")?;
        let _ = lock::wait(&turn, Access::Exclusive, SHARING_TIMEOUT);
        let device = LoopDevice::shared(&file, path)?;
        drop(turn);
        let source = format!("source={}", device.path);
        mount::detached("erofs", &[&source, "ro"], MountAttrFlags::MOUNT_ATTR_RDONLY).map(Root::Detached)
    }

    fn create_layer(&self, path: &Path, size: u64) -> anyhow::Result<()> {
        let file = File::create_new(path)?;
        file.set_len(size)?;
        let journal = format!("size={}", (size / MIB / 32).clamp(4, 64));
        let mut mkfs = e2fsprogs("mkfs.ext4")?;
        mkfs.args(["-qF", "-b", "4096", "-I", "256", "-i", "8192", "-m", "0", "-J", &journal, "-O", EXT4_FEATURES]);
        // A new file reads as zeros, so nothing needs to be cleared.
        run_tool(mkfs.args(["-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard"]).arg(path), &[0])?;
        Ok(file.sync_all()?)
    }

    fn open_layer(&self, access: &LayerAccess) -> anyhow::Result<Box<dyn Layer>> {
        let mode = if volume::is_in_snapshot(&access.path)? { "ro" } else { "discard" };
        let (mut disk, device) = Disk::attach(access, 0)?;
        let mount = mount_ext4(device, mode).map_err(|error| disk.explain(error))?;
        Ok(Box::new(FileLayer { root: Root::Detached(mount), disk }))
    }
}

/// The kernel replays the journal. A check is needed only after ext4 has found damage, or after an interrupted resize.
fn mount_ext4(device: LoopDevice, mode: &str) -> anyhow::Result<std::os::fd::OwnedFd> {
    let mut state = [0; 2];
    device.file.read_exact_at(&mut state, EXT4_STATE.0)?;
    if state != EXT4_STATE.1 {
        check_ext4(&device)?;
    }
    let source = format!("source={}", device.path);
    mount::detached("ext4", &[&source, mode, "noinit_itable", "errors=remount-ro"], MountAttrFlags::empty())
}

fn check_ext4(device: &LoopDevice) -> anyhow::Result<()> {
    run_tool(e2fsprogs("e2fsck")?.args(["-fp", &device.path]), &[0, 1])
        .context("the layer is damaged; copy its file, then repair it with e2fsck")
}

/// Grows a layer that is not mounted.
pub fn grow_layer(access: &LayerAccess, size: u64) -> anyhow::Result<()> {
    let (mut disk, device) = Disk::attach(access, size)?;
    let grown = check_ext4(&device).and_then(|()| {
        // -f: resize2fs compares the times of the last check and mount, which may come from different clocks.
        run_tool(e2fsprogs("resize2fs")?.env("RESIZE2FS_FORCE_LAZY_ITABLE_INIT", "1").args(["-f", &device.path]), &[0])
    });
    drop(device);
    grown.map_err(|error| disk.explain(error))?;
    disk.finish()
}

/// The fields are dropped in this order.
struct FileLayer {
    root: Root,
    disk: Disk,
}

impl Layer for FileLayer {
    fn root(&self) -> &Root {
        &self.root
    }

    fn failure(&mut self) -> Option<String> {
        self.disk.failure()
    }

    fn disk(&self) -> Option<&Disk> {
        Some(&self.disk)
    }

    fn sync(&mut self) -> anyhow::Result<()> {
        rustix::fs::syncfs(File::open(self.root.path())?).context("cannot flush the layer")
    }

    fn close(mut self: Box<Self>) -> anyhow::Result<()> {
        self.sync().map_err(|error| self.disk.explain(error))?;
        drop(self.root);
        self.disk.finish()
    }
}
