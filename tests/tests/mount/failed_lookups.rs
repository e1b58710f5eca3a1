//! A failed lookup detaches no mount inside the volume. `tests/kernel/outages.sh` checks this on a kernel that is really old.

use crate::restarts::restart;
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::kernel_mounts;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::run::shell;
use brickfs_tests::site::{Site, errno};
use std::fs;

/// Root is denied the way to an inner mount, and gets one of the `allowed` errors. `brickfs` runs behind the command `before`.
fn deny_lookups(site: &Site, before: &[String], allowed: &[i32]) -> anyhow::Result<()> {
    let admin = site.mount(&site.add(1, "admin", &[])?, None, "admin")?;
    let option = format!("bundle={}", site.bundle(1, "squashed", &["--squash-root"])?.display());
    let mount = Mount::launch(before, &["-o", &option], None, &site.dir.join("squashed"))?;
    let (home, inner) = (admin.path().join("home"), mount.path().join("home/inner"));
    let script = "mkdir -m 755 $1 $1/inner $1/unseen $1/bin && mount -t tmpfs none $2 && ls $2/../bin && chmod 700 $1";
    shell(script, &[&home, &inner])?.ok()?;

    // Only a mount that sees all processes can tell that nothing is mounted on a cached name.
    if fs::read_link("/proc/self/ns/pid")?.as_os_str() == "pid:[4026531836]" {
        shell(r#"PATH="$1:$PATH" /usr/bin/env true"#, &[&inner.with_file_name("bin")])?.ok()?;
    }
    ensure!(errno(fs::metadata(inner.with_file_name("unseen"))) == Some(libc::EACCES));
    let denied = errno(fs::metadata(&inner));
    ensure!(denied.is_some_and(|errno| allowed.contains(&errno)), "{denied:?}");
    ensure!(mount.log().contains("cannot look up 'inner'") == (denied == Some(libc::ENOMEM)), "{}", mount.log());
    restart(&mount)?;
    ensure!(errno(fs::metadata(&inner)) == denied, "after a restart");
    ensure!(kernel_mounts::find(&inner).is_some(), "the inner mount is gone");

    shell("chmod 755 $1 && umount $2 && rmdir $1/inner", &[&home, &inner])?.ok()?;
    ensure!(errno(fs::metadata(&inner)) == Some(libc::ENOENT));
    Ok(())
}

#[test]
fn an_old_kernel_gets_enomem_only_for_a_denied_name_with_a_mount() {
    case(&[MOUNT, &[Need::Program("setarch")]].concat(), |case| {
        deny_lookups(&Site::start(case, 1, 1)?, &["setarch", "--uname-2.6"].map(str::to_owned), &[libc::ENOMEM])
    });
}

/// If the mount gives the real error to a kernel that then drops the name, the inner mount is lost.
#[test]
fn the_running_kernel_keeps_the_inner_mount_and_the_real_error_is_returned_or_logged() {
    case(MOUNT, |case| deny_lookups(&Site::start(case, 1, 1)?, &[], &[libc::EACCES, libc::ENOMEM]));
}
