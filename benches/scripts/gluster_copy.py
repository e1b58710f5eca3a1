#!/usr/bin/env python3
"""Compare `brickfs-gluster-copy copy` with rsync, from a GlusterFS volume with two replicas to one with a single brick.

Run as root from the project's root after `make release`. It uses the simulated hosts of over_network.py, and needs
GlusterFS and rsync.
"""

import argparse
import dataclasses
import os
import random
import time

from harness import eventually, plain_path, require, sh
from over_network import MOUNT, Lab, brickfs, gluster, ip, network, on

FILES_PER_DIRECTORY = 100
# The copy program does not record a file that was changed in the last 3 s, and would read it again.
SETTLING_SECONDS = 4


def measure(lab: Lab, command: str, files: int) -> tuple[float, float]:
    """Return the seconds for a first copy between new volumes, and for a second one without changes."""
    old = lab.work / "old"
    with network(lab):
        gluster(lab)
        new_lab = dataclasses.replace(lab, replica=1, spare=1, work=lab.work / "new")
        new_lab.work.mkdir()
        eventually(brickfs(new_lab))
        old.mkdir()
        mount_old = f"{on(lab.client)} glusterfs --acl --capability -s {ip(1)} --volfile-id bench {old}"
        sh(mount_old)
        try:
            sizes = random.Random(0)
            for number in range(files):
                directory = old / str(number // FILES_PER_DIRECTORY)
                if number % FILES_PER_DIRECTORY == 0:
                    directory.mkdir()
                (directory / str(number)).write_bytes(os.urandom(sizes.randint(1, 8000)))
            sh(f"umount {old} && {mount_old}")

            def timed() -> float:
                time.sleep(SETTLING_SECONDS)
                start = time.monotonic()
                sh(f"{on(lab.client)} {command} {old}/ {MOUNT}/")
                return time.monotonic() - start

            return timed(), timed()
        finally:
            sh(f"umount {old} || umount -l {old}", check=False)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=3000, help="number of files of up to 8 KB")
    parser.add_argument("--rtt-us", type=int, default=1000, help="added round-trip time in microseconds")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--work", type=plain_path, default="/dev/shm/brickfs-copy", help="a new directory")
    args = parser.parse_args()
    require("rsync", "rsync")
    lab = Lab(range(1, 3), replica=2, stripe=1, rtt_us=args.rtt_us, work=args.work, programs=args.bin, mbit=1000)
    copy = f"{args.bin}/brickfs-gluster-copy --state-dir {args.work}/records copy"
    for name, command in [("brickfs-gluster-copy", copy), ("rsync", "rsync -aHAXS")]:
        first, second = measure(lab, command, args.files)
        print(f"{name:22}first run {first:6.1f} s, second run {second:6.1f} s", flush=True)


if __name__ == "__main__":
    main()
