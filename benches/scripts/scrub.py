#!/usr/bin/env python3
"""Measure a scrub: its rate beside the disk's, its time for many files, and the size of the ledger.

Run as root from the project's root after `make release`. It starts one brickd with one brick below --work, which must
be on the disk to measure. A million files need about 5 GB.
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from harness import Rates, eventually, plain_path, sh

MIB = 1 << 20


@dataclass
class Volume:
    """A started and mounted volume named v."""

    admin: str
    brick: Path
    mount: Path
    server_pid: int

    def drop_caches(self) -> None:
        sh(f"{self.admin} volume sync v && sync && echo 3 > /proc/sys/vm/drop_caches")

    def scrub(self, expected_bytes: int) -> float:
        """Return the seconds that a pass takes with cold caches."""
        self.drop_caches()
        status = json.loads(sh(f"{self.admin} volume scrub v start --watch -o json").stdout)
        if status["bricks"][0]["scrubbed_bytes"] != expected_bytes:
            sys.exit(f"the scrub did not read {expected_bytes} bytes: {status}")
        return float(status["completed_ms"] - status["started_ms"]) / 1000


@contextlib.contextmanager
def new_volume(programs: Path, parent: Path) -> Iterator[Volume]:
    with tempfile.TemporaryDirectory(prefix="brickfs-scrub-", dir=parent) as work, contextlib.ExitStack() as cleanup:
        flags = f"--state {work}/state --socket {work}/socket --node-name n --listen none --metrics none --log warn"
        server = cleanup.enter_context(subprocess.Popen([str(programs / "brickd"), *flags.split()]))
        cleanup.callback(server.terminate)
        admin = f"{programs}/brickctl --socket {work}/socket"
        eventually(f"{admin} volume list")
        sh(f"{admin} volume create v --force n:{work}/brick && {admin} volume start v")
        sh(f"{admin} volume set v scrub-throttle aggressive")
        sh(f"mkdir {work}/mount && {programs}/brickfs localhost:/v {work}/mount -o socket={work}/socket")
        cleanup.callback(sh, f"umount {work}/mount")
        yield Volume(admin, Path(work, "brick"), Path(work, "mount"), server.pid)


def measure_rate(volume: Volume, mib: int) -> Rates:
    """Compare a scrub of one large file with direct reads of it. Each takes the median of three alternating runs."""
    sh(f"dd if=/dev/urandom of={volume.mount}/large bs=1M count={mib} iflag=fullblock")
    reads, scrubs = [], []
    for _ in range(3):
        volume.drop_caches()
        start = time.monotonic()
        sh(f"dd if={volume.brick}/large of=/dev/null bs=4M iflag=direct")
        reads.append(time.monotonic() - start)
        scrubs.append(volume.scrub(mib * MIB))
    read, scrub = sorted(reads)[1], sorted(scrubs)[1]
    return {"disk MiB/s": mib / read, "scrub MiB/s": mib / scrub, "scrub, % of disk": 100 * read / scrub}


def measure_scaling(volume: Volume, files: int) -> Rates:
    """Scrub a tenth of the files, and then all of them."""
    data, seconds = os.urandom(4096), []
    for start, end in [(0, files // 10), (files // 10, files)]:
        for number in range(start, end):
            directory = volume.mount / str(number // 1000)
            if number % 1000 == 0:
                directory.mkdir()
            (directory / str(number)).write_bytes(data)
        seconds.append(volume.scrub(end * len(data)))
    ledger = int(sh(f"du -sB1 {volume.brick}/.brickfs/ledger").stdout.split()[0])
    resident_pages = int(Path(f"/proc/{volume.server_pid}/statm").read_text().split()[1])
    return {
        f"{files // 10} files, s": seconds[0],
        f"{files} files, s": seconds[1],
        "ratio of times": seconds[1] / seconds[0],
        "ledger on disk, MB": ledger / 1e6,
        "brickd resident, MB": resident_pages * os.sysconf("SC_PAGE_SIZE") / 1e6,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=4096, help="size of the large file; 0 skips this case")
    parser.add_argument("--files", type=int, default=1_000_000, help="number of 4 KiB files; 0 skips this case")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--work", type=plain_path, default="/var/tmp", help="an existing directory on the disk")
    args = parser.parse_args()
    for measure, amount in [(measure_rate, args.mib), (measure_scaling, args.files)]:
        if amount > 0:
            with new_volume(args.bin, args.work) as volume:
                for name, value in measure(volume, amount).items():
                    print(f"{name:24}{value:10.2f}", flush=True)


if __name__ == "__main__":
    main()
