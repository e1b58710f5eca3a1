#!/usr/bin/env python3
"""Measure the time and memory of a mirror's first cycle, and of cycles with a few changes.

Run as root from the project's root after `make release`. It starts one brickd with two volumes of one brick below
--work, which must be on XFS or btrfs. 100,000 files of 4 KiB need about 2 GB.
"""

import argparse
import json
import os
import random
import subprocess
from pathlib import Path

from harness import plain_path, sh
from scrub import Volume, new_volume

FILES_PER_DIRECTORY = 1000


def cycle(volume: Volume, label: str) -> None:
    command = f"{volume.admin} -o json mirror run v localhost:/copy --state-dir {volume.brick.parent}/mirror"
    with subprocess.Popen(command.split(), stdout=subprocess.PIPE) as mirror:
        _, status, usage = os.wait4(mirror.pid, 0)
        if status != 0 or mirror.stdout is None:
            raise SystemExit("the cycle has failed")
        summary = json.load(mirror.stdout)
    print(
        f"{label:8}{summary['seconds']:8.1f} s{summary['changes']:9} changes{usage.ru_maxrss >> 10:6} MiB", flush=True
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=100_000, help="number of files")
    parser.add_argument("--bytes", type=int, default=4096, help="size of each file")
    parser.add_argument("--changes", type=int, default=100, help="files that are rewritten before each later cycle")
    parser.add_argument("--rounds", type=int, default=3, help="number of later cycles")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--work", type=plain_path, required=True, help="an existing directory on XFS or btrfs")
    args = parser.parse_args()
    with new_volume(args.bin, args.work) as volume:
        sh(f"{volume.admin} volume create copy --force n:{volume.brick}-copy && {volume.admin} volume start copy")

        def path_of(number: int) -> Path:
            return volume.mount / str(number // FILES_PER_DIRECTORY) / str(number)

        for number in range(args.files):
            if number % FILES_PER_DIRECTORY == 0:
                path_of(number).parent.mkdir()
            path_of(number).write_bytes(os.urandom(args.bytes))
        cycle(volume, "first")
        for _ in range(args.rounds):
            for number in random.sample(range(args.files), args.changes):
                path_of(number).write_bytes(os.urandom(max(args.bytes, 1)))
            cycle(volume, "later")


if __name__ == "__main__":
    main()
