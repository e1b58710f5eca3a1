//! Finds the programs and NFS exports that use a directory. It misses files that were opened under another path, as
//! through a bind mount, and programs that have nothing open at the moment.

use super::findings::{Findings, Problem};
use super::tree::one_line;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The tables of active exports: that of `exportfs`, and the kernel's.
const EXPORT_TABLES: [&str; 2] = ["/var/lib/nfs/etab", "/proc/fs/nfsd/exports"];

/// Call it before opening the directory.
pub fn check(dir: &Path, findings: &mut Findings) {
    for process in entries_of(Path::new("/proc")) {
        let Some(pid) = process.file_name().and_then(|name| name.to_str()?.parse::<u32>().ok()) else { continue };
        let is_inside = |link: PathBuf| fs::read_link(link).is_ok_and(|target| target.starts_with(dir));
        let files = entries_of(&process.join("fd")).chain(entries_of(&process.join("map_files")));
        if files.chain([process.join("cwd")]).any(is_inside) {
            let name = one_line(fs::read(process.join("comm")).unwrap_or_default().trim_ascii());
            let problem = if name.starts_with("glusterfs") { Problem::GlusterRuns } else { Problem::InUse };
            findings.add_case(problem, || format!("{name} (process {pid})"));
        }
    }
    let tables = EXPORT_TABLES.map(|table| fs::read(table).unwrap_or_default()).join(&b'\n');
    for export in overlapping_exports(&String::from_utf8_lossy(&tables), dir) {
        findings.add_case(Problem::Exported, || one_line(export.as_bytes()));
    }
}

fn entries_of(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The exports in, at or above a directory. `v4root` marks a parent that only leads to exports.
fn overlapping_exports(table: &str, dir: &Path) -> BTreeSet<String> {
    let lines = table.lines().filter(|line| line.starts_with('/') && !line.contains("v4root"));
    let paths = lines.filter_map(|line| line.split_whitespace().next()).map(|path| path.replace("\\040", " "));
    paths.filter(|path| Path::new(path).starts_with(dir) || dir.starts_with(path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exports_above_and_below_count_but_not_neighbours() {
        let table = "# Path Client(Flags)\n/\t*(ro,v4root,fsid=0)\n/srv\t*(rw)\n/srv/my\\040data/sub\ta(rw)\n\
                     /srv/my\\040data/sub\tb(ro)\n/srv/my\\040data2\t*(rw)\n";
        let found = overlapping_exports(table, Path::new("/srv/my data"));
        assert_eq!(Vec::from_iter(found), ["/srv", "/srv/my data/sub"]);
    }
}
