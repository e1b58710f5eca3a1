//! Walks a tree, and finds the objects that cannot be adopted. It changes nothing, not even access times.

use super::convert::REPLACEMENT;
use super::findings::{EXAMPLES_MAX, Findings, Problem};
use super::links::MissingNames;
use super::tree::{Object, entries, has_entry};
use super::users::OpenFiles;
use super::{Adoption, Progress, glusterfs, shards};
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::handle_path;
use crate::xattrs::is_private;
use brickfs_common::attr::Kind;
use brickfs_common::name::{RESERVED_XATTR_PREFIX, RESTORE_PREFIX};
use brickfs_common::stripes::FILE_BYTES_MAX;
use brickfs_records::meta::{META_XATTR, Meta};
use rustix::fs::StatxAttributes;
use rustix::io::{Errno, Result};
use rustix::ioctl::{Getter, Opcode, ioctl, opcode};

/// Each level of a walk holds two descriptors. No path of 4,096 bytes reaches deeper.
pub const DEPTH_MAX: usize = 2_048;
// The limits of a volume, see `docs/limits.md`.
const LINKS_MAX: u32 = 64_999;
const XATTR_NAMES_MAX_BYTES: usize = 63 << 10;
const XATTR_VALUES_MAX_BYTES: usize = 8 << 20;
/// On ext4: the header of an attribute, with its padding.
const EXT4_XATTR_OVERHEAD: usize = 20;
/// On ext4: the header of the attributes' block, and an object's record.
const EXT4_BLOCK_RESERVE: usize = 36 + 88;
/// A longer link target takes a block on ext4. A directory's handle has 33 bytes before the name.
const EXT4_INLINE_NAME_MAX: usize = 59 - 33;
const CASEFOLD_FLAG: u32 = 0x4000_0000;

/// What a tree holds.
#[derive(Default)]
pub struct Census {
    /// The objects that have no handle yet.
    pub new_objects: u64,
    /// The directories among them.
    pub new_directories: u64,
    /// The blocks that ext4 adds for records and link targets which do not fit into their inodes.
    pub extra_blocks: u64,
    pub used_bytes: u64,
    has_files: bool,
    has_data: bool,
}

impl Census {
    pub fn has_only_empty_files(&self) -> bool {
        self.has_files && !self.has_data
    }
}

struct Checker<'a> {
    adoption: &'a Adoption,
    root: &'a Object<'a>,
    /// The project that new entries of the root inherit.
    project: Option<u32>,
    /// The block size, if the file system is ext4.
    ext4_block_bytes: Option<usize>,
    findings: &'a mut Findings,
    progress: &'a Progress,
    missing: MissingNames,
    open_files: OpenFiles,
    /// The number of directories with a quota of GlusterFS, and the first of them.
    quotas: (u64, Vec<String>),
    census: Census,
}

/// Checks every object.
pub fn walk(
    adoption: &Adoption,
    root: &Object<'_>,
    open_files: OpenFiles,
    findings: &mut Findings,
    progress: &Progress,
) -> Result<Census> {
    let stat = fs::fstatfs(&adoption.root)?;
    let mut checker = Checker {
        adoption,
        root,
        project: inherited_project(&adoption.root),
        ext4_block_bytes: (stat.f_type == libc::EXT4_SUPER_MAGIC).then_some(stat.f_bsize as usize),
        findings,
        progress,
        missing: MissingNames::default(),
        open_files,
        quotas: (0, Vec::new()),
        census: Census::default(),
    };
    checker.check(root, 0)?;
    if let (count @ 1.., dirs) = &checker.quotas {
        let dirs = dirs.join(", ");
        checker
            .findings
            .note(&format!("the quotas of these directories are not carried over ({count} in all): {dirs}"));
    }
    if checker.missing.has_overflowed() {
        checker.findings.add(Problem::TooManyLinks);
    } else if !checker.missing.is_empty() {
        let problem = if adoption.mark.glusterfs { Problem::GlusterExtraLink } else { Problem::OutsideLink };
        checker.findings.add(problem);
        checker.name_outside_links(root, problem, 0)?;
    }
    Ok(checker.census)
}

impl Checker<'_> {
    fn add(&mut self, problem: Problem, object: &Object<'_>) {
        self.findings.add_case(problem, || object.shown());
    }

    fn exceeds(&mut self, limit: &str, object: &Object<'_>) {
        self.findings.add_case(Problem::BeyondLimits, || format!("{}: {limit}", object.shown()));
    }

    /// Fragments, shards and link files are incomplete wherever they are. The hash ranges of a volume that has shrunk are stale.
    fn applies(&self, problem: Problem, object: &Object<'_>) -> bool {
        let volume = self.adoption.volume;
        match problem {
            Problem::Distributed => self.adoption.mark.glusterfs && !volume.is_some_and(|it| it.has_one_set),
            Problem::Sharded => {
                !shards::is_whole(object, volume.is_some_and(|it| it.is_sharding_off), self.adoption.is_resumed)
            }
            Problem::PendingHeal | Problem::WriteProtected => self.adoption.mark.glusterfs,
            _ => true,
        }
    }

    fn is_mount(&self, object: &Object<'_>) -> bool {
        let device = |object: &Object<'_>| (object.stat.stx_dev_major, object.stat.stx_dev_minor);
        object.parent.is_some()
            && (object.stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT) || device(object) != device(self.root))
    }

    fn check(&mut self, object: &Object<'_>, depth: usize) -> Result<()> {
        if self.progress.is_abandoned() {
            return Err(Errno::CANCELED);
        }
        if self.is_mount(object) {
            self.add(Problem::NestedMount, object);
            return Ok(());
        }
        self.open_files.report_users(object.stat.stx_ino, self.findings);
        let reserved = [RESTORE_PREFIX.as_bytes(), b".brickfs-next-"];
        if depth == 1 && (object.name == DOT_DIR.as_bytes() || reserved.iter().any(|it| object.name.starts_with(it))) {
            self.add(Problem::ReservedName, object);
        }
        let unchangeable = StatxAttributes::IMMUTABLE | StatxAttributes::APPEND | StatxAttributes::VERITY;
        if object.stat.stx_attributes.intersects(unchangeable) {
            self.add(Problem::Unchangeable, object);
        }
        let record = self.check_xattrs(object)?;
        match object.kind() {
            Kind::Directory => self.check_directory(object, depth, record.is_some()),
            _ => self.check_file(object, record),
        }
    }

    /// Returns the record that an interrupted adoption has written.
    fn check_xattrs(&mut self, object: &Object<'_>) -> Result<Option<Meta>> {
        let is_glusterfs = self.adoption.mark.glusterfs;
        let (mut names_bytes, mut values_bytes, mut ext4_bytes) = (0, 0, 0);
        let (mut record, mut problems) = (None, std::collections::BTreeSet::new());
        let names = object.xattr_names()?;
        if names.iter().any(|name| glusterfs::is_quota_limit(name)) {
            self.quotas.0 += 1;
            self.quotas.1.extend((self.quotas.1.len() < EXAMPLES_MAX).then(|| object.shown()));
        }
        for name in names.iter().filter(|name| !is_private(name)) {
            let Some(value) = object.xattr(name)? else { continue };
            if name.starts_with(RESERVED_XATTR_PREFIX) && !self.adoption.is_resumed {
                problems.insert(Problem::ForeignRecords);
            } else if name == META_XATTR.as_bytes() {
                record = Meta::decode(&value).ok();
            }
            problems.extend(glusterfs::problem_of(name, &value).filter(|problem| self.applies(*problem, object)));
            if !(name.starts_with(RESERVED_XATTR_PREFIX) || is_glusterfs && glusterfs::is_own_xattr(name)) {
                names_bytes += name.len() + 1;
                values_bytes += value.len();
                // A value that is larger than a block has an inode of its own.
                let is_inline = self.ext4_block_bytes.is_some_and(|block| value.len() < block);
                ext4_bytes += EXT4_XATTR_OVERHEAD + name.len() + if is_inline { value.len() } else { 0 };
            }
        }
        problems.into_iter().for_each(|problem| self.add(problem, object));
        if names_bytes > XATTR_NAMES_MAX_BYTES || values_bytes > XATTR_VALUES_MAX_BYTES {
            self.exceeds("over 63 KiB of names or 8 MiB of values in extended attributes", object);
        }
        if let Some(block_bytes) = self.ext4_block_bytes.filter(|_| record.is_none()) {
            self.census.extra_blocks += u64::from(ext4_bytes > 0);
            if ext4_bytes + EXT4_BLOCK_RESERVE > block_bytes {
                self.add(Problem::NoRoomForRecord, object);
            }
        }
        Ok(record)
    }

    fn check_file(&mut self, file: &Object<'_>, record: Option<Meta>) -> Result<()> {
        let is_at = |path: Option<String>| path.map_or(Ok(false), |path| file.is_at(&self.adoption.root, &path));
        let is_special = record.as_ref().is_some_and(|record| record.kind.is_record());
        let has_spare_link = is_at(is_special.then(|| format!("{DOT_DIR}/tmp/{REPLACEMENT}")))?;
        let has_handle = is_at(record.map(|record| format!("{DOT_DIR}/handles/{}", handle_path(&record.gfid))))?;
        let has_gluster_link = self.adoption.mark.glusterfs && is_at(glusterfs::link_of(file)?)?;
        let names = file
            .stat
            .stx_nlink
            .saturating_sub([has_handle, has_spare_link, has_gluster_link].map(u32::from).iter().sum());
        if !self.missing.count(file.stat.stx_ino, names) {
            return Ok(());
        }
        if names > LINKS_MAX {
            self.exceeds("over 64,999 hard links", file);
        }
        if file.stat.stx_size > FILE_BYTES_MAX {
            self.exceeds("larger than 16 TiB", file);
        }
        self.census.new_objects += u64::from(!has_handle);
        self.census.used_bytes += file.stat.stx_blocks * 512;
        self.census.has_files |= file.kind() == Kind::File;
        self.census.has_data |= file.kind() == Kind::File && file.stat.stx_size > 0;
        Ok(())
    }

    fn check_directory(&mut self, object: &Object<'_>, depth: usize, has_record: bool) -> Result<()> {
        if depth >= DEPTH_MAX {
            self.exceeds("2,048 directories deep", object);
            return Ok(());
        }
        let dir = object.open()?;
        let has_handles = has_entry(&dir, &format!("{DOT_DIR}/handles"))?;
        if depth > 0 && (has_handles || glusterfs::volume_id(object)?.is_some()) {
            self.add(Problem::NestedBrick, object);
            return Ok(());
        }
        let is_casefolded = rustix::fs::ioctl_getflags(dir.as_linux()?).is_ok_and(|it| it.bits() & CASEFOLD_FLAG != 0);
        if is_casefolded || object.stat.stx_attributes.contains(StatxAttributes::ENCRYPTED) {
            self.add(Problem::SpecialDirectory, object);
            return Ok(());
        }
        if inherited_project(&dir) != self.project {
            self.add(Problem::OtherProject, object);
        }
        if !has_record {
            self.census.new_objects += 1;
            self.census.new_directories += 1;
            let needs_block = self.ext4_block_bytes.is_some() && object.name.len() > EXT4_INLINE_NAME_MAX;
            self.census.extra_blocks += u64::from(needs_block);
        }
        for entry in entries(&dir)? {
            let name = entry?.name;
            if depth == 0 && self.adoption.is_internal(&name) {
                continue;
            }
            match Object::at(&dir, &name, Some(object)).and_then(|child| self.check(&child, depth + 1)) {
                // `--check` may run while the tree is in use.
                Ok(()) | Err(Errno::NOENT) => {}
                Err(Errno::CANCELED) => return Err(Errno::CANCELED),
                Err(error) => {
                    self.findings.add_case(Problem::Unreadable, || format!("{}: {error}", object.shown_with(&name)));
                }
            }
            let used_bytes = self.census.used_bytes;
            self.progress.with(|report| (report.names_count, report.used_bytes) = (report.names_count + 1, used_bytes));
        }
        Ok(())
    }

    /// A second walk, since the first one has kept no paths. It skips what the first has reported as unreadable.
    fn name_outside_links(&mut self, object: &Object<'_>, problem: Problem, depth: usize) -> Result<()> {
        let dir = object.open()?;
        for entry in entries(&dir)? {
            let name = entry?.name;
            if self.missing.is_empty() {
                break;
            }
            let Ok(child) = Object::at(&dir, &name, Some(object)) else { continue };
            if self.is_mount(&child) || depth == 0 && self.adoption.is_internal(&name) {
                continue;
            }
            if child.kind() == Kind::Directory && depth < DEPTH_MAX {
                self.name_outside_links(&child, problem, depth + 1).ok();
            } else if self.missing.take(child.stat.stx_ino) {
                self.add(problem, &child);
            }
        }
        Ok(())
    }
}

/// The project of XFS or ext4 that a directory passes on. The kernel links only files of that project into it.
#[allow(unsafe_code)] // rustix has no wrapper for this ioctl
fn inherited_project(dir: &File) -> Option<u32> {
    /// `struct fsxattr`: flags, extent size, number of extents, project, and three further words.
    type FsXattr = [u32; 7];
    const GET: Opcode = opcode::read::<FsXattr>(b'X', 31);
    const PROJECT_INHERIT: u32 = 0x200;
    // SAFETY: FS_IOC_FSGETXATTR writes one `struct fsxattr`.
    let [flags, _, _, project, ..] = unsafe { ioctl(dir.as_linux().ok()?, Getter::<GET, FsXattr>::new()) }.ok()?;
    (flags & PROJECT_INHERIT != 0 && project != 0).then_some(project)
}
