//! Decides what `node init` has left to do with a disk, or refuses it. Nothing here changes the machine.

use super::device::{Device, Signature};
use super::fstab::{self, Entry};
use super::system;
use crate::args::{FileSystem, NodeInit};
use crate::output::size;
use anyhow::{Context as _, bail, ensure};
use brickfs_admin::UsageError;
use brickfs_client::mount_table::{self, Entry as Mount};
use std::fs;
use std::io::ErrorKind;
use std::path::{Component, Path, PathBuf};

/// The least that XFS accepts. It also rules out BIOS boot partitions, which hold a boot loader but no signature.
const DISK_MIN_BYTES: u64 = 300 << 20;
const DISKS_MAX: u32 = 1000;

/// A disk that has passed every check.
#[derive(PartialEq, Eq, Debug)]
pub struct Plan {
    pub device: Device,
    pub file_system: FileSystem,
    pub mount_point: PathBuf,
    pub stage: Stage,
    /// The fstab line of the disk whose mount point it takes over.
    pub replaces: Option<Entry>,
}

/// How far an earlier run has come.
#[derive(PartialEq, Eq, Debug)]
pub enum Stage {
    /// The disk has no signature. Only in this stage is it formatted.
    Empty,
    /// It has a file system and this fstab line.
    InFstab(Entry),
    /// It is also mounted as that line says.
    Mounted(Entry),
}

impl Plan {
    /// Inspects the disk, `/etc/fstab` and the mounts.
    pub fn make(order: &NodeInit) -> anyhow::Result<Plan> {
        let wanted_point = order.mount_point.as_deref().map(resolve).transpose()?;
        let device = Device::inspect(&order.disk)?;
        let table = fs::read("/proc/self/mountinfo").context("cannot read the mount table")?;
        let machine = Machine { fstab: fstab::read()?, mounts: mount_table::entries(&table).collect() };
        let signatures = device.signatures()?;
        let Some((file_system, entry)) = machine.find_earlier_run(&signatures) else {
            return machine.plan_format(device, &signatures, order, wanted_point);
        };
        let mount_point = resolve(&entry.point)?;
        ensure!(
            order.fs.is_none_or(|it| it == file_system) && wanted_point.is_none_or(|it| it == mount_point),
            "{} is already set up with {} for {}, and is never formatted again",
            device.path.display(),
            entry.kind,
            mount_point.display()
        );
        let stage = if machine.mounts.iter().any(|mount| mount.point == mount_point && device.is_source_of(mount)) {
            Stage::Mounted(entry.clone())
        } else {
            device.check_unused(&machine.mounts)?;
            machine.check_vacant(&mount_point)?;
            Stage::InFstab(entry.clone())
        };
        Ok(Plan { device, file_system, mount_point, stage, replaces: None })
    }

    /// What the operator is asked to confirm.
    pub fn question(&self) -> String {
        let (disk, point, kind) = (self.device.path.display(), self.mount_point.display(), self.file_system.name());
        let steps = match self.stage {
            Stage::Empty => {
                let about = self.device.describe();
                format!("{disk} ({about}) will be ERASED, formatted with {kind} and mounted at {point}")
            }
            Stage::InFstab(_) => format!("{disk} is already formatted. It will be mounted at {point}"),
            Stage::Mounted(_) => format!("{disk} is already mounted at {point}. It will stay as it is"),
        };
        format!("{steps}, and brickd will be started unless it is running. Continue?")
    }
}

/// What is mounted now, and what will be at the next boot.
struct Machine {
    fstab: Vec<Entry>,
    mounts: Vec<Mount>,
}

impl Machine {
    /// The fstab line that an earlier run has written for the only signature of a disk.
    fn find_earlier_run(&self, signatures: &[Signature]) -> Option<(FileSystem, &Entry)> {
        let [Signature { kind, uuid: Some(uuid) }] = signatures else { return None };
        let is_ours = |it: &&Entry| it.uuid() == Some(uuid.as_str()) && it.kind == *kind && it.is_for_bricks();
        FileSystem::named(kind).zip(self.fstab.iter().find(is_ours))
    }

    fn plan_format(
        &self,
        device: Device,
        signatures: &[Signature],
        order: &NodeInit,
        wanted_point: Option<PathBuf>,
    ) -> anyhow::Result<Plan> {
        let (disk, file_system) = (device.path.display(), order.fs.unwrap_or_default());
        device.check_unused(&self.mounts)?;
        let has_uuid = |uuid: &str| signatures.iter().any(|signature| signature.uuid.as_deref() == Some(uuid));
        let names_it = |entry: &&Entry| device.is_at(&entry.device_path()) || entry.uuid().is_some_and(has_uuid);
        if let Some(entry) = self.fstab.iter().find(names_it) {
            bail!("{disk} is in use: /etc/fstab names it for {}", entry.point.display());
        }
        ensure!(
            signatures.is_empty(),
            "{disk} is not empty: it has a signature of {}; only if its contents may be lost, as after an interrupted \
             'node init', erase it with 'wipefs --all {disk}'",
            signatures.iter().map(|signature| signature.kind.as_str()).collect::<Vec<_>>().join(" and ")
        );
        let (bytes, least) = (size(device.bytes), size(DISK_MIN_BYTES));
        ensure!(device.bytes >= DISK_MIN_BYTES, "{disk} is too small: it has {bytes}, and needs {least}");
        let is_replaced = |it: &&Entry| order.replace && it.is_for_bricks() && wanted_point.as_ref() == Some(&it.point);
        let replaces = self.fstab.iter().find(is_replaced).cloned();
        let mount_point = match wanted_point {
            Some(point) => self.check_free(&point, replaces.as_ref()).map(|()| point)?,
            None => self.choose_mount_point()?,
        };
        file_system.check_installed()?;
        system::check_writable(Path::new(fstab::PATH))?;
        Ok(Plan { device, file_system, mount_point, stage: Stage::Empty, replaces })
    }

    fn choose_mount_point(&self) -> anyhow::Result<PathBuf> {
        (1..=DISKS_MAX)
            .filter_map(|number| resolve(Path::new(&format!("/srv/disk{number}"))).ok())
            .find(|point| self.check_free(point, None).is_ok())
            .context("no directory /srv/diskN is free: give --mount-point")
    }

    /// A mount there must hide nothing, now or after a reboot.
    fn check_free(&self, point: &Path, replaced: Option<&Entry>) -> anyhow::Result<()> {
        self.check_vacant(point)?;
        // Resolving a mounted directory is needless, and would block if its server is down.
        let is_hidden = |entry: &&Entry| match self.is_mounted(&entry.point) {
            true => entry.point.starts_with(point),
            false => resolve(&entry.point).is_ok_and(|other| other.starts_with(point)),
        };
        match self.fstab.iter().filter(|entry| Some(*entry) != replaced).find(is_hidden) {
            Some(entry) => bail!("{} is in use: /etc/fstab has a line for {}", point.display(), entry.point.display()),
            None => Ok(()),
        }
    }

    fn is_mounted(&self, point: &Path) -> bool {
        self.mounts.iter().any(|mount| mount.point == point)
    }

    fn check_vacant(&self, point: &Path) -> anyhow::Result<()> {
        let shown = point.display();
        ensure!(!self.is_mounted(point), "{shown} is in use: something is mounted there");
        match fs::read_dir(point).map(|mut entries| entries.next()) {
            Ok(None) => Ok(()),
            Ok(Some(_)) => bail!("{shown} is not empty: a mount would hide its files"),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error).context(format!("cannot use {shown} as a mount point")),
        }
    }
}

/// A mount point without symbolic links, as systemd requires it. Its last components need not exist.
fn resolve(point: &Path) -> anyhow::Result<PathBuf> {
    if !point.is_absolute() || point.components().any(|part| part == Component::ParentDir) {
        return Err(UsageError(format!("the mount point {point:?} must be an absolute path without '..'")).into());
    }
    let existing = point.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(point);
    let mut resolved = existing.canonicalize().with_context(|| format!("cannot resolve {}", existing.display()))?;
    resolved.extend(point.strip_prefix(existing)?);
    if resolved.to_str().is_none_or(|text| text.contains(char::is_control)) {
        return Err(UsageError(format!("the mount point {resolved:?} must be UTF-8 without control characters")).into());
    }
    Ok(resolved)
}
