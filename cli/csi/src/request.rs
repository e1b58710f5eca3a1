//! Validates the fields of CSI requests, without I/O.

use brickfs_common::quota::PATH_MAX_BYTES;
use brickfs_common::volume_spec::shorten;
use brickfs_csi_proto::v1::volume_capability::Mode;
use brickfs_csi_proto::v1::{CapacityRange, VolumeCapability};
use rustix::mount::MountAttrFlags;
use sha2::{Digest as _, Sha256};
use std::collections::HashMap;
use tonic::Status;

/// The directory of the volume that holds the claims which the controller has created.
pub const CLAIMS: &str = "csi";
/// The specification's limit for a name or an ID.
const STRING_MAX_BYTES: usize = 128;
const NAME_MAX_BYTES: usize = 255;
const DEFAULT_BYTES: i64 = 1 << 30;

/// Refuses an empty field.
pub fn require(field: &str, value: &str) -> Result<(), Status> {
    if value.is_empty() { Err(missing(field)) } else { Ok(()) }
}

/// The error for a required field.
pub fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("{field} is missing"))
}

/// A directory's path from the root of the volume, in its only spelling: no `.`, `..` or needless slash.
#[derive(Clone, PartialEq)]
pub struct VolumeId(String);

impl VolumeId {
    /// Any other text names no volume, and gets `NOT_FOUND`.
    pub fn parse(text: &str) -> Result<VolumeId, Status> {
        require("volume_id", text)?;
        let is_name = |name: &str| !matches!(name, "" | "." | "..") && name.len() <= NAME_MAX_BYTES;
        let is_path = text.strip_prefix('/').is_some_and(|path| path.is_empty() || path.split('/').all(is_name));
        if !is_path || text.len() > PATH_MAX_BYTES || text.contains('\0') {
            let hint = "give a path from the root of the BrickFS volume, such as /projects/a";
            return Err(Status::not_found(format!("'{}' is not a volume ID: {hint}", shorten(text))));
        }
        Ok(VolumeId(text.to_owned()))
    }

    /// The ID of a new claim. The specification allows names such as `../a`; their directory is named by a hash.
    pub fn of_name(name: &str) -> Result<VolumeId, Status> {
        require("name", name)?;
        if name.len() > STRING_MAX_BYTES || name.contains(|c: char| c.is_control() && !"\t\n\r".contains(c)) {
            let rule = format!("a name has at most {STRING_MAX_BYTES} bytes and no control characters");
            return Err(Status::invalid_argument(rule));
        }
        let plain = format!("/{CLAIMS}/{name}");
        let is_plain = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
        match is_plain && plain.len() <= STRING_MAX_BYTES {
            true => Ok(VolumeId(plain)),
            false => Ok(VolumeId(format!("/{CLAIMS}/+{}", hex::encode(Sha256::digest(name))))),
        }
    }

    /// The path, with its leading slash.
    pub fn path(&self) -> &str {
        &self.0
    }

    /// The directory's name, if it is directly in `CLAIMS`.
    pub fn claim_name(&self) -> Option<&str> {
        let (parent, name) = self.0[1..].rsplit_once('/')?;
        (parent == CLAIMS).then_some(name)
    }
}

/// The sizes that a caller accepts, in bytes.
#[derive(Clone, Copy)]
pub struct Capacity {
    least: i64,
    most: i64,
}

impl Capacity {
    /// A bound of 0 is no bound.
    pub fn parse(CapacityRange { required_bytes, limit_bytes }: CapacityRange) -> Result<Capacity, Status> {
        if required_bytes < 0 || limit_bytes < 0 {
            return Err(Status::invalid_argument("a capacity cannot be negative"));
        }
        let most = if limit_bytes == 0 { i64::MAX } else { limit_bytes };
        if required_bytes > most {
            return Err(Status::out_of_range("required_bytes exceeds limit_bytes"));
        }
        Ok(Capacity { least: required_bytes, most })
    }

    /// The size of a new claim.
    pub fn preferred(self) -> i64 {
        if self.least > 0 { self.least } else { self.most.min(DEFAULT_BYTES) }
    }

    /// The size of a claim that has `bytes` now, and cannot shrink.
    pub fn grown_from(self, bytes: i64) -> Option<i64> {
        (bytes <= self.most).then_some(bytes.max(self.least))
    }
}

/// How a pod gets a claim.
#[derive(Clone, Copy)]
pub struct Access {
    /// The flags of its bind mount.
    pub flags: MountAttrFlags,
}

impl Access {
    /// Refuses a capability that the driver lacks.
    pub fn parse(capability: &VolumeCapability) -> Result<Access, Status> {
        let refuse = |rule: &str| Status::invalid_argument(rule);
        let (None, Some(mount)) = (capability.block, &capability.mount) else {
            return Err(refuse("a claim can only be a file system: use volumeMode Filesystem"));
        };
        if !matches!(mount.fs_type.as_str(), "" | "brickfs") {
            return Err(refuse("fsType can only be brickfs"));
        }
        let mut flags = match capability.access_mode.unwrap_or_default().mode() {
            Mode::SingleNodeWriter | Mode::MultiNodeMultiWriter => MountAttrFlags::empty(),
            Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly => MountAttrFlags::MOUNT_ATTR_RDONLY,
            Mode::Unknown => return Err(refuse("use the access mode ReadWriteMany, ReadWriteOnce or ReadOnlyMany")),
        };
        for option in mount.mount_flags.iter().flat_map(|options| options.split(',')) {
            flags |= match option {
                "ro" => MountAttrFlags::MOUNT_ATTR_RDONLY,
                "noexec" => MountAttrFlags::MOUNT_ATTR_NOEXEC,
                "nosuid" => MountAttrFlags::MOUNT_ATTR_NOSUID,
                "rw" | "nodev" => MountAttrFlags::empty(), // the defaults
                // The specification forbids repeating the option, which may be a secret.
                _ => return Err(refuse("mountOptions can only have ro, rw, noexec, nosuid and nodev")),
            };
        }
        Ok(Access { flags })
    }
}

/// Checks what a claim is asked to support. The only parameters are those that the provisioner adds by itself.
pub fn check_supported(capabilities: &[VolumeCapability], parameters: &HashMap<String, String>) -> Result<(), Status> {
    capabilities.iter().try_for_each(|capability| Access::parse(capability).map(drop))?;
    match parameters.keys().find(|key| !key.starts_with("csi.storage.k8s.io/")) {
        Some(key) => Err(Status::invalid_argument(format!("the driver has no parameter '{}'", shorten(key)))),
        None => Ok(()),
    }
}
