//! The status page, as a browser shows it.

use crate::watched::{WITHIN, Watched};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::name_of;
use brickfs_tests::run::run;
use std::fs;
use std::process::Command;

const BROWSER: &[Need] = &[Need::Root, Need::Fuse, Need::Program("chromium")];
const COMMENT: &str = "</p><script>document.title='x'</script><img src=x> & <b>bold</b>";

/// The document that Chromium builds from a node's page, serialised. Markup that became text is escaped there.
fn document(watched: &Watched, node: usize) -> anyhow::Result<String> {
    let home = watched.volume.dir.join("browser");
    fs::create_dir_all(&home)?;
    let mut chromium = Command::new("chromium");
    chromium.env("HOME", &home).arg(format!("--user-data-dir={}", home.display()));
    chromium.args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]);
    chromium.args(["--disable-background-networking", "--disable-component-update", "--no-proxy-server"]);
    chromium.arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1");
    if rustix::process::geteuid().is_root() {
        chromium.arg("--no-sandbox"); // Chromium refuses to start as root with its sandbox
    }
    run(chromium.arg("--dump-dom").arg(format!("http://{}/", watched.address(node))))?.ok()
}

/// Waits until the page has all these pieces, and returns Chromium's document of it.
fn shown(watched: &Watched, node: usize, pieces: &[&str]) -> anyhow::Result<String> {
    let check = |page: String| {
        let missing: Vec<&&str> = pieces.iter().filter(|piece| !page.contains(**piece)).collect();
        ensure!(missing.is_empty(), "{missing:?} not in {page}");
        Ok(page)
    };
    eventually_ok("the node serves the page", WITHIN, || check(watched.get(node, "/")?))?;
    eventually_ok("the browser shows it", WITHIN, || check(document(watched, node)?))
}

#[test]
fn the_page_shows_the_whole_cluster_and_html_in_a_comment_as_text() {
    case(BROWSER, |case| {
        let mut watched = Watched::start(case)?;
        let mount = watched.volume.mount(3, "mount")?;
        watched.volume.nodes.brickctl(1, &["volume", "set", VOLUME, "comment", COMMENT])?.ok()?;
        (0..40).try_for_each(|n| fs::write(mount.path().join(format!("file-{n}")), "data"))?;
        watched.grow()?;

        // The first set has no brick on this node.
        let far_brick = format!("{}:{}", name_of(1), watched.volume.members(0)[0].1.display());
        let healthy = "<h1>BrickFS <span class=\"badge good\">healthy";
        let page = shown(
            &watched,
            3,
            &[healthy, ">leader<", ">whole<", ">primary<", ">completed<", "mounts: 1", " free of ", &far_brick],
        )?;
        ensure!(
            page.contains("id=\"capacity\"") && page.contains("<table class=\"mounts\">") && page.contains(" PID "),
            "{page}"
        );
        eventually_ok("backups have a chart of their latency too", WITHIN, || {
            let page = watched.get(3, "/")?;
            ensure!(page.matches("Disk latency in the last hour").count() == 4, "{page}");
            Ok(())
        })?;
        let as_text = COMMENT.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        ensure!(page.contains(&format!("<p class=\"comment\">{as_text}</p>")), "{page}");
        for markup in ["<script", "<img", "<b>", "://"] {
            ensure!(!page.contains(markup), "{markup} in {page}");
        }

        watched.volume.nodes.kill(2)?;
        (0..40).try_for_each(|n| fs::write(mount.path().join(format!("file-{n}")), "changed"))?;
        let degraded = "<h1>BrickFS <span class=\"badge warn\">degraded";
        let page = shown(&watched, 3, &[degraded, "needs a person", ">unreachable<", ">no answer<", " to heal"])?;
        ensure!(page.matches(">node-unreachable<").count() == 1, "{page}");
        eventually_ok("the page shows throughput", WITHIN, || {
            fs::write(mount.path().join("busy"), vec![1; 1 << 20])?;
            let page = watched.get(3, "/")?;
            ensure!(page.contains("iB/s · ") && !page.contains("written 0 B/s"), "{page}");
            ensure!(
                page.contains("Written in the last hour")
                    && !page.contains("Written in the last hour, busiest minute 0 B/s")
            );
            Ok(())
        })?;
        mount.unmount()?;

        watched.volume.nodes.kill(1)?;
        shown(&watched, 3, &["<h1>BrickFS <span class=\"badge bad\">unavailable", "<title>BrickFS: unavailable"])
            .map(drop)
    });
}
