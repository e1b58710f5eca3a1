#!/usr/bin/env python3
"""Measure add-brick and rebalance in BrickFS and GlusterFS, with each server and the client on a separate host.

A distributed volume on two servers grows to three. Run as root from the project's root after `make release`; the
hosts are those of over_network.py.
"""

import argparse
import contextlib
import itertools
import json
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from harness import eventually, plain_path, sh
from over_network import MOUNT, SYSTEMS, Lab, ip, network

MIB = 1 << 20
# Files and bytes per file of each tree.
TREES = {"small": (6000, 4096), "large": (24, 64 * MIB)}


def fill(root: Path, count: int, size: int) -> None:
    data = os.urandom(size)
    for number in range(count):
        directory = root / f"d{number % 20}"
        directory.mkdir(parents=True, exist_ok=True)
        (directory / f"f{number}").write_bytes(data)
    os.sync()


def add_brick(lab: Lab, system: str) -> None:
    brick = f"{ip(3)}:{lab.work}/b3 force" if system == "gluster" else f"s3:{lab.work}/b3 --force"
    sh(f"{lab.admin} volume add-brick bench {brick}")


def is_rebalanced(lab: Lab, system: str) -> bool:
    status = f"{lab.admin} volume rebalance bench status"
    if system == "gluster":
        text = sh(status, check=False).stdout
        return "completed" in text and "in progress" not in text
    return bool(json.loads(sh(f"{status} -o json").stdout)["state"] == "completed")


def rebalance(lab: Lab, system: str) -> float:
    """Return the seconds from the start command to the completed state."""
    start = time.monotonic()
    eventually(f"{lab.admin} volume rebalance bench start" + (" force" if system == "gluster" else ""))
    while not is_rebalanced(lab, system):
        time.sleep(0.2)
    return time.monotonic() - start


@contextlib.contextmanager
def application() -> Iterator[list[float]]:
    """Create, read and delete small files in one thread. The list receives the duration of each cycle."""
    durations: list[float] = []
    stop = threading.Event()

    def work() -> None:
        for number in itertools.count():
            path, start = MOUNT / f"app{number}", time.monotonic()
            path.write_bytes(bytes(4096))
            path.read_bytes()
            path.unlink()
            durations.append(time.monotonic() - start)
            if stop.is_set():
                return

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield durations
    finally:
        stop.set()
        thread.join()


def measure_moves(lab: Lab, system: str, tree: str) -> str:
    count, size = TREES[tree]
    fill(MOUNT / "tree", count, size)
    option = "cluster.rebal-throttle" if system == "gluster" else "rebalance-throttle"
    sh(f"{lab.admin} volume set bench {option} aggressive")
    add_brick(lab, system)
    seconds = rebalance(lab, system)
    moved = sum(path.stat().st_size == size for path in (lab.work / "b3/tree").glob("d*/f*"))
    return f"{moved} files in {seconds:.1f} s: {moved / seconds:.0f} files/s, {moved * size / MIB / seconds:.0f} MiB/s"


def measure_application(lab: Lab, system: str) -> str:
    fill(MOUNT / "tree", *TREES["small"])
    with application() as before:
        time.sleep(5)
    with application() as growing:
        add_brick(lab, system)
    with application() as during:
        rebalance(lab, system)
    rates = [len(durations) / sum(durations) for durations in (before, during)]
    return (
        f"{rates[0]:.0f} cycles/s before and {rates[1]:.0f} during the rebalance; "
        f"longest cycle during add-brick {max(growing):.2f} s"
    )


def measure_disk(work: Path) -> str:
    count, size = TREES["large"]
    fill(work / "from", count // 3, size)
    start = time.monotonic()
    sh(f"cp -r --reflink=never {work}/from {work}/to && sync -f {work}/to")
    return f"{count // 3 * size / MIB / (time.monotonic() - start):.0f} MiB/s"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--systems", nargs="+", choices=["gluster", "brickfs"], default=["gluster", "brickfs"])
    parser.add_argument("--only", nargs="+", choices=[*TREES, "application"], default=[*TREES, "application"])
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--work", type=plain_path, default="/var/tmp/brickfs-net", help="directory for the bricks")
    args = parser.parse_args()
    lab = Lab(range(1, 4), replica=1, stripe=1, rtt_us=0, work=args.work, programs=args.bin, spare=1)
    with network(lab):
        print(f"cp and sync on the bricks' disk: {measure_disk(lab.work)}", flush=True)
    for case, system in itertools.product(args.only, args.systems):
        with network(lab):
            eventually(SYSTEMS[system](lab))
            result = measure_moves(lab, system, case) if case in TREES else measure_application(lab, system)
            print(f"{system}, {case}: {result}", flush=True)


if __name__ == "__main__":
    main()
