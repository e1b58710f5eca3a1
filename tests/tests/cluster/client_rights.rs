//! What a client from elsewhere may do and take: each right against a mount, and against one that speaks the wire and keeps
//! no rules.

use anyhow::{Context as _, ensure};
use brickfs_proto::v1::{Call, Op, Reply, SetAttr};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::copies::{self, Copies};
use brickfs_tests::impostor::{Shown, connect};
use brickfs_tests::needs::MOUNT as NEEDS;
use brickfs_tests::run::run;
use brickfs_tests::site::{ROOT, Site, VOLUME, errno, greet, lookup};
use brickfs_tests::wire::{SESSION, Session, block_on, hello, memory_below, message};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;

const NOBODY: u32 = 65_534;
const USER: u32 = 1_234;

#[test]
fn one_that_may_change_nothing_reads_and_locks() {
    case(NEEDS, |case| {
        let site = Site::start(case, 1, 1)?;
        let (free, reader) = (site.add(1, "free", &[])?, site.add(1, "reader", &["--volume", VOLUME, "--ro"])?);
        let (ours, theirs) = (site.mount(&free, None, "free")?, site.mount(&reader, None, "reader")?);
        fs::write(ours.path().join("file"), "text")?;
        let path = theirs.path().join("file");
        ensure!(fs::read_to_string(&path).at(&path)? == "text");
        let file = File::open(&path).at(&path)?;
        ensure!(rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockShared).is_ok(), "no lock");
        let new = theirs.path().join("new");
        let refused = [
            ("create", errno(File::create(&new))),
            ("open", errno(OpenOptions::new().write(true).open(&path))),
            ("truncate", errno(OpenOptions::new().write(true).truncate(true).open(&path))),
            ("unlink", errno(fs::remove_file(&path))),
            ("mkdir", errno(fs::create_dir(&new))),
            ("rename", errno(fs::rename(&path, &new))),
            ("link", errno(fs::hard_link(&path, &new))),
            ("symlink", errno(std::os::unix::fs::symlink("x", &new))),
            ("chmod", errno(fs::set_permissions(&path, fs::Permissions::from_mode(0o600)))),
            ("chown", errno(chown(&path, Some(1), None))),
        ];
        for (what, errno) in refused {
            ensure!(errno == Some(libc::EROFS), "{what}: {errno:?}");
        }
        // And to one that keeps no rules.
        let shown = Shown::of_bundle(&site.dir.join("reader.bundle"))?;
        block_on(async {
            let (mut session, welcome) = greet(&site, 1, &shown, VOLUME).await?;
            ensure!(welcome.root.is_empty(), "it has the volume's own root");
            let attr = session.ask(lookup(&ROOT, "file")).await?.attr.context("no attributes")?;
            let (gfid, home) = (attr.gfid, attr.home);
            let mut write = Call { gfid: gfid.clone(), home, set: home, data: "x".into(), ..Call::default() };
            write.set_op(Op::Write);
            let reply = session.ask(write).await?;
            ensure!(reply.errno == libc::EROFS, "a write: {reply:?}");
            let mut read = Call { gfid: gfid.clone(), home, set: home, length: 9, ..Call::default() };
            read.set_op(Op::Read);
            ensure!(session.ask(read).await?.errno == 0, "a read");
            Ok(())
        })?;
        site.audited(1, "session with volume", "read-only client")?;
        ensure!(fs::read_to_string(ours.path().join("file"))? == "text");
        drop(file);
        theirs.unmount()?;
        ours.unmount()
    });
}

/// One that speaks the wire in another user's name does not get at what is root's alone.
fn claim_to_be_others(site: &Site) -> anyhow::Result<()> {
    let shown = Shown::of_bundle(&site.dir.join("squashed.bundle"))?;
    block_on(async {
        let mut judged = 0;
        for node in site.nodes.numbers() {
            let (mut session, _) = greet(site, node, &shown, VOLUME).await?;
            for n in 0..8 {
                let attr = session.ask(lookup(&ROOT, &format!("private-{n}"))).await?.attr.context("not there")?;
                let (gfid, home) = (attr.gfid, attr.home);
                for (uid, op) in
                    [(0, Op::Read), (USER, Op::Read), (USER, Op::Write), (USER, Op::Setattr), (0, Op::Open)]
                {
                    let mut call = Call { gfid: gfid.clone(), home, set: home, uid, length: 9, ..Call::default() };
                    call.set_attr = Some(SetAttr { perm: Some(0o777), ..SetAttr::default() });
                    call.set_op(op);
                    let reply = session.ask(call).await?;
                    let is_refused = [libc::EACCES, libc::EPERM].contains(&reply.errno);
                    // The other node's are not served here at all.
                    ensure!(is_refused || reply.errno == libc::EIO, "{op:?} of {uid}: {reply:?}");
                    judged += usize::from(is_refused);
                }
            }
        }
        ensure!(judged >= 40, "{judged} calls were judged");
        Ok(())
    })
}

#[test] // PROTOCOL 13
fn a_call_whose_reply_was_lost_is_answered_though_it_would_be_refused_now() {
    case(NEEDS, |case| {
        let site = Site::start(case, 1, 1)?;
        let (free, squashed) = (site.add(1, "free", &[])?, site.add(1, "squashed", &["--squash-root"])?);
        let ours = site.mount(&free, None, "free")?;
        let theirs = site.mount(&squashed, None, "squashed")?;
        let (open, file) = (ours.path().join("open"), ours.path().join("open/file"));
        fs::create_dir(&open).at(&open)?;
        fs::set_permissions(&open, fs::Permissions::from_mode(0o777)).at(&open)?;
        fs::write(&file, "text").at(&file)?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o666)).at(&file)?;
        let shown = Shown::of_bundle(&site.dir.join("squashed.bundle"))?;
        block_on(async {
            let (mut session, _) = greet(&site, 1, &shown, VOLUME).await?;
            let dir = session.ask(lookup(&ROOT, "open")).await?.attr.context("no directory")?;
            let there = session.ask(lookup(&dir.gfid, "file")).await?.attr.context("no file")?;
            let set = there.home;
            let mut write = Call { gfid: there.gfid, home: set, set, data: "more".into(), ..Call::default() };
            write.set_op(Op::Write);
            ensure!(session.ask(write.clone()).await?.errno == 0, "a write");
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).at(&file)?;
            let again = session.ask_again(write.clone()).await?;
            ensure!(again.errno == 0, "the same write: {again:?}");
            // Another operation under its number is not run, nor is its own as a new one.
            let mut read = Call { length: 9, ..write.clone() };
            read.set_op(Op::Read);
            ensure!(session.ask_again(read).await?.errno == libc::EACCES, "a read in the place of a write");
            ensure!(session.ask(write).await?.errno == libc::EACCES, "a new write");
            let mut make = lookup(&dir.gfid, "new");
            (make.home, make.set, make.perm) = (dir.home, set, 0o755);
            make.set_op(Op::MakeDirectory);
            let made = session.ask(make.clone()).await?;
            ensure!(made.errno == 0, "a directory: {made:?}");
            fs::set_permissions(&open, fs::Permissions::from_mode(0o700)).at(&open)?;
            let again = session.ask_again(make.clone()).await?;
            let gfid = |reply: &Reply| reply.attr.as_ref().map(|attr| attr.gfid.clone());
            ensure!(again.errno == 0 && gfid(&again) == gfid(&made), "the same directory: {again:?}");
            make.name = "other".into();
            ensure!(session.ask(make).await?.errno == libc::EACCES, "another directory");
            Ok(())
        })?;
        ensure!(fs::read_to_string(&file)? == "more");
        theirs.unmount()?;
        ours.unmount()
    });
}

#[test]
fn a_root_that_is_nobody_has_nobodys_rights() {
    case(NEEDS, |case| {
        let site = Site::start(case, 2, 2)?;
        let (free, squashed) = (site.add(1, "free", &[])?, site.add(1, "squashed", &["--squash-root"])?);
        let ours = site.mount(&free, Some(&site.source(&[1], VOLUME)), "free")?;
        let theirs = site.mount(&squashed, Some(&site.source(&[1], VOLUME)), "squashed")?;
        // On sets of both nodes.
        for n in 0..8 {
            let (private, public, open) = (format!("private-{n}"), format!("public-{n}"), format!("open-{n}"));
            for (name, perm) in [(&private, 0o600), (&public, 0o644), (&open, 0o777)] {
                let path = ours.path().join(name);
                match perm {
                    0o777 => fs::create_dir(&path).at(&path)?,
                    _ => fs::write(&path, "text").at(&path)?,
                }
                fs::set_permissions(&path, fs::Permissions::from_mode(perm)).at(&path)?;
            }
            let (private, public, open) =
                (theirs.path().join(private), theirs.path().join(public), theirs.path().join(open));
            let refused = [
                ("read", errno(fs::read(&private)), libc::EACCES),
                ("write", errno(OpenOptions::new().write(true).open(&public)), libc::EACCES),
                ("truncate", errno(File::create(&public)), libc::EACCES),
                ("chmod", errno(fs::set_permissions(&public, fs::Permissions::from_mode(0o666))), libc::EPERM),
                ("chown", errno(chown(&private, Some(NOBODY), Some(NOBODY))), libc::EPERM),
                ("unlink", errno(fs::remove_file(&public)), libc::EACCES),
                ("rename", errno(fs::rename(&public, open.join("taken"))), libc::EACCES),
                ("create", errno(File::create(theirs.path().join("new"))), libc::EACCES),
            ];
            for (what, errno, expected) in refused {
                ensure!(errno == Some(expected), "{what} {n}: {errno:?}");
            }
            ensure!(fs::read_to_string(&public).at(&public)? == "text");
            let own = open.join("own");
            fs::write(&own, "mine").at(&own)?;
            let meta = fs::metadata(ours.path().join(format!("open-{n}/own")))?;
            ensure!((meta.uid(), meta.gid()) == (NOBODY, NOBODY), "made by {} {}", meta.uid(), meta.gid());
            fs::set_permissions(&own, fs::Permissions::from_mode(0o600)).at(&own)?;
            ensure!(fs::read_to_string(&own).at(&own)? == "mine");
            ensure!(errno(chown(&own, Some(0), None)) == Some(libc::EPERM), "given away");
            fs::rename(&own, open.join("renamed")).at(&own)?;
            fs::remove_file(open.join("renamed"))?;
            // Other users are who they are.
            let theirs = open.join("theirs");
            let line = "umask 077; echo one > \"$1\"; echo two >> \"$1\"; chmod 400 \"$1\"; cat \"$1\"";
            let ran = run(Command::new("sh").args(["-c", line, "sh"]).arg(&theirs).uid(USER).gid(USER))?;
            ensure!(ran.ok()? == "one\ntwo\n");
            let meta = fs::metadata(ours.path().join(format!("open-{n}/theirs")))?;
            ensure!((meta.uid(), meta.mode() & 0o777) == (USER, 0o400), "{} {:o}", meta.uid(), meta.mode());
            ensure!(errno(fs::read(&theirs)) == Some(libc::EACCES), "root reads what is another's alone");
        }
        claim_to_be_others(&site)?;
        ensure!(fs::read_to_string(ours.path().join("public-0"))? == "text");
        theirs.unmount()?;
        ours.unmount()
    });
}

#[test]
fn a_client_with_a_directory_is_held_in_it() {
    case(NEEDS, |case| {
        let site = Site::start(case, 2, 2)?;
        let free = site.add(1, "free", &[])?;
        let ours = site.mount(&free, Some(&site.source(&[1], VOLUME)), "free")?;
        let inside = ours.path().join("top/inside");
        fs::create_dir_all(&inside).at(&inside)?;
        fs::write(ours.path().join("secret"), "secret")?;
        let caged = site.add(1, "caged", &["--volume", VOLUME, "--subdir", "/top/inside"])?;
        let none = site.add(1, "none", &["--volume", VOLUME, "--subdir", "/top/missing"])?;
        let line = site.mount_refused(&none, None)?;
        ensure!(line.contains("/top/missing") && line.contains("ENOENT"), "{line}");
        let theirs = site.mount(&caged, Some(&site.source(&[2], VOLUME)), "caged")?;
        // Names of either node's sets, made, changed and found from inside, and seen from outside.
        for n in 0..60 {
            let (dir, path) = (theirs.path().join(format!("dir-{n}")), theirs.path().join(format!("dir-{n}/file")));
            fs::create_dir(&dir).at(&dir)?;
            fs::write(&path, format!("{n}")).at(&path)?;
            let linked = theirs.path().join(format!("link-{n}"));
            fs::hard_link(&path, &linked).at(&linked)?;
            let moved = theirs.path().join(format!("dir-{n}/moved"));
            fs::rename(&path, &moved).at(&path)?;
            ensure!(fs::read_to_string(inside.join(format!("dir-{n}/moved")))? == format!("{n}"));
            fs::write(inside.join(format!("outer-{n}")), "outer")?;
            let outer = theirs.path().join(format!("outer-{n}"));
            ensure!(fs::read_to_string(&outer).at(&outer)? == "outer");
            fs::remove_file(&outer).at(&outer)?;
            if n % 2 == 0 {
                fs::remove_dir_all(&dir).at(&dir)?;
            }
        }
        let listed = fs::read_dir(theirs.path())?.count();
        ensure!(listed == 90 && fs::read_dir(&inside)?.count() == listed, "{listed} names");
        ensure!(!theirs.path().join("../caged/secret").exists() && !theirs.path().join("secret").exists());
        // To one that speaks the wire: by the gfids that a client of all was told.
        let (all, shown) =
            (Shown::of_bundle(&site.dir.join("free.bundle"))?, Shown::of_bundle(&site.dir.join("caged.bundle"))?);
        block_on(async {
            let (mut known, _) = greet(&site, 1, &all, VOLUME).await?;
            let top = found(&mut known, &ROOT, "top").await?;
            let inner = found(&mut known, &top, "inside").await?;
            let (mut session, welcome) = greet(&site, 1, &shown, VOLUME).await?;
            ensure!(welcome.root.len() == 16 && welcome.root[..] != inner[..], "its root is told as it is");
            for gfid in [&ROOT[..], &top, &inner] {
                for op in [Op::Getattr, Op::Readdir, Op::Lookup, Op::Open] {
                    let mut call = lookup(gfid, "secret");
                    (call.length, call.flags) = (100, 0);
                    call.set_op(op);
                    let reply = session.ask(call).await?;
                    let is_refused = [libc::ESTALE, libc::ENOENT, libc::EIO].contains(&reply.errno);
                    // A name that is another node's is to be asked for there, and found there as little.
                    ensure!(is_refused && reply.attr.is_none(), "{op:?}: {reply:?}");
                }
            }
            let mut call = lookup(&welcome.root, "");
            call.set_op(Op::Getattr);
            call.home = welcome.root_home;
            call.set = welcome.root_home;
            let reply = session.ask(call).await?;
            ensure!(reply.errno == 0 || reply.errno == libc::EIO, "its own root: {reply:?}");
            ensure!(reply.attr.is_none_or(|attr| attr.gfid[..] == welcome.root[..]), "it is told as itself");
            Ok(())
        })?;
        theirs.unmount()?;
        ours.unmount()
    });
}

async fn found(session: &mut Session, parent: &[u8], name: &str) -> anyhow::Result<Vec<u8>> {
    // Its sets are on two nodes; a lookup finds it from either.
    let reply = session.ask(lookup(parent, name)).await?;
    Ok(reply.attr.with_context(|| format!("{name}: errno {}", reply.errno))?.gfid.to_vec())
}

#[test]
fn a_client_that_reads_no_replies_takes_its_share_of_the_node_and_no_more() {
    const CALLS: u64 = 3_000;
    const LIMIT_BYTES: u64 = 200 << 20;
    case(NEEDS, |case| {
        let site = Site::start(case, 1, 1)?;
        let machine = site.add(1, "laptop", &[])?;
        let mount = site.mount(&machine, None, "m")?;
        let path = mount.path().join("large");
        fs::write(&path, vec![7; 1 << 20]).at(&path)?;
        let shown = Shown::of_bundle(&site.dir.join("laptop.bundle"))?;
        block_on(async {
            let (mut session, _) = greet(&site, 1, &shown, VOLUME).await?;
            let attr = session.ask(lookup(&ROOT, "large")).await?.attr.context("no attributes")?;
            let mut greedy = Vec::new();
            for _ in 0..3 {
                let mut connection = connect(site.nodes.address(1), Some(&shown)).await?;
                let mut call = connection.call(SESSION).await?;
                call.send(message(&hello(VOLUME, rand::random())), false).await?;
                for request in 1..=CALLS {
                    let (gfid, home) = (attr.gfid.clone(), attr.home);
                    let mut read = Call { request, lowest_unanswered: 1, gfid, home, set: home, ..Call::default() };
                    (read.length, read.epoch, read.generation) = (512 << 10, 1, 1);
                    read.set_op(Op::Read);
                    call.send(message(&read), false).await?;
                }
                greedy.push((connection, call));
            }
            // A session more is the same client's: it waits, and is there all the same. Others do not notice.
            let pid = site.nodes.process(1)?.pid();
            for _ in 0..20 {
                site.nodes.brickctl(1, &["volume", "status", VOLUME])?.ok()?;
                memory_below(pid, LIMIT_BYTES, Duration::ZERO)?;
            }
            let other = site.add(1, "other", &[])?;
            let theirs = site.mount(&other, None, "theirs")?;
            ensure!(fs::read(theirs.path().join("large"))?.len() == 1 << 20);
            theirs.unmount()?;
            drop(greedy);
            Ok(())
        })?;
        // Its own mount goes on once that is over.
        ensure!(fs::read(&path).at(&path)?.len() == 1 << 20);
        mount.unmount()
    });
}

#[test]
fn an_epoch_that_never_comes_holds_up_nobody_else() {
    case(NEEDS, |case| {
        let safe = Copies::start(case, 1, 2)?;
        let (mount, primary) = (safe.mount(3, "mount")?, safe.primary(0, 3)?.0);
        let site = Site { nodes: safe.nodes, dir: safe.dir };
        let shown = Shown::of_bundle(&site.bundle(primary, "reader", &["--ro"])?)?;
        block_on(async {
            let (mut session, _) = greet(&site, primary, &shown, copies::VOLUME).await?;
            let reply = session.ask(Call { epoch: u64::MAX, ..lookup(&ROOT, "file") }).await;
            ensure!(reply.is_err(), "its session goes on: {reply:?}");
            Ok(())
        })?;
        fs::write(mount.path().join("file"), "text")?;
        mount.unmount()
    });
}
