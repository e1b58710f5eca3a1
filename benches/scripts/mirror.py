#!/usr/bin/env python3
"""Measure the time and memory of a mirror's first cycle, and of cycles with a few changes.

Run as root from the project's root after `make release`. It starts one brickd with volumes of one brick below
--work, which must be on XFS or btrfs. The source is an adopted tree. 100,000 files of 4 KiB need about 2 GB.
With --image-mib, the source is one file instead, and each change overwrites a random 4 KiB of it.
"""

import argparse
import json
import os
import random
import subprocess
import time

from adoption import adopt_new_tree, path_of
from harness import plain_path, sh
from scrub import Volume, new_volume


def cycle(volume: Volume, label: str, source: str = "source") -> None:
    command = f"{volume.admin} -o json mirror run {source} localhost:/copy --state-dir {volume.brick.parent}/mirror"
    with subprocess.Popen(command.split(), stdout=subprocess.PIPE) as mirror:
        _, status, usage = os.wait4(mirror.pid, 0)
        if status != 0 or mirror.stdout is None:
            raise SystemExit("the cycle has failed")
        summary = json.load(mirror.stdout)
    print(
        f"{label:8}{summary['seconds']:8.1f} s{summary['changes']:9} changes{usage.ru_maxrss >> 10:6} MiB", flush=True
    )


def measure_image(volume: Volume, mib: int, changes: int, rounds: int) -> None:
    image = volume.mount / "image"
    sh(f"dd if=/dev/urandom of={image} bs=1M count={mib} iflag=fullblock conv=fsync")
    cycle(volume, "first", "v")
    for _ in range(rounds):
        with image.open("r+b") as file:
            for page in random.sample(range(mib * 256), changes):
                os.pwrite(file.fileno(), os.urandom(4096), page * 4096)
            os.fsync(file.fileno())
        cycle(volume, "later", "v")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=100_000, help="number of files")
    parser.add_argument("--bytes", type=int, default=4096, help="size of each file")
    parser.add_argument("--changes", type=int, default=100, help="files that are rewritten before each later cycle")
    parser.add_argument("--image-mib", type=int, help="mirror one file of this size")
    parser.add_argument("--rounds", type=int, default=3, help="number of later cycles")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--work", type=plain_path, required=True, help="an existing directory on XFS or btrfs")
    args = parser.parse_args()
    with new_volume(args.bin, args.work) as volume:
        sh(f"{volume.admin} volume create copy --force n:{volume.brick}-copy && {volume.admin} volume start copy")
        if args.image_mib:
            measure_image(volume, args.image_mib, args.changes, args.rounds)
            return
        adopt_new_tree(volume, "source", args.files, args.bytes)
        sh(f"{volume.admin} volume start source && {volume.admin} volume set source scrub-throttle aggressive")
        while "building" in sh(f"{volume.admin} volume scrub source status").stdout:
            time.sleep(1)
        mount = volume.mount.with_name("source-mount")
        sh(f"mkdir {mount} && {args.bin}/brickfs localhost:/source {mount} -o socket={mount.parent}/socket")
        try:
            cycle(volume, "first")
            for _ in range(args.rounds):
                for number in random.sample(range(args.files), args.changes):
                    path_of(mount, number).write_bytes(os.urandom(max(args.bytes, 1)))
                cycle(volume, "later")
        finally:
            sh(f"umount {mount}")


if __name__ == "__main__":
    main()
