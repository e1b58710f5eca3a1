//! fsx on a mount of four bricks, with a short file and a long one.

use brickfs_tests::case::{Case, case};
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::fsx::Load;
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::scrub::Scrub;

fn fsx_passes(case: &Case, file_mib: u64) -> anyhow::Result<()> {
    let load = if is_soak() { Load::long(file_mib, 1_000_000) } else { Load { file_mib, seeds: 1, operations: 6_000 } };
    let cluster = Cluster::in_memory(case)?;
    load.run(case, &case.in_memory()?, cluster.mount())?;
    Scrub::new(cluster.socket(), VOLUME).must_find_nothing()
}

#[test]
fn fsx_passes_on_a_file_of_8_mib() {
    case(MOUNT, |case| fsx_passes(case, 8));
}

#[test]
fn soak_fsx_passes_on_a_file_of_64_mib() {
    case(MOUNT, |case| fsx_passes(case, 64));
}
