#!/usr/bin/env python3
"""Time a Debian container on a volume against the same system in a local directory. Run as root.

The volume has three replicas on the hosts of over_network.py. Bricks and the local directory are in memory.
"""

import argparse
import contextlib
import statistics
import tempfile
import time
from pathlib import Path

from harness import eventually, plain_path, require, sh
from over_network import MOUNT, Lab, brickfs, network

# Seconds for each case.
Times = dict[str, float]

NAME = "bench"
# systemctl fails until systemd listens.
BOOTED = "until systemctl is-system-running --wait | grep -qE 'running|degraded'; do sleep 0.02; done"
WORK = {
    "read all of /usr after the boot": "tar c /usr | wc -c",
    "200 x /bin/true": "for i in $(seq 200); do /bin/true; done",
    "dpkg -i coreutils": "dpkg -i /run/coreutils.deb",
    "cp -a /usr/share; sync": "cp -a /usr/share /copy && sync -f /",
}


def timed(command: str) -> float:
    start = time.perf_counter()
    sh(command)
    return time.perf_counter() - start


def run_container(lxc: Path, start: str, stop: str, package: Path) -> Times:
    """Boot the container and run the workload in it."""
    inside = f"timeout 300 lxc-attach -P {lxc} -n {NAME} --clear-env -- sh -c"
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(sh, stop, check=False)
        times = {"first boot": timed(f'{start} && {inside} "{BOOTED}"')}
        sh(f"cat {package} | {inside} 'cat >/run/coreutils.deb'")
        times |= {case: timed(f"{inside} '{command}'") for case, command in WORK.items()}
    return times


def in_directory(args: argparse.Namespace, package: Path) -> Times:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as lxc:
        root = Path(lxc, NAME, "rootfs")
        root.mkdir(parents=True)
        times = {"import": timed(f"tar xf {args.image} -C {root}")}
        root.with_name("config").write_text(
            f"lxc.include = /usr/share/lxc/config/common.conf\nlxc.net.0.type = empty\nlxc.rootfs.path = dir:{root}\n"
        )
        name = f"-P {lxc} -n {NAME}"
        return times | run_container(Path(lxc), f"lxc-start {name}", f"lxc-stop -k {name}", package)


def on_volume(args: argparse.Namespace, package: Path) -> Times:
    lab = Lab(range(1, 4), 3, 1, args.rtt_us, Path("/dev/shm/brickfs-containers"), args.bin)
    with network(lab):
        mount, lxc = brickfs(lab), lab.work / "lxc"
        lxc.mkdir()
        eventually(mount)
        brickctl = f"BRICKFS_STORE={MOUNT}/lxc BRICKFS_LXCPATH={lxc} {args.bin}/brickctl"
        times = {"import": timed(f"{brickctl} image import debian {args.image}")}
        times["create"] = timed(f"{brickctl} container create {NAME} --image debian")
        eventually(f"umount {MOUNT}")
        sh(mount)
        start, stop = f"{brickctl} container start {NAME}", f"{brickctl} container stop {NAME}"
        return times | run_container(lxc, start, stop, package)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--image", type=plain_path, default="target/tools/debian.tar", help="see 'make system-tools'")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--rtt-us", type=int, default=500, help="round-trip time between the hosts")
    parser.add_argument("--rounds", type=int, default=3, help="medians are reported")
    args = parser.parse_args()
    require("lxc-start", "lxc")
    with tempfile.TemporaryDirectory() as downloads:
        sh(f"cd {downloads} && apt-get download coreutils")
        package = next(Path(downloads).iterdir())
        rounds = [(in_directory(args, package), on_volume(args, package)) for _ in range(args.rounds)]
    print(f"{'seconds':32}{'local':>8}{'BrickFS':>9}")
    for case in rounds[0][1]:
        local, volume = (statistics.median(pair[column].get(case, 0) for pair in rounds) for column in (0, 1))
        print(f"{case:32}{local:8.2f}{volume:9.2f}")


if __name__ == "__main__":
    main()
