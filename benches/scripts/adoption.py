#!/usr/bin/env python3
"""Measure how fast `volume adopt` checks and converts a tree, with cold caches.

Run as root from the project's root after `make release`. It starts one brickd, and writes the tree below --work.
"""

import argparse
import os
import time
from pathlib import Path

from harness import plain_path, sh
from scrub import Volume, new_volume

FILES_PER_DIRECTORY = 1000


def path_of(root: Path, number: int) -> Path:
    return root / str(number // FILES_PER_DIRECTORY) / str(number)


def adopt_new_tree(volume: Volume, name: str, files: int, size: int) -> None:
    """Write a tree beside the brick of `volume`, adopt it as `name`, and print the times."""
    root = volume.brick.with_name(name)
    sh(f"btrfs subvolume create {root} || mkdir {root}")
    for number in range(files):
        if number % FILES_PER_DIRECTORY == 0:
            path_of(root, number).parent.mkdir()
        path_of(root, number).write_bytes(os.urandom(size))
    for label, flag in [("check", "--check"), ("adopt", "")]:
        volume.drop_caches()
        start = time.monotonic()
        sh(f"{volume.admin} -y volume adopt {name} n:{root} --force {flag}")
        seconds = time.monotonic() - start
        print(f"{label:8}{seconds:8.1f} s{files / seconds:9.0f} files/s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=200_000, help="number of files")
    parser.add_argument("--bytes", type=int, default=0, help="size of each file")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--work", type=plain_path, required=True, help="an existing directory")
    args = parser.parse_args()
    with new_volume(args.bin, args.work) as volume:
        adopt_new_tree(volume, "adopted", args.files, args.bytes)


if __name__ == "__main__":
    main()
