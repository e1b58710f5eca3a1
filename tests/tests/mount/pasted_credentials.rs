//! Bundles and join tokens still work after a terminal or mail program has indented, padded and wrapped them.

use brickfs_tests::case::case;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::Nodes;
use brickfs_tests::site::{Machine, Site};
use std::fs;

fn pasted(text: &str) -> String {
    let rows = text.lines().flat_map(|line| line.as_bytes().chunks(50));
    let rows: Vec<String> = rows.map(|row| format!("    {}  \r\n", String::from_utf8_lossy(row))).collect();
    format!("\u{feff}{}", rows.concat())
}

#[test]
fn a_pasted_bundle_is_installed_and_mounts() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let bundle = site.bundle(1, "laptop", &["--volume", "data"])?;
        fs::write(&bundle, pasted(&fs::read_to_string(&bundle)?))?;
        let machine = Machine { config: site.dir.join("etc/client.toml") };
        machine.install(&bundle)?.ok()?;
        site.mount(&machine, None, "point")?.unmount()
    });
}

#[test]
fn a_pasted_token_joins_a_node() {
    case(&[], |case| {
        let nodes = Nodes::apart(&case.in_memory()?, 2)?;
        nodes.brickctl(2, &["peer", "join", "--token", &pasted(&nodes.token(1)?)])?.ok()?;
        nodes.wait_healthy()
    });
}
