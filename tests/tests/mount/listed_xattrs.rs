//! Programs that ask every file for its extended attributes and ACLs get them with the listing.

use crate::counted::{Counted, run_in};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::Copies;
use brickfs_tests::needs::Need;
use rustix::fs::{XattrFlags, setxattr};
use std::fs;

const NEEDS: &[Need] =
    &[Need::Root, Need::Fuse, Need::Program("rsync"), Need::Program("getfattr"), Need::Program("setfacl")];
const QUERIES: [&str; 2] = ["getxattr", "listxattr"];
const LABEL: &[u8] = b"system_u:object_r:etc_t:s0\0";
const DUMP: &str = "find tree -type f | sort | xargs getfattr -d -m - -e hex && getfacl -p tree/1 tree/1/1";

#[test]
fn programs_send_far_fewer_requests_than_there_are_files() {
    const FILES: u64 = 600;
    case(NEEDS, |case| {
        let counted = Counted::start(case, 2)?;
        let (local, filler) = (counted.volume.dir.join("local"), counted.mount("filler", "rw")?);
        // One directory has no attributes, one has labels, and one has labels, ACLs and a different value on each file.
        for number in 0..FILES {
            let path = local.join(format!("tree/{}/{number}", number % 3));
            fs::create_dir_all(path.with_file_name(""))?;
            fs::write(&path, "")?;
            let xattrs = [("security.selinux", LABEL), ("user.number", &number.to_le_bytes())];
            for (name, value) in xattrs.into_iter().take(number as usize % 3) {
                setxattr(&path, name, value, XattrFlags::empty())?;
            }
        }
        run_in(&local, "setfacl -m u:7:r tree/2/* && setfacl -d -m u:7:r tree/1")?;
        run_in(filler.path(), "rsync -aAX ../local/tree .")?;
        filler.unmount()?;
        let commands = [
            "ls -lRZ --time-style=+ tree/* | grep -v ^total",
            "ls -R tree >/dev/null && ls -l --time-style=+ tree/*/*",
            "rsync -aAXni --omit-dir-times tree/ ../local/tree/",
            "tar --xattrs --xattrs-include='*' --acls --sort=name -cf - tree | tar --xattrs -tvvf - | grep -c x:",
            "rm -rf ../copy && cp -a tree ../copy && rsync -aAXni --omit-dir-times ../copy/2/ ../local/tree/2/",
            DUMP,
        ];
        for (number, command) in commands.into_iter().enumerate() {
            let mount = counted.mount(&format!("cold-{number}"), "rw")?;
            let (output, requests) = counted.count(&mount, command)?;
            ensure!(output == run_in(&local, command)?, "{command}: {output}");
            ensure!(requests.of(&QUERIES) + requests.of(&["lookup", "getattr"]) < FILES / 3, "{command}: {requests:?}");
            mount.unmount()?;
        }
        Ok(())
    });
}

#[test]
fn soak_a_directory_of_20000_names_takes_no_request_for_each_name() {
    const FILES: u64 = 20_000;
    case(NEEDS, |case| {
        let counted = Counted { volume: Copies::start(case, 1, 1)? };
        let filler = counted.volume.mount_with(1, "filler", &[])?;
        run_in(filler.path(), &format!("mkdir large && cd large && seq {FILES} | xargs truncate -s 0"))?;
        filler.unmount()?;
        let commands = ["ls -l large | grep -c ^-", "rsync -aAXni large/ ../none/ | grep -c '^>f'"];
        for (number, command) in commands.into_iter().enumerate() {
            let mount = counted.mount(&format!("cold-{number}"), "rw")?;
            let (output, requests) = counted.count(&mount, command)?;
            ensure!(output.trim() == FILES.to_string(), "{command}: {output}");
            ensure!(requests.other_than(&[]) < FILES / 5, "{command}: {requests:?}");
            mount.unmount()?;
        }
        Ok(())
    });
}

#[test]
fn every_change_of_an_attribute_is_seen_at_once_after_a_listing() {
    case(NEEDS, |case| {
        let counted = Counted::start(case, 1)?;
        let (reader, other) = (counted.mount("reader", "rw")?, counted.mount("other", "rw")?);
        let local = counted.volume.dir.join("local");
        fs::create_dir(&local)?;
        let changes = [
            "setfattr -n user.a -v 1 $file",
            "setfattr -n user.a -v 2 $file",
            "setfattr -n user.large -v $(printf %01000d 0) $file",
            "setfacl -m u:7:rwx $file",
            "chmod 600 $file",
            "setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 $file",
            "chown 7 $file",
            "setfattr -x user.a $file",
        ];
        let both =
            |mount: &std::path::Path, command: &str| run_in(mount, command).and_then(|_| run_in(&local, command));
        // Each change has a file of its own, because a file that another mount has just changed gets no lease.
        for (writer, name) in [(&other, "other"), (&reader, "own")] {
            for (number, change) in changes.iter().enumerate() {
                let (file, before) = (format!("file={name}-{number}/f"), changes[..number].join("; "));
                both(other.path(), &format!("{file}; mkdir {name}-{number} && touch $file; {before}"))?;
                let show = format!("{file}; ls -l {name}-{number} >/dev/null; getfattr -d -m - -e hex $file");
                let (output, requests) = counted.count(&reader, &show)?;
                ensure!(output == run_in(&local, &show)?, "before '{change}'");
                ensure!(requests.of(&["listxattr"]) == 0, "the listing has not brought the attributes");
                both(writer.path(), &format!("{file}; {change}"))?;
                ensure!(
                    run_in(reader.path(), &show)? == run_in(&local, &show)?,
                    "after '{change}' by the {name} mount"
                );
            }
        }
        Ok(())
    });
}
