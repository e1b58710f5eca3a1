//! The export of an image that is larger than the 31-bit positions of a compressor.

use crate::images::{ARCHIVES, Bench};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;

/// Zeros compress fastest. These files are too small to be archived as sparse, and only varied data after the first 2 GiB
/// makes the compressor consult all of its tables.
const ROOT: &str = "mkdir -p root/bin root/etc root/usr; for n in $(seq 35); do truncate -s 59M root/bin/$n; done
    head -c 1M /dev/urandom >root/usr/last";

#[test]
fn an_image_of_more_than_2_gib_is_exported_as_xz() {
    case(ARCHIVES, |case| {
        let bench = Bench::start(case)?;
        bench.sh(ROOT)?.ok()?;
        bench.sh("brickctl image import big root --format dir; brickctl image export big big.tar.xz")?.ok()?;
        // With -R, tar prints the number of each member's first block of 512 bytes.
        let extract = "mkdir out; tar -xvRJf big.tar.xz -C out --wildcards '*usr/last'; cmp root/usr/last out/usr/last";
        let listed = bench.sh(extract)?.ok()?;
        let block = listed.strip_prefix("block ").and_then(|rest| rest.split_once(':')).context(listed.clone())?.0;
        ensure!(block.parse::<u64>()? * 512 > 2 << 30, "the random data is within the first 2 GiB: {listed}");
        Ok(())
    });
}
