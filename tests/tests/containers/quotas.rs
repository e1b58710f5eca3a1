//! Building and changing images and containers in a store whose directories have quotas.

use crate::hosts::{LXC, must_contain, must_print};
use crate::images::Bench;
use brickfs_tests::case::case;
use brickfs_tests::cluster::VOLUME;

fn set_quota(bench: &Bench, directory: &str, bytes: &str) -> anyhow::Result<()> {
    let path = format!("/store/{directory}");
    bench.cluster.brickctl(&["volume", "quota", VOLUME, "set", &path, "--bytes", bytes])?.ok().map(drop)
}

#[test]
fn commands_work_with_a_quota_on_each_directory_of_the_store() {
    case(LXC, |case| {
        let bench = Bench::start(case)?;
        let prepare = "mkdir -p lxc src/etc; echo data >src/etc/file; brickctl image import base src --format dir
            brickctl container create old --image base --format dir";
        bench.sh(prepare)?.ok()?;
        for directory in ["images", "containers", "images/base", "containers/old"] {
            set_quota(&bench, directory, "1GiB")?;
        }
        for command in [
            "image import second src",
            "image convert base",
            "container set old --ip 10.0.3.30/24",
            "container convert old",
            "container create web --image second",
            "container clone old copy --format dir",
            "container commit copy saved --format dir",
        ] {
            bench.sh(&format!("brickctl {command}"))?.ok()?;
        }
        let look = "cd $BRICKFS_STORE; cat images/saved/rootfs/etc/file; stat -c %s containers/web/layer-*";
        must_print(bench.sh(look)?, &["data", "1073741824"])?;

        set_quota(&bench, "images", "1MiB")?;
        let too_large = "head -c 12M /dev/urandom >src/big; brickctl image import big src";
        must_contain(&bench.sh(too_large)?.refused(1)?, "quota exceeded")?;
        let left = "cd $BRICKFS_STORE; find . -name '.staging-*'; ls images";
        must_print(bench.sh(left)?, &["base", "saved", "second"])
    });
}
