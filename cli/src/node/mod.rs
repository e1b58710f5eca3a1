//! `brickctl node init`: takes a server from an empty disk to a running `brickd`.
//!
//! Every check comes before the first change. The steps are then mkfs, the fstab line, the mount, and the start of `brickd`.
//! The fstab line marks the disk as ours, so a repeated run continues after it. A run that ends between mkfs and that line
//! leaves a signature which cannot be told from somebody's data. The next run refuses the disk, and says how to erase it.

mod advertise;
mod device;
mod file_system;
mod fstab;
mod plan;
mod service;
mod system;

use crate::Outcome;
use crate::args::{Format, Global, NodeCommand, NodeInit};
use crate::output::{confirm, print_json, write_out};
use anyhow::{Context as _, ensure};
use brickfs_admin::UsageError;
use plan::{Plan, Stage};
use service::Service;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;

/// Keeps two runs from choosing the same mount point or losing each other's fstab line.
const LOCK: &str = "/run/brickctl-node-init.lock";

/// Runs a command of the group.
pub fn run(global: &Global, command: &NodeCommand) -> anyhow::Result<Outcome> {
    let NodeCommand::Init(order) = command;
    if global.via_host.is_some() {
        return Err(UsageError("'node init' sets up the machine that it runs on: leave out --host".to_owned()).into());
    }
    ensure!(rustix::process::geteuid().is_root(), "'node init' must run as root");
    let _lock = lock()?;
    init(global, order)?;
    Ok(Outcome::Fine)
}

fn lock() -> anyhow::Result<File> {
    let file = File::options().append(true).create(true).mode(0o600).open(LOCK);
    let file = file.with_context(|| format!("cannot open {LOCK}"))?;
    if file.try_lock().is_err() {
        eprintln!("brickctl: waiting for another 'node init' to end");
        file.lock().with_context(|| format!("cannot lock {LOCK}"))?;
    }
    Ok(file)
}

fn init(global: &Global, order: &NodeInit) -> anyhow::Result<()> {
    let service = Service::find(global.socket.as_deref())?;
    let plan = Plan::make(order)?;
    confirm(global, &plan.question())?;
    // The question may have been open for a long time.
    ensure!(Plan::make(order)? == plan, "the disk or the mounts have changed meanwhile: repeat the command");

    let uuid = prepare_disk(&plan)?;
    let (disk, point, kind) = (plan.device.path.display(), plan.mount_point.display(), plan.file_system.name());
    let node = service.start().with_context(|| format!("{disk} is mounted at {point}, but brickd is not ready"))?;
    match global.output {
        Format::Json => print_json(&serde_json::json!({
            "disk": disk.to_string(),
            "file_system": kind,
            "uuid": uuid,
            "mount_point": point.to_string(),
            "formatted": plan.stage == Stage::Empty,
            "node": node.name,
            "addresses": node.addresses,
        })),
        Format::Text => {
            let addresses = node.addresses.join(", ");
            let at = if addresses.is_empty() { addresses } else { format!(" at {addresses}") };
            write_out(&format!("{disk} ({kind}) is mounted at {point}. Node '{}' is running{at}.\n", node.name))
        }
    }
}

/// Takes the disk from its stage to mounted, and returns the UUID of its file system.
fn prepare_disk(plan: &Plan) -> anyhow::Result<String> {
    let point = &plan.mount_point;
    fs::create_dir_all(point).with_context(|| format!("cannot create {}", point.display()))?;
    let entry = match &plan.stage {
        Stage::Empty => format(plan)?,
        Stage::InFstab(entry) | Stage::Mounted(entry) => entry.clone(),
    };
    if !matches!(plan.stage, Stage::Mounted(_)) {
        mount(plan, &entry).context("the disk is in /etc/fstab, but not mounted (repeat the command to continue)")?;
    }
    Ok(entry.uuid().unwrap_or_default().to_owned())
}

fn format(plan: &Plan) -> anyhow::Result<fstab::Entry> {
    plan.replaces.iter().try_for_each(fstab::disable)?;
    plan.file_system.make(&plan.device.path)?;
    let signatures = plan.device.signatures()?;
    let made = signatures.iter().find(|signature| signature.kind == plan.file_system.name());
    let uuid = made.and_then(|signature| signature.uuid.as_deref()).context("mkfs has left no file system")?;
    let entry = fstab::Entry::for_bricks(uuid, &plan.mount_point, plan.file_system);
    fstab::append(&entry)
        .with_context(|| format!("the disk is formatted; add '{entry}' to /etc/fstab and repeat the command"))?;
    Ok(entry)
}

fn mount(plan: &Plan, entry: &fstab::Entry) -> anyhow::Result<()> {
    // systemd may undo a mount whose unit names a replaced disk, or a UUID that udev has not announced yet.
    // Containers have no udev.
    system::run(system::command("udevadm").args(["settle", "--timeout=30"])).ok();
    system::systemctl(&["daemon-reload"])?;
    let mut mount = system::command("mount");
    system::run(mount.args(["-t", &entry.kind, "-o", &entry.options]).arg(&plan.device.path).arg(&plan.mount_point))?;
    Ok(())
}
