//! A `--squash-root` client gets the rights that access ACLs give, and no others.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::needs::Need;
use brickfs_tests::run::shell;
use brickfs_tests::site::Site;

const NEEDS: &[Need] = &[Need::Root, Need::Fuse, Need::Program("setfacl"), Need::Program("setpriv")];
const MEMBER: &str = "--reuid 50000 --regid 50000 --groups 50001";
/// The client's kernel lets these two do everything, so only the server can refuse.
const ROOT: &str = "--reuid 0";
const CAPABLE: &str =
    "--reuid 50000 --regid 50000 --clear-groups --inh-caps +dac_override --ambient-caps +dac_override";

/// The arguments of setfacl for a directory and a file of root's with no other rights, a user, and whether it may write them.
const CASES: [(&str, &str, bool); 9] = [
    ("g:50001:rwx", MEMBER, true),
    ("u:50000:rwx", MEMBER, true),
    ("u:65534:rwx", ROOT, true),
    ("g:65534:rwx", ROOT, true),
    ("g:50001:rwx", ROOT, false),
    ("u:65534:r-x,o::rwx", ROOT, false),
    ("u:65534:rwx,m::r-x", ROOT, false),
    ("u:50002:rwx", CAPABLE, false),
    ("g::rwx,g:50001:r-x", CAPABLE, false),
];

#[test]
fn a_squashed_client_has_the_rights_of_access_acls() {
    case(NEEDS, |case| {
        let site = Site::start(case, 2, 2)?;
        let ours = site.mount(&site.add(1, "free", &[])?, None, "free")?;
        let theirs = site.mount(&site.add(1, "squashed", &["--squash-root"])?, None, "squashed")?;
        for (number, (acl, user, may_write)) in CASES.into_iter().enumerate() {
            let make = r#"mkdir -m 700 "$1.d" && install -m 600 /dev/null "$1.f" && setfacl -m "$2" "$1.d" "$1.f""#;
            shell(make, &[&ours.path().join(number.to_string()), &acl])?.ok()?;
            // Several names, so that some are on another node than their directory.
            for path in ["f", "d/1", "d/2", "d/3", "d/4"].map(|name| theirs.path().join(format!("{number}.{name}"))) {
                let ran = shell(r#"echo text | LC_ALL=C setpriv $1 tee -a "$2""#, &[&user, &path])?;
                let is_right = if may_write { ran.code == Some(0) } else { ran.stderr.contains("Permission denied") };
                ensure!(is_right, "{acl} for {user}: {ran:?}");
            }
        }
        Ok(())
    });
}
