//! What the life of a dispersed volume adds: coding between the checks, rot in fragments, and a recovery from bare disks.

use super::events::detail;
use super::programs::Programs;
use super::volume::{Disk, Volume};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::run::{program, run, shell};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::process::Command;

/// Segments of 2 MiB, so that small files have several.
pub const GEOMETRY: &str = "4+2/16384/32";
const DATA_BRICKS: usize = 4;

pub fn resume(volume: &Volume) -> anyhow::Result<()> {
    volume.run("volume set", &["coding-idle", "1s"]).map(drop)
}

/// Waits until all idle data is coded, and then keeps the coder from changing the bricks under the checks.
pub fn pause(volume: &Volume) -> anyhow::Result<()> {
    volume.wait("all idle data is coded", "volume status", &[], |status| {
        status["coding"]["waiting_bytes"] == 0 && status["coding"]["coded_bytes"].as_u64() > Some(0)
    })?;
    volume.run("volume set", &["coding-idle", "1h"])?;
    volume.wait_healthy()
}

/// Changes a byte in one of the disk's fragments, unless it has none or that one is collected meanwhile.
pub fn damage_fragment(disk: &Disk, rng: &mut StdRng) -> anyhow::Result<()> {
    let listed = shell(r#"find "$1/.brickfs/fragments" -type f -size +64k"#, &[&disk.path()])?.stdout;
    let Some(path) = listed.lines().choose(rng) else { return Ok(()) };
    let file = match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        file => file.at(path)?,
    };
    let (offset, mut byte) = (rng.random_range(0..file.metadata()?.len()), [0]);
    detail(&format!("byte {offset} of {path} rots"));
    file.read_exact_at(&mut byte, offset).at(path)?;
    file.write_all_at(&[!byte[0]], offset).and_then(|()| file.sync_all()).at(path)
}

/// Any four disks of each group of a healthy volume hold everything that the programs have stored.
pub fn check_recovery(volume: &Volume, programs: &Programs, rng: &mut StdRng) -> anyhow::Result<()> {
    ensure!(volume.json("volume status", &[])?["coding"]["failures_left"] == 2, "a healthy volume lacks redundancy");
    let (groups, to) = (volume.groups()?, volume.site.dir.join("recovered"));
    let bricks = Vec::from_iter(groups.iter().flat_map(|group| group.sample(rng, DATA_BRICKS)).map(|disk| disk.path()));
    let ran = run(Command::new(program("brickctl")?).args(["recover", "--to"]).arg(&to).args(&bricks))?;
    let context = || format!("{}:\n{}{}", ran.command, ran.stderr, ran.stdout);
    // The exit code 3 means that there are only warnings.
    ensure!(matches!(ran.code, Some(0 | 3)), context());
    programs.read(&to, &programs.period()).with_context(context)?;
    fs::remove_dir_all(&to).at(&to)
}
