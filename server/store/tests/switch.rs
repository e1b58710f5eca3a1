//! This executable links the store as `brickd` does: with the workspace's features, and without `simulate_in_tests!`.

use brickfs_store::fs;
use brickfs_store::limit::Limit;

#[test]
fn a_program_has_the_real_limits_and_no_simulated_disk() {
    assert_eq!(Limit { real: 100, small: 1 }.get(), 100);
    assert!(!fs::exists(std::path::Path::new("/simulated/node0")).unwrap());
}
