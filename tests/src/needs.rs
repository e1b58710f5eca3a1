//! What a machine must have for a test. A test never passes without it: `tests/run.sh` surveys the prerequisites first
//! and has nextest skip the tests that lack one, and a test that is run anyway fails.

use crate::kernel_features::Feature;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Something that a test needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Need {
    /// To be root.
    Root,
    /// /dev/fuse.
    Fuse,
    /// Loop devices, and being allowed to mount file systems.
    Loop,
    /// A program in PATH, or in /sbin or /usr/sbin.
    Program(&'static str),
    /// A file or directory, such as an interface of the kernel.
    Path(&'static str),
    /// PostgreSQL's server.
    Postgres,
    /// Network namespaces, and being allowed to make them.
    NetNamespaces,
    /// Permission to use real-time scheduling.
    RealTime,
    /// A kernel with overlayfs.
    Overlay,
    /// A kernel with EROFS.
    Erofs,
    /// The project's directory is a git repository.
    GitCheckout,
    /// /var/tmp is on the root file system.
    ScratchOnRoot,
    /// A kernel with this feature. List it after what its probe needs.
    Kernel(Feature),
}

/// Names the file that a survey appends to. During a survey tests only report what they lack, and do not run.
const SURVEY_VARIABLE: &str = "BRICKFS_SURVEY";

/// What a test with a cluster and a mount needs.
pub const MOUNT: &[Need] = &[Need::Root, Need::Fuse];
/// What a test with loop file systems and a mount needs.
pub const LOOP_MOUNT: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Loop,
    Need::Program("mkfs.ext4"),
    Need::Program("mkfs.xfs"),
    Need::Program("xfs_io"),
    Need::Program("losetup"),
];
/// What a test with bricks on btrfs needs besides `LOOP_MOUNT`.
pub const BTRFS: &[Need] = &[Need::Program("mkfs.btrfs")];
/// What a test with a mount and a disk that hangs needs.
pub const HANGING_DISK: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Loop,
    Need::Program("mkfs.ext4"),
    Need::Program("losetup"),
    Need::Program("fsfreeze"),
];
/// What a test with nodes that are cut off from each other needs.
pub const CUTS: &[Need] =
    &[Need::Root, Need::NetNamespaces, Need::Program("ip"), Need::Program("nft"), Need::Program("nsenter")];

impl Need {
    /// Why this machine lacks it; `None` if it has it.
    pub fn what_lacks(&self) -> Option<String> {
        match self {
            Need::Root => (!rustix::process::geteuid().is_root()).then(|| "it needs root".to_owned()),
            Need::Fuse => (!Path::new("/dev/fuse").exists()).then(|| "there is no /dev/fuse".to_owned()),
            Need::Loop => {
                (!Path::new("/dev/loop-control").exists()).then(|| "there is no /dev/loop-control".to_owned())
            }
            Need::Path(path) => (!Path::new(path).exists()).then(|| format!("there is no {path}")),
            Need::Postgres => (!crate::postgres::is_here()).then(|| "PostgreSQL is not installed".to_owned()),
            Need::NetNamespaces => {
                let made = Command::new("unshare").args(["--net", "true"]).stderr(Stdio::null()).status();
                (!made.is_ok_and(|status| status.success())).then(|| "it may not make network namespaces".to_owned())
            }
            Need::RealTime => {
                let ran = Command::new("chrt").args(["--fifo", "1", "true"]).stderr(Stdio::null()).status();
                (!ran.is_ok_and(|status| status.success())).then(|| "it may not use real-time scheduling".to_owned())
            }
            Need::Program(name) => find_program(name).is_none().then(|| format!("{name} is not installed")),
            Need::Overlay => {
                let is_loaded = fs::read_to_string("/proc/filesystems").is_ok_and(|list| list.contains("overlay"));
                let load = || Command::new("modprobe").arg("overlay").stderr(Stdio::null()).status();
                (!is_loaded && !load().is_ok_and(|status| status.success()))
                    .then(|| "the kernel has no overlayfs".to_owned())
            }
            Need::Erofs => rustix::mount::fsopen("erofs", rustix::mount::FsOpenFlags::FSOPEN_CLOEXEC)
                .is_err()
                .then(|| "the kernel has no EROFS".to_owned()),
            Need::GitCheckout => (!crate::run::project_dir().join(".git").exists())
                .then(|| "the project's directory is not a git repository".to_owned()),
            Need::Kernel(feature) => match feature.is_present() {
                Ok(is_present) => (!is_present).then(|| format!("the kernel lacks {feature:?}")),
                Err(error) => Some(format!("the probe for {feature:?} has failed: {error:#}")),
            },
            Need::ScratchOnRoot => {
                let device = |path: &str| rustix::fs::stat(path).map(|stat| stat.st_dev).ok();
                (device("/") != device("/var/tmp")).then(|| "/var/tmp is not on the root file system".to_owned())
            }
        }
    }
}

/// The file to report to, if this process is part of a survey.
pub(crate) fn survey_file() -> Option<PathBuf> {
    std::env::var_os(SURVEY_VARIABLE).map(PathBuf::from)
}

/// Appends a line `BINARY TEST REASON` to `file` if the current test is to be skipped.
pub(crate) fn survey(needs: &[Need], file: &Path) -> anyhow::Result<()> {
    let Some(reason) = needs.iter().find_map(Need::what_lacks) else { return Ok(()) };
    let (binary, test) = (std::env::var("NEXTEST_BINARY_ID")?, std::env::var("NEXTEST_TEST_NAME")?);
    let line = format!("{binary} {test} {reason}\n");
    Ok(fs::File::options().append(true).open(file)?.write_all(line.as_bytes())?)
}

/// Whether the long tests run too.
pub fn is_soak() -> bool {
    std::env::var_os("SOAK").is_some_and(|value| value == "1")
}

/// Where a program of the system is.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut dirs = std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from));
    dirs.find_map(|dir| {
        let path = dir.join(name);
        fs::metadata(&path).is_ok_and(|meta| meta.is_file()).then_some(path)
    })
}
