//! Mounts on machines that are no nodes: what a bundle lets in and what it does not, and how that ends. The processes of the
//! mounts have a directory of settings of their own and no `brickd` on their machine.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::impostor::Shown;
use brickfs_tests::kernel_mounts;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT as NEEDS, is_soak};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::run::{program, run};
use brickfs_tests::site::{Machine, Site, VOLUME, WITHIN, errno, greet};
use brickfs_tests::wire::block_on;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// A client's lease.
const LEASE: Duration = Duration::from_secs(15);

#[test]
fn a_machine_that_is_no_node_mounts_with_a_bundle() {
    case(NEEDS, |case| {
        let site = Site::start(case, 2, 2)?;
        let machine = site.add(2, "laptop", &["--volume", VOLUME])?;
        let bundle = site.dir.join("laptop.bundle");
        ensure!(
            fs::metadata(&bundle).at(&bundle)?.permissions().mode() & 0o7777 == 0o600,
            "others may read the bundle"
        );
        for file in machine.bundles()? {
            ensure!(fs::metadata(&file).at(&file)?.permissions().mode() & 0o7777 == 0o600, "{}", file.display());
        }
        let dir = machine.config.with_file_name("clients");
        ensure!(fs::metadata(&dir).at(&dir)?.permissions().mode() & 0o7777 == 0o700, "{}", dir.display());
        let first = site.mount(&machine, Some(&site.source(&[1], VOLUME)), "m1")?;
        let text = |n: usize| format!("{n}\n").repeat(1_000 * n);
        for n in 0..40 {
            let path = first.path().join(format!("file-{n}"));
            fs::write(&path, text(n)).at(&path)?;
        }
        fs::create_dir(first.path().join("sub"))?;
        fs::write(first.path().join("sub/inner"), "inner")?;
        // Every form: another node, two of them, without a port, a directory, none at all.
        let hosts = format!("127.0.0.1:/{VOLUME}");
        for (n, source) in [
            Some(site.source(&[2], VOLUME)),
            Some(site.source(&[2, 1], VOLUME)),
            Some(hosts),
            Some(site.source(&[1, 2], &format!("{VOLUME}/sub"))),
            None,
        ]
        .into_iter()
        .enumerate()
        {
            let mount = site.mount(&machine, source.as_deref(), &format!("form-{n}"))?;
            let (name, expected) = if n == 3 { ("inner", "inner".to_owned()) } else { ("file-39", text(39)) };
            let path = mount.path().join(name);
            ensure!(fs::read_to_string(&path).at(&path)? == expected, "{}", path.display());
            let shown = kernel_mounts::find(mount.path()).context("not mounted")?;
            ensure!(shown.source.contains(&format!(":/{VOLUME}")), "{shown:?}");
            mount.unmount()?;
        }
        site.audited(2, "client add laptop --volume data", "ok")?;
        first.unmount()
    });
}

#[test]
fn a_removed_client_is_out_at_once_with_what_it_has_open() {
    case(NEEDS, |case| {
        let site = Site::start(case, 2, 2)?;
        let (goes, stays) = (site.add(1, "goes", &[])?, site.add(2, "stays", &[])?);
        let theirs = site.mount_with(&goes, Some(&site.source(&[2, 1], VOLUME)), "goes", "strict,timeout=60")?;
        let ours = site.mount(&stays, Some(&site.source(&[1], VOLUME)), "stays")?;
        let paths: Vec<PathBuf> = (0..8).map(|n| theirs.path().join(format!("file-{n}"))).collect();
        let mut open = Vec::new();
        for path in &paths {
            fs::write(path, "text").at(path)?;
            open.push(OpenOptions::new().read(true).write(true).open(path).at(path)?);
        }
        let clients = site.nodes.json(2, &["client", "list"])?;
        ensure!(clients.as_array().is_some_and(|clients| clients.len() == 2), "{clients}");
        ensure!(site.nodes.brickctl(1, &["client", "list"])?.ok()?.contains("goes"));
        site.nodes.brickctl(2, &["client", "remove", "goes"])?.ok()?;
        let removed = Instant::now();
        for number in site.nodes.numbers() {
            site.audited(number, "connection", "revoked")?;
        }
        ensure!(removed.elapsed() < LEASE, "it was let in for {:?}", removed.elapsed());
        // What it writes does not arrive, and nothing that it asks for is answered any more.
        for file in &mut open {
            file.write_all(b"more").ok();
        }
        drop(open);
        ensure!(errno(fs::metadata(&paths[0])) == Some(libc::EIO), "it is answered");
        ensure!(removed.elapsed() < LEASE, "its calls have waited for {:?}", removed.elapsed());
        ensure!(theirs.log().contains("was removed") || theirs.log().contains("lost"), "{}", theirs.log());
        for n in 0..8 {
            let path = ours.path().join(format!("file-{n}"));
            ensure!(fs::read_to_string(&path).at(&path)? == "text", "it still writes");
            fs::write(&path, "ours").at(&path)?;
        }
        let line = site.mount_refused(&goes, Some(&site.source(&[1], VOLUME)))?;
        ensure!(line.contains("was removed"), "{line}");
        site.audited(2, "client remove goes", "ok")?;
        // Added again it is another client; the old bundle stays of no use.
        site.nodes.brickctl(1, &["client", "remove", "stays"])?.ok()?;
        let again = site.bundle(1, "again", &[])?;
        ensure!(site.nodes.brickctl(1, &["client", "add", "again", "--out", "/dev/null/x"])?.refused(1).is_ok());
        let refused =
            site.nodes.brickctl(1, &["client", "add", "other", "--out", &again.display().to_string()])?.refused(1)?;
        ensure!(refused.contains("cannot make"), "{refused}");
        let known = site.nodes.json(1, &["client", "list"])?;
        ensure!(known.as_array().is_some_and(|known| known.len() == 1), "a refused add has let one in: {known}");
        theirs.kill()?;
        ours.kill()
    });
}

#[test]
fn which_of_two_bundles_mounts_is_for_the_operator_to_say() {
    case(NEEDS, |case| {
        let site = Site::start(case, 1, 1)?;
        let machine = site.add(1, "writes", &["--volume", VOLUME])?;
        machine.install(&site.bundle(1, "reads", &["--volume", VOLUME, "--ro"])?)?.ok()?;
        let source = site.source(&[1], VOLUME);
        let line = site.mount_refused(&machine, Some(&source))?;
        let files = machine.bundles()?;
        ensure!(line.contains("clients reads, writes can both mount this volume: choose with -o bundle="), "{line}");
        ensure!(files.iter().all(|file| line.contains(&file.display().to_string())), "{line}");
        for (file, may_write) in files.iter().zip([false, true]) {
            let options = format!("strict,timeout=60,bundle={}", file.display());
            let mount = site.mount_with(&machine, Some(&source), "chosen", &options)?;
            let written = fs::write(mount.path().join("file"), "text").is_ok();
            ensure!(written == may_write, "{}: written: {written}", file.display());
            mount.unmount()?;
        }
        Ok(())
    });
}

#[test]
fn what_was_not_granted_is_refused_in_one_line() {
    case(NEEDS, |case| {
        let site = Site::start(case, 1, 1)?;
        site.make_volume("other", 1)?;
        let machine = site.add(1, "laptop", &["--volume", VOLUME])?;
        let line = site.mount_refused(&machine, Some(&site.source(&[1], "other")))?;
        ensure!(line.contains("no client bundle") && line.contains("'other'"), "{line}");
        // One that asks all the same.
        let shown = Shown::of_bundle(&site.dir.join("laptop.bundle"))?;
        let refused = block_on(async { greet(&site, 1, &shown, "other").await.map(drop) });
        let reason = format!("{:#}", refused.err().context("it was let in")?);
        ensure!(reason.contains("does not exist here"), "{reason}");
        site.audited(1, "session with volume 'other'", "refused")?;
        // Nobody is answered there, and a cluster with another authority.
        let line = site.mount_refused(&machine, Some(&format!("127.0.0.1:1:/{VOLUME}")))?;
        ensure!(line.contains("127.0.0.1:1"), "{line}");
        let strangers = case.in_memory()?;
        let others = Nodes::cluster(&strangers, 1)?;
        let line = site.mount_refused(&machine, Some(&format!("{}:/{VOLUME}", others.address(1))))?;
        ensure!(line.contains("not signed by this cluster's authority"), "{line}");
        // Bundles of two clusters side by side: each finds its own.
        let foreign = strangers.join("foreign.bundle");
        others.brickctl(1, &["client", "add", "foreign", "--out", &foreign.display().to_string()])?.ok()?;
        machine.install(&foreign)?.ok()?;
        let mount = site.mount(&machine, Some(&site.source(&[1], VOLUME)), "both")?;
        fs::write(mount.path().join("file"), "text")?;
        mount.unmount()?;
        let line = site.mount_refused(&machine, Some(&format!("{}:/none", others.address(1))))?;
        ensure!(line.contains("client 'foreign'") && line.contains("'none'"), "{line}");
        // Texts that are no bundles, or not whole.
        let good = fs::read_to_string(site.dir.join("laptop.bundle"))?;
        let bad = site.dir.join("bad.bundle");
        for (text, reason) in [
            (String::new(), "not a client bundle"),
            (good[..good.len() / 2].to_owned(), "bundle"),
            (good.replacen("version = 1", "version = 9", 1), "version 9"),
        ] {
            fs::write(&bad, text)?;
            let line = machine.install(&bad)?.refused(1)?;
            ensure!(line.contains(reason), "{line}");
        }
        let installed = &machine.bundles()?[1];
        ensure!(installed.display().to_string().contains("laptop@"), "{}", installed.display());
        fs::write(installed, "damaged").at(installed)?;
        let line = site.mount_refused(&machine, Some(&site.source(&[1], VOLUME)))?;
        ensure!(line.contains("laptop@") && line.contains("not a client bundle"), "{line}");
        machine.install(&site.dir.join("laptop.bundle"))?.ok()?;
        let mount = site.mount(&machine, Some(&site.source(&[1], VOLUME)), "mended")?;
        ensure!(fs::read_to_string(mount.path().join("file"))? == "text");
        mount.unmount()
    });
}

#[test]
fn a_mount_outlives_the_node_that_it_was_given() {
    case(NEEDS, |case| {
        // The third node has no bricks.
        let mut site = Site::start(case, 3, 2)?;
        let machine = site.add(3, "laptop", &["--volume", VOLUME])?;
        let through = site.mount(&machine, Some(&site.source(&[3], VOLUME)), "through")?;
        let write = |mount: &Mount, round: usize| -> anyhow::Result<()> {
            for n in 0..20 {
                let path = mount.path().join(format!("{round}-{n}"));
                fs::write(&path, format!("{round} {n}")).at(&path)?;
            }
            Ok(())
        };
        write(&through, 0)?;
        site.nodes.kill(3)?;
        write(&through, 1)?;
        // The first address that answers is taken.
        let second = site.mount(&machine, Some(&site.source(&[3, 2, 1], VOLUME)), "second")?;
        write(&second, 2)?;
        site.nodes.kill(2)?;
        site.nodes.start(2)?;
        write(&second, 3)?;
        write(&through, 4)?;
        let names = fs::read_dir(second.path())?.count();
        ensure!(names == 100, "{names} of 100 files");
        second.unmount()?;
        through.unmount()
    });
}

#[test]
fn a_clients_certificate_renews_itself_under_a_mount() {
    const LIFE: Duration = Duration::from_secs(9);
    case(NEEDS, |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::none(&dir)?;
        for _ in 0..2 {
            nodes.add(&["--certificate-life-s", &LIFE.as_secs().to_string()])?;
        }
        nodes.join_all()?;
        let site = Site { nodes, dir };
        site.make_volume(VOLUME, 2)?;
        let machine = site.add(1, "laptop", &[])?;
        let file = machine.bundles()?.remove(0);
        let first = fs::read_to_string(&file).at(&file)?;
        // The second node has no vote and passes the request on.
        let mount = site.mount(&machine, Some(&site.source(&[2], VOLUME)), "m")?;
        let other = site.mount(&machine, Some(&site.source(&[1], VOLUME)), "other")?;
        // What was renewed is renewed again within two lives.
        let (started, looked_at) = (Instant::now(), LIFE * if is_soak() { 3 } else { 2 });
        let mut round = 0;
        while started.elapsed() < looked_at {
            for root in [mount.path(), other.path()] {
                let path = root.join(format!("file-{}", round % 10));
                fs::write(&path, format!("{round}")).at(&path)?;
                ensure!(fs::read_to_string(&path).at(&path)? == format!("{round}"));
            }
            round += 1;
            if !is_soak() {
                std::thread::sleep(Duration::from_millis(100));
            }
        }
        ensure!(fs::read_to_string(&file).at(&file)? != first, "the installed bundle is the first one");
        ensure!(fs::metadata(&file).at(&file)?.permissions().mode() & 0o7777 == 0o600);
        let state = site.nodes.cluster_json(1)?;
        let count = state["clients"]["laptop"]["certificates"].as_array().map_or(0, Vec::len);
        ensure!((1..=3).contains(&count), "{count} certificates are kept");
        // The bundle of the beginning has ended, and does not replace what is there.
        let line = machine.install(&site.dir.join("laptop.bundle"))?.refused(1)?;
        ensure!(line.contains("expired") && line.contains("client add"), "{line}");
        mount.unmount()?;
        other.unmount()
    });
}

#[test]
fn an_administrator_runs_brickctl_from_elsewhere() {
    case(NEEDS, |case| {
        let site = Site::start(case, 2, 1)?;
        let (ops, laptop) = (site.bundle(2, "ops", &["--admin"])?, site.bundle(1, "laptop", &[])?);
        let from = |bundle: &Path, args: &[&str]| {
            let mut brickctl = Command::new(program("brickctl")?);
            brickctl.env_remove("BRICKFS_PLAYGROUND").arg("-y").args(args);
            run(brickctl.arg("--host").arg(site.nodes.address(2)).arg("--bundle").arg(bundle))
        };
        ensure!(from(&ops, &["volume", "list"])?.ok()?.contains(VOLUME));
        from(&ops, &["volume", "set", VOLUME, "comment", "from elsewhere"])?.ok()?;
        site.audited(2, "volume set data comment from elsewhere", "ok")?;
        let line = from(&laptop, &["volume", "list"])?.refused(1)?;
        ensure!(line.contains("role client may not call this"), "{line}");
        let machine = Machine { config: site.dir.join("ops-etc/client.toml") };
        machine.install(&ops)?.ok()?;
        let line = site.mount_refused(&machine, None)?;
        ensure!(line.contains("for mounting"), "{line}");
        let shown = Shown::of_bundle(&ops)?;
        ensure!(block_on(async { greet(&site, 1, &shown, VOLUME).await.map(drop) }).is_err(), "it mounts");
        site.nodes.brickctl(1, &["client", "remove", "ops"])?.ok()?;
        eventually_ok("the administrator is out", WITHIN, || {
            let line = from(&ops, &["volume", "list"])?.refused(1)?;
            ensure!(line.contains("was removed"), "{line}");
            Ok(())
        })
    });
}

#[test]
fn a_setting_limits_the_mounts_of_one_bundle() {
    case(brickfs_tests::needs::MOUNT, |case| {
        let dir = case.in_memory()?;
        let mut nodes = brickfs_tests::nodes::Nodes::none(&dir)?;
        nodes.add(&["--max-client-mounts", "34"])?;
        let site = Site { nodes, dir };
        site.make_volume(VOLUME, 1)?;
        let machine = site.add(1, "shared", &[])?;
        let mounts = (0..34).map(|number| site.mount(&machine, None, &format!("m{number}")));
        let _mounts = mounts.collect::<anyhow::Result<Vec<_>>>()?;
        site.mount_refused(&machine, None).map(drop)
    });
}
