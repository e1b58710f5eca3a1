#!/usr/bin/env python3
"""Measure how long a `stat` of a cached file takes while its server reads uncached metadata from a modelled hard disk.

Run as root from the project's root after `make release`; it needs what on_disks.py needs. Three servers have one disk
each, with the primary of one set and the backup of another. Cache leases are off, so each `stat` reaches a server.
"""

import argparse
import contextlib
import os
import signal
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from disks import Disk, new_disk
from harness import eventually, plain_path, sh
from over_network import MOUNT, Lab, brickfs, namespace, network, start_brickd

DIRECTORY_FILES = 50
# A `stat` that takes longer has waited for about one seek.
SLOW_MS = 5
PAUSE_SECONDS = 0.002


class Site:
    """A volume with a tree of files, and a second mount for the work."""

    def __init__(self, lab: Lab, disks: list[Disk], files: int, cleanup: contextlib.ExitStack) -> None:
        self.lab, self.disks, self.work = lab, disks, lab.work / "mount"
        mount = brickfs(lab)
        sh(f"{lab.admin} volume set bench cache-leases off && mkdir {self.work}")
        eventually(mount)
        sh(mount.replace(str(MOUNT), str(self.work)))
        cleanup.callback(sh, f"umount -l {self.work}", check=False)
        self.names = [f"tree/{number // DIRECTORY_FILES}/{number:040}" for number in range(files)]
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(self.create, [*self.names, *(f"probe-{number}" for number in range(30))]))

    def create(self, name: str) -> None:
        (self.work / name).parent.mkdir(parents=True, exist_ok=True)
        (self.work / name).write_text(name)

    def names_of_set(self, first_server: int, names: list[str]) -> list[str]:
        return [name for name in names if (self.disks[first_server - 1].path / "first" / name).exists()]

    def change(self, names: list[str]) -> None:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda name: os.utime(self.work / name), names))

    def empty_caches(self) -> None:
        # Only a freeze writes XFS's metadata back, so that it can be dropped. The pause lets the servers recover.
        for disk in self.disks:
            sh(f"fsfreeze -f {disk.path} && fsfreeze -u {disk.path}")
        time.sleep(5)
        sh("echo 3 >/proc/sys/vm/drop_caches && echo 3 >/proc/sys/vm/drop_caches")

    def wait_healthy(self) -> None:
        eventually(f"{self.lab.admin} volume status bench --check", 600)

    def measure(self, case: str, probe: str, work: Callable[[], object]) -> None:
        """Print the times of `fstat` on the probe while the work runs with empty caches."""
        self.empty_caches()
        with (MOUNT / probe).open() as file, ThreadPoolExecutor(1) as pool:
            os.fstat(file.fileno())
            times, began, running = [], time.monotonic(), pool.submit(work)
            while not running.done():
                start = time.monotonic()
                os.fstat(file.fileno())
                times.append((time.monotonic() - start) * 1000)
                time.sleep(PAUSE_SECONDS)
            running.result()
        took, slow = time.monotonic() - began, sum(ms for ms in times if ms > SLOW_MS) / 1000
        figures = [
            took,
            statistics.median(times),
            statistics.quantiles(times, n=100)[-1],
            max(times),
            100 * slow / took,
        ]
        print(f"{case:10}" + "".join(f"{figure:12.1f}" for figure in figures), flush=True)


def run(site: Site) -> None:
    # The first set has its primary on server 1 and its backup on server 2, which is the primary of the second set.
    probes = {s: site.names_of_set(s, [f"probe-{number}" for number in range(30)])[0] for s in (1, 2)}
    of_first_set = site.names_of_set(1, site.names)
    print(f"{'':10}" + "".join(f"{it:>12}" for it in ["total s", "median ms", "99% ms", "longest ms", "% stalled"]))
    site.measure("idle", probes[2], lambda: time.sleep(3))
    site.measure("listing", probes[2], lambda: sh(f"find {site.work}/tree"))
    site.measure("changes", probes[2], lambda: site.change(of_first_set))
    site.wait_healthy()
    os.kill(site.lab.brickds[2], signal.SIGTERM)
    eventually(f'test -z "$(ip netns pids {namespace(2)})"')
    site.change(of_first_set)

    def heal() -> None:
        start_brickd(site.lab, 2)
        site.wait_healthy()

    site.measure("heal", probes[1], heal)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=10_000, help="number of files")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--work", type=plain_path, default=Path("/dev/shm/brickfs-cold"), help="a new directory")
    args = parser.parse_args()
    # Busy-polling would take the cores that the disks' models need.
    lab = Lab(range(1, 4), 2, 1, 0, args.work, args.bin, is_chained=True, poll="off")
    with network(lab), contextlib.ExitStack() as cleanup:
        disks = [cleanup.enter_context(new_disk(lab.work / f"b{s}", "hdd", 8)) for s in lab.servers]
        run(Site(lab, disks, args.files, cleanup))


if __name__ == "__main__":
    main()
