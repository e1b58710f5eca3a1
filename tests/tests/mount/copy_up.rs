//! An overlayfs copy-up keeps a program's privileges. The same changes by a program still clear them.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::cluster::Cluster;
use brickfs_tests::kernel_features::Feature;
use brickfs_tests::needs::Need;
use brickfs_tests::run::shell;
use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};

const NEEDS: &[Need] = &[Need::Root, Need::Fuse, Need::Overlay, Need::Kernel(Feature::FuseTmpfile)];
const CAPABILITY: &str = "security.capability";
/// `cap_net_raw+ep`
const NET_RAW: [u32; 5] = [0x0200_0001, 1 << 13, 0, 0, 0];

fn grant(file: &File) -> anyhow::Result<()> {
    fsetxattr(file, CAPABILITY, NET_RAW.map(u32::to_le_bytes).as_flattened(), XattrFlags::empty())?;
    Ok(file.set_permissions(Permissions::from_mode(0o6755))?)
}

/// The mode, and whether the file has a capability.
fn privileges(file: &File) -> anyhow::Result<(u32, bool)> {
    Ok((file.metadata()?.mode() & 0o7777, fgetxattr(file, CAPABILITY, &mut [0_u8; 64][..]).is_ok()))
}

#[test]
fn a_copy_up_keeps_setuid_setgid_and_capabilities() {
    case(NEEDS, |case| {
        let cluster = Cluster::in_memory(case)?;
        let root = cluster.mount();
        ["lower", "upper", "work", "merged"].into_iter().try_for_each(|name| fs::create_dir(root.join(name)))?;
        let mut program = File::create(root.join("lower/program"))?;
        program.write_all(b"code")?;
        fchown(&program, Some(7), Some(42))?;
        grant(&program)?;
        let touch = r#"cd "$1" && mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work,metacopy=off o merged &&
            touch -c merged/program && umount merged"#;
        shell(touch, &[&root])?.ok()?;
        let copy = File::open(root.join("upper/program"))?;
        ensure!(privileges(&copy)? == (0o6755, true));
        ensure!(copy.metadata()?.gid() == 42 && std::io::read_to_string(copy)? == "code");
        Ok(())
    });
}

#[test]
fn chown_and_truncate_clear_the_privileges_of_a_file_without_a_name() {
    case(NEEDS, |case| {
        let cluster = Cluster::in_memory(case)?;
        let file = File::options().write(true).custom_flags(libc::O_TMPFILE).open(cluster.mount())?;
        for owner in [0, 7] {
            grant(&file)?;
            fchown(&file, Some(owner), None)?;
            ensure!(privileges(&file)? == (0o755, false));
            grant(&file)?;
            file.set_len(10)?;
            ensure!(privileges(&file)? == (0o6755, false));
        }
        Ok(())
    });
}
