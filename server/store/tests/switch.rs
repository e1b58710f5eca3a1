//! This executable links the store as `brickd` does: with the workspace's features, and without `simulate_in_tests!`.

use brickfs_records::effect::Effect;
use brickfs_store::fs;
use brickfs_store::limit::Limit;
use brickfs_store::log::EffectLog;

#[test]
fn a_program_has_the_real_limits_and_no_simulated_disk() {
    assert_eq!(Limit { real: 100, small: 1 }.get(), 100);
    assert!(!fs::exists(std::path::Path::new("/simulated/node0")).unwrap());
}

#[test]
fn a_program_keeps_the_contents_of_effects_out_of_its_debug_log() {
    let (dir, output) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
    let subscriber = tracing_subscriber::fmt().with_max_level(tracing::Level::DEBUG);
    let _guard = tracing::subscriber::set_default(subscriber.with_writer(output.reopen().unwrap()).finish());
    EffectLog::create(&dir.path().join("log")).unwrap();
    let (mut log, _) = EffectLog::open(&dir.path().join("log")).unwrap();
    let (position, time, client, steps, outcome) = Default::default();
    log.append(&Effect { position, time, client, request: 987_654_321, steps, outcome }).unwrap();
    assert!(!std::fs::read_to_string(output.path()).unwrap().contains("987654321"));
}
