#!/usr/bin/env python3
"""Measure how BrickFS scales with the size of a directory, the number of mounts and the number of replica sets.

Run as root from the project's root after `make release`. The servers and the client are separate simulated hosts, as
in over_network.py, and every mount is remote. All mounts run on the one client host, each in its own process.

  listing  lists a directory of --files names and one of a tenth as many, each through a new mount
  mounts   runs a small-file workload on one mount, and on --mounts mounts at once
  sets     runs that workload on a volume of one set, and on one of --sets sets
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from fsbench import create, read
from harness import Rates, eventually, plain_path, require, sh
from over_network import Lab, brickfs, ip, network, on

# Processes that fill a directory. Each has a mount of its own, because the kernel serialises creates in a directory.
FILLERS = 8
# The most that the listing of ten times as many names may take, as a multiple of the smaller one's time.
LISTING_RATIO_MAX = 15
FILES_PER_DIRECTORY = 5

# The results of one run, by the heading of their column.
Columns = dict[str, Rates]


@contextlib.contextmanager
def mounted(lab: Lab, volume: str, count: int) -> Iterator[list[Path]]:
    """Provide new remote mounts, which have nothing cached."""
    points = [lab.work / f"mount{number}" for number in range(count)]
    with contextlib.ExitStack() as cleanup:
        for point in points:
            point.mkdir(exist_ok=True)
            options = f"-o bundle={lab.work}/{volume}.bundle"
            eventually(f"{on(lab.client)} {lab.programs}/brickfs {ip(1)}:/{volume} {point} {options}")
            cleanup.callback(sh, f"umount {point} || umount -l {point}", check=False)
            os.statvfs(point)  # This opens the sessions with all nodes.
        yield points


def create_volume(lab: Lab, sets: int) -> str:
    """Start a volume whose primaries are spread over the servers, and return its name."""
    volume = f"sets{sets}"
    bricks = " ".join(
        f"s{lab.servers[(number + member) % len(lab.servers)]}:{lab.work}/{volume}-{number}-{member}"
        for number in range(sets)
        for member in range(lab.replica)
    )
    sh(f"{lab.admin} volume create {volume} --replica {lab.replica} --force {bricks}")
    sh(f"{lab.admin} volume start {volume}")
    sh(f"{lab.admin} client add {volume} --volume {volume} --out {lab.work}/{volume}.bundle")
    eventually(f"{lab.admin} volume status {volume} --check")
    return volume


def fill(directory: Path, numbers: range) -> None:
    for number in numbers:
        os.mknod(f"{directory}/file-{number:07d}.dat")


def list_names(directory: Path) -> int:
    return subprocess.run(["ls", "-f", directory], check=True, capture_output=True).stdout.count(b"file-")


def list_and_stat(directory: Path) -> int:
    """Unlike `ls -l`, this asks for no SELinux label, which would take a round trip for each file."""
    with os.scandir(directory) as entries:
        return sum(entry.stat(follow_symlinks=False).st_size == 0 for entry in entries)


def time_listing(lab: Lab, volume: str, files: int, lister: Callable[[Path], int]) -> float:
    """Return the seconds that a listing takes on a new mount."""
    with mounted(lab, volume, 1) as (point,):
        start = time.monotonic()
        listed = lister(point / str(files))
        seconds = time.monotonic() - start
    if listed != files:
        sys.exit(f"{lister.__name__} found {listed} of {files} names")
    return seconds


def listing(lab: Lab, args: argparse.Namespace) -> Columns:
    volume, columns = create_volume(lab, args.sets or 1), {}
    for files in (args.files // 10, args.files):
        with mounted(lab, volume, FILLERS) as points, ProcessPoolExecutor(FILLERS) as pool:
            (points[0] / str(files)).mkdir()
            shares = [range(first, files, FILLERS) for first in range(FILLERS)]
            list(pool.map(fill, [point / str(files) for point in points], shares))
        columns[f"{files} files"] = {
            f"{name}, names/s": files
            / statistics.median(time_listing(lab, volume, files, lister) for _ in range(args.rounds))
            for name, lister in [("ls -f", list_names), ("list and stat", list_and_stat)]
        }
    return columns


def rename(path: str) -> None:
    os.rename(path, f"{path}.r")


def rename_and_back(path: str) -> None:
    rename(path)
    os.rename(f"{path}.r", path)


def unlink_renamed(path: str) -> None:
    os.unlink(f"{path}.r")


def set_setgid(path: str) -> None:
    os.chmod(path, 0o2755)


# The workload's phases: name, operation, whether it runs on files or on directories, and calls for each of these.
PHASES: list[tuple[str, Callable[[str], object], bool, int]] = [
    ("mkdir", os.mkdir, False, 1),
    ("create", create, True, 1),
    ("stat", os.stat, True, 1),
    ("read", read, True, 1),
    ("list directory", os.listdir, False, 1),
    ("chmod g+s directory", set_setgid, False, 1),
    ("rename directory", rename_and_back, False, 2),
    ("rename", rename, True, 1),
    ("unlink", unlink_renamed, True, 1),
    ("rmdir", os.rmdir, False, 1),
]


def run_phase(operation: Callable[[str], object], paths: list[str]) -> tuple[float, float]:
    start = time.monotonic()
    for path in paths:
        operation(path)
    return start, time.monotonic()


def workload(lab: Lab, volume: str, mounts: int, files: int) -> Rates:
    """Run each phase in one process per mount, each in its own tree, and return the total operations per second."""
    rates = {}
    with mounted(lab, volume, mounts) as points, ProcessPoolExecutor(mounts) as pool:
        trees = [point / point.name for point in points]
        list(pool.map(os.mkdir, trees))
        count = max(1, files // FILES_PER_DIRECTORY)
        directories = [[f"{tree}/d{number}" for number in range(count)] for tree in trees]
        names = [[f"{one}/f{number}" for one in tree for number in range(FILES_PER_DIRECTORY)] for tree in directories]
        for name, operation, on_files, calls in PHASES:
            if name in ("stat", "read"):
                time.sleep(1.1)  # Cached names and attributes expire.
            paths = names if on_files else directories
            starts, ends = zip(*pool.map(run_phase, [operation] * mounts, paths), strict=True)
            rates[f"{name}, ops/s"] = calls * sum(map(len, paths)) / (max(ends) - min(starts))
        list(pool.map(os.rmdir, trees))
    return rates


def medians(lab: Lab, volume: str, mounts: int, args: argparse.Namespace) -> Rates:
    rounds = [workload(lab, volume, mounts, args.files) for _ in range(args.rounds)]
    return {case: statistics.median(rates[case] for rates in rounds) for case in rounds[0]}


def many_mounts(lab: Lab, args: argparse.Namespace) -> Columns:
    volume = create_volume(lab, args.sets or 1)
    return {f"mounts: {count}": medians(lab, volume, count, args) for count in (1, args.mounts)}


def many_sets(lab: Lab, args: argparse.Namespace) -> Columns:
    return {f"sets: {count}": medians(lab, create_volume(lab, count), 1, args) for count in (1, args.sets or 64)}


# Each measurement with its default for --files.
MEASUREMENTS = {"listing": (listing, 200_000), "mounts": (many_mounts, 250), "sets": (many_sets, 250)}


def report(columns: Columns) -> None:
    first, second = columns.values()
    print(f"{'':28s}{''.join(f'{heading:>15s}' for heading in columns)}{'ratio':>8s}")
    for case in first:
        print(f"{case:28s}{first[case]:15.0f}{second[case]:15.0f}{second[case] / first[case]:8.2f}")


def check_listing_times(columns: Columns) -> None:
    small, large = columns.values()
    ratios = {case.partition(",")[0]: 10 * small[case] / large[case] for case in small}
    for command, ratio in ratios.items():
        print(f"{command}: ten times the names take {ratio:.1f} times as long")
    if max(ratios.values()) > LISTING_RATIO_MAX:
        sys.exit(f"that is more than {LISTING_RATIO_MAX} times")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("measurement", choices=MEASUREMENTS)
    parser.add_argument("--files", type=int, help="files in the large directory (200,000), or for each mount (250)")
    parser.add_argument("--mounts", type=int, default=16)
    parser.add_argument("--sets", type=int, help="replica sets: by default 64 for 'sets', otherwise 1")
    parser.add_argument("--servers", type=int, default=3)
    parser.add_argument("--replica", type=int, default=3)
    parser.add_argument("--rtt-us", type=int, default=500, help="added round-trip time in microseconds")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each case; medians are reported")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--work", type=plain_path, default="/dev/shm/brickfs-scaling", help="directory for the bricks")
    parser.add_argument("--json", type=Path, help="also write the results to this file")
    args = parser.parse_args()
    measure, files = MEASUREMENTS[args.measurement]
    args.files = files if args.files is None else args.files
    if args.files < 10 or args.rounds < 1 or args.mounts < 2 or not 1 <= args.replica <= args.servers:
        parser.error("give at least 10 files, 1 round, 2 mounts, and as many servers as replicas")
    if args.sets is not None and args.sets < (2 if args.measurement == "sets" else 1):
        parser.error("--sets must be at least 1, and at least 2 to compare with one set")
    require("ip", "iproute2")

    lab = Lab(range(1, args.servers + 1), args.replica, 1, args.rtt_us, args.work, args.bin)
    lab.spare = args.servers - args.replica  # `brickfs` also starts a volume of its own, which stays idle.
    with network(lab):
        brickfs(lab)
        columns = measure(lab, args)
    print(f"{args.servers} servers, replica {args.replica}, {args.rtt_us} us added, medians of {args.rounds}")
    report(columns)
    if args.json:
        args.json.write_text(json.dumps({"settings": vars(args), "columns": columns}, indent=1, default=str))
    if args.measurement == "listing":
        check_listing_times(columns)


if __name__ == "__main__":
    main()
