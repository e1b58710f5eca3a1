//! Removes the servers, mounts, loop devices and files of interrupted tests. `tests/run.sh` runs this after Ctrl-C.

use brickfs_tests::scratch::Scratch;

fn main() -> anyhow::Result<()> {
    // Creating a directory clears the abandoned ones beside it.
    Scratch::in_memory()?;
    Scratch::on_disk()?;
    Ok(())
}
