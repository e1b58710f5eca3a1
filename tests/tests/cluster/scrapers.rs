//! A bundle that can only read metrics.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::impostor::{Shown, http_get};
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{Nodes, free_port};
use brickfs_tests::site::{Site, VOLUME, WITHIN};
use brickfs_tests::wire::block_on;
use std::os::unix::fs::{MetadataExt as _, chown};

#[test]
fn a_scraper_reads_only_metrics_and_follows_a_ca_rotation() {
    case(MOUNT, |case| {
        let (dir, port) = (case.in_memory()?, free_port()?);
        let mut site = Site { nodes: Nodes::none(&dir)?, dir };
        site.nodes.add(&["--metrics", &format!("0.0.0.0:{port}")])?;
        site.make_volume(VOLUME, 1)?;
        let (machine, bundle) = (site.add(1, "scraper", &["--metrics"])?, site.dir.join("scraper.bundle"));
        let get = |path| block_on(http_get(&format!("127.0.0.1:{port}"), &Shown::of_bundle(&bundle)?, path));
        let brickctl = |args: &[&str]| site.nodes.brickctl(1, args)?.ok();
        ensure!(get("/metrics")?.contains("brickfs_build_info"));
        ensure!(get("/")?.starts_with("HTTP/1.1 403"));
        let refusal = site.mount_refused(&machine, Some(&site.source(&[1], VOLUME)))?;
        ensure!(refusal.contains("can only read metrics"), "{refusal}");
        ensure!(brickctl(&["client", "list"])?.contains("metrics only"));

        chown(&bundle, Some(1234), None)?;
        brickctl(&["cluster", "rotate-ca", "start"])?;
        eventually_ok("the node is ready", WITHIN, || {
            ensure!(!brickctl(&["cluster", "rotate-ca", "status"])?.contains("Waiting for nodes"));
            Ok(())
        })?;
        brickctl(&["client", "renew", &bundle.display().to_string()])?;
        ensure!(bundle.metadata()?.uid() == 1234 && get("/metrics")?.contains("brickfs_build_info"));
        brickctl(&["cluster", "rotate-ca", "finish"])?;
        ensure!(get("/metrics")?.contains("brickfs_build_info"));
        Ok(())
    });
}

#[test]
fn scrapers_and_rotations_are_refused_while_an_older_node_may_be_a_member() {
    case(MOUNT, |case| {
        let mut nodes = Nodes::none(&case.in_memory()?)?;
        nodes.add(&["--max-protocol", "2"])?;
        for args in [&["client", "add", "scraper", "--metrics"][..], &["cluster", "rotate-ca", "start"]] {
            let refusal = nodes.brickctl(1, args)?.refused(1)?;
            ensure!(refusal.contains("version 7"), "{refusal}");
        }
        Ok(())
    });
}
