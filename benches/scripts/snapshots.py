#!/usr/bin/env python3
"""Measure how long a snapshot of many files takes, and how long it pauses a program that keeps writing.

Run as root from the project's root after `make release`. It starts one brickd with one brick below --work, which must
be on XFS or btrfs. 100,000 files need about 1 GB.
"""

import argparse
import os
import random
import subprocess
import time

from harness import plain_path, sh
from scrub import Volume, new_volume

BLOCK_BYTES = 4096
BLOCKS = 16_384


def measure(volume: Volume, name: str) -> tuple[float, float]:
    """Return the seconds of the command, and those of the slowest synchronous write during it."""
    sh(f"{volume.admin} volume sync v")
    with open(volume.mount / "busy", "r+b", buffering=0) as file:
        start, slowest = time.monotonic(), 0.0
        with subprocess.Popen(f"{volume.admin} snapshot create v {name}".split(), stdout=subprocess.DEVNULL) as command:
            while command.poll() is None:
                before = time.monotonic()
                os.pwrite(file.fileno(), os.urandom(BLOCK_BYTES), random.randrange(BLOCKS) * BLOCK_BYTES)
                os.fsync(file.fileno())
                slowest = max(slowest, time.monotonic() - before)
                time.sleep(0.01)
    if command.returncode != 0:
        raise SystemExit("the snapshot has failed")
    return time.monotonic() - start, slowest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=100_000, help="number of 4 KiB files")
    parser.add_argument("--rounds", type=int, default=3, help="number of snapshots")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--work", type=plain_path, required=True, help="an existing directory on XFS or btrfs")
    args = parser.parse_args()
    with new_volume(args.bin, args.work) as volume:
        (volume.mount / "busy").write_bytes(os.urandom(BLOCKS * BLOCK_BYTES))
        for number in range(args.files):
            directory = volume.mount / str(number // 1000)
            if number % 1000 == 0:
                directory.mkdir()
            (directory / str(number)).write_bytes(os.urandom(BLOCK_BYTES))
        for number in range(args.rounds):
            seconds, slowest = measure(volume, f"s{number}")
            print(f"snapshot {seconds:6.2f} s, slowest write {slowest:5.2f} s", flush=True)


if __name__ == "__main__":
    main()
