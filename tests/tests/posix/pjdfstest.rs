//! pjdfstest whole on a mount of four bricks, on tmpfs and on the machine's disk.

use brickfs_tests::bricks;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::cluster::Cluster;
use brickfs_tests::install::Installed;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::pjdfstest::{Part, Suite, TESTS_MIN};

#[test]
fn soak_pjdfstest_passes_with_bricks_in_memory() {
    case(MOUNT, |case| run_suite(case, &Cluster::in_memory(case)?));
}

#[test]
fn pjdfstest_passes_with_bricks_on_disk() {
    case(MOUNT, |case| run_suite(case, &Cluster::on_disk(case)?));
}

fn run_suite(case: &Case, cluster: &Cluster) -> anyhow::Result<()> {
    let _installed = Installed::new()?;
    let (dir, mut suite) = (case.in_memory()?, Suite::default());
    suite.run(&dir, cluster.mount(), Part::All)?;
    suite.run(&dir, cluster.mount(), Part::Erofs)?;
    let count = suite.must_have_passed(TESTS_MIN)?;
    say(&format!("{}: pjdfstest: {count} tests", case.name()));
    bricks::emptied(cluster.bricks())
}
