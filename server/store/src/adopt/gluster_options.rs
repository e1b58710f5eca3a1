//! Names the settings of a GlusterFS volume that an adoption does not carry over.

use super::findings::{Findings, Problem};
use super::tree::one_line;
use std::collections::BTreeMap;

const WORM_OPTIONS: [&str; 2] = ["features.worm", "features.worm-file-level"];
/// Options whose end changes who may do what, or what protects the data, and what takes their place.
const ADVICE: [(&str, &str); 10] = [
    ("auth.allow", "give each client a bundle with 'brickctl client add'"),
    ("auth.reject", "give each client a bundle with 'brickctl client add'"),
    ("auth.ssl-allow", "give each client a bundle with 'brickctl client add'"),
    ("server.root-squash", "use 'brickctl client add --squash-root'"),
    ("server.all-squash", "BrickFS can squash only root"),
    ("features.read-only", "set the volume option 'read-only'"),
    ("features.quota", "set the limits again with 'brickctl volume quota'"),
    ("features.trash", "deleted files are gone at once, so schedule snapshots"),
    ("features.uss", "the snapshots of GlusterFS stay with it"),
    ("geo-replication.indexing", "geo-replication stops, so set up a mirror"),
];
/// GlusterFS sets these on new volumes.
const DEFAULT_OPTIONS: [&str; 5] = [
    "cluster.granular-entry-heal",
    "nfs.disable",
    "performance.client-io-threads",
    "storage.fips-mode-rchecksum",
    "transport.address-family",
];

/// Whether the value of an option is one of GlusterFS's words for false.
pub fn is_off(value: &str) -> bool {
    ["off", "no", "false", "disable", "0"].contains(&value.to_lowercase().as_str())
}

/// `info` is glusterd's file about the volume, in which only the keys of options have a dot.
pub fn report(info: &BTreeMap<String, String>, findings: &mut Findings) {
    let mut others = Vec::new();
    for (key, value) in info.iter().filter(|(key, _)| key.contains('.') && !DEFAULT_OPTIONS.contains(&key.as_str())) {
        let option = one_line(format!("{key}={value}").as_bytes());
        match ADVICE.iter().find(|(name, _)| name == key) {
            Some((_, advice)) if !is_off(value) => findings.note(&format!("{option} is not carried over: {advice}")),
            None if WORM_OPTIONS.contains(&key.as_str()) && !is_off(value) => {
                findings.add_case(Problem::WriteProtected, || option);
            }
            _ => others.push(option),
        }
    }
    if !others.is_empty() {
        findings.note(&format!("these options of GlusterFS are not carried over: {}", others.join(", ")));
    }
}
