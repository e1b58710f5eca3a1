//! A machine that is not a node and has no fitting bundle says so at once, and says how to get one.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::run::{program, run};
use brickfs_tests::site::Site;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Hides any node of the test machine. A mount that waits is ended with another exit code than 32.
const AS_CLIENT: &str = "for dir in /run /var/lib/brickfs; do if [ -d $dir ]; then mount -t tmpfs tmpfs $dir; fi; done
    exec timeout 20 \"$@\"";

/// The line of a mount that would wait forever for a server.
fn refusal(config: &Path, source: Option<&str>, point: &Path, options: &str) -> anyhow::Result<String> {
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", AS_CLIENT, "sh"]).arg(program("brickfs")?).args(source).arg(point);
    let line = run(command.args(["--timeout=0", "-o", options, "--config"]).arg(config))?.refused(32)?;
    ensure!(line.contains("'brickctl client add ") && line.contains("'brickctl client install "), "{line}");
    Ok(line)
}

#[test]
fn a_mount_without_any_bundle_does_not_wait() {
    case(&[Need::Root, Need::Fuse, Need::Program("unshare")], |case| {
        let dir = case.in_memory()?;
        for (source, options) in [
            (Some("127.0.0.1:1:/data"), "fg"),
            (Some("127.0.0.1:1:/data"), "bg,backup-volfile-servers=127.0.0.1:2"),
            (None, "fg"),
        ] {
            let line = refusal(&dir.join("client.toml"), source, &dir, options)?;
            ensure!(line.contains("needs a client bundle") && !line.contains("brickd"), "{line}");
        }
        Ok(())
    });
}

#[test]
fn a_mount_without_the_right_bundle_says_how_to_get_it() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let (source, point) = (site.source(&[1], "other"), site.dir.join("point"));
        fs::create_dir(&point)?;
        for (name, rights) in [("laptop", &["--volume", "data"][..]), ("ops", &["--admin"])] {
            let line = refusal(&site.add(1, name, rights)?.config, Some(&source), &point, "fg")?;
            ensure!(line.contains("is for the volume 'other'"), "{line}");
        }
        let option = format!("bundle={}/none", site.dir.display());
        let line = refusal(&site.dir.join("client.toml"), Some(&source), &point, &option)?;
        ensure!(line.contains("/none does not exist"), "{line}");
        Ok(())
    });
}
