#!/usr/bin/env python3
"""Measure recovery and background jobs on a volume with two replicas, beside a writer on a remote mount.

Run as root from the project's root after `make release`. Each brick has its own host and XFS. --work needs about four
times the size of the data. The run fails if a job does not end, a working brick is dropped, or the data is wrong at the
end. With --gluster, it measures only how long GlusterFS takes to fill a new brick.
"""

import argparse
import contextlib
import ctypes
import json
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from disks import DISK_GIB, Disk, new_disk
from harness import eventually, plain_path, sh
from over_network import MOUNT, Lab, brickfs, gluster, ip, namespace, network, start_brickd

MIB = 1 << 20
CLONE_FILES = 0x400
BLOCK = random.Random(0).randbytes(MIB)
COLUMNS = ["total s", "healing s", "pause s", "errors", "sent MiB", "read MiB", "RSS MiB", "dropped"]
CASES = (
    "restart,power_loss_on_one,power_loss_on_all,replace_brick,interrupted_replace,quota_set,scrub,add_brick,rebalance"
)
# After so many seconds, a power loss no longer leaves a write in doubt.
SETTLING_S = 70


def path_of(number: int) -> Path:
    """A fifth of the files share one directory, and the others have 800 in each."""
    return MOUNT / "files" / (str(number // 1000) if number % 5 else "large") / f"{number:016}.jpg"


def create_files(numbers: range, offsets: list[int]) -> None:
    for directory in {path_of(number).parent for number in numbers}:
        directory.mkdir(parents=True, exist_ok=True)
    for number in numbers:
        file = os.open(path_of(number), os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        for offset in offsets:
            os.pwrite(file, number.to_bytes(8) * 512, offset)
        os.close(file)


def fill(args: argparse.Namespace, offsets: list[int]) -> None:
    """Create the image, and files with 4 KiB at each offset."""
    start = time.monotonic()
    batches = [range(first, min(first + 1000, args.files)) for first in range(0, args.files, 1000)]
    with ProcessPoolExecutor(8) as pool:
        list(pool.map(partial(create_files, offsets=offsets), batches))
    with (MOUNT / "image").open("wb", buffering=0) as image:
        image.writelines(BLOCK for _ in range(args.image_mib))
        os.fsync(image.fileno())
    print(f"filled in {time.monotonic() - start:.0f} s", flush=True)


class Writer(threading.Thread):
    """Writes and syncs 4 KiB ten times a second, and records the longest time between two successes."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.pause, self.errors, self.stop = 0.0, 0, threading.Event()
        self.start()

    def run(self) -> None:
        # A command that inherited the open file would wait to close it for as long as the volume is down.
        ctypes.CDLL(None).unshare(CLONE_FILES)
        os.closerange(3, 1024)
        while not self.stop.wait(0.1):
            start = time.monotonic()
            while not self.write():
                self.errors += 1
                time.sleep(0.1)
            self.pause = max(self.pause, time.monotonic() - start)

    def write(self) -> bool:
        with contextlib.suppress(OSError), (MOUNT / "log").open("ab", buffering=0) as log:
            log.write(BLOCK[:4096])
            os.fsync(log.fileno())
            return True
        return False

    def end(self) -> None:
        self.stop.set()
        self.join()


class Run:
    """A BrickFS cluster and the cases. The first half of the servers have the bricks at the start."""

    def __init__(self, lab: Lab, disks: dict[int, Disk], args: argparse.Namespace) -> None:
        self.lab, self.disks, self.args = lab, disks, args
        self.random, self.files = random.Random(1), args.files
        self.written: dict[int, bytes] = {}
        self.replica, self.spare = 2, lab.servers[-1]
        self.expected_heals = 0
        self.row = dict.fromkeys(COLUMNS, 0.0)
        self.sent: dict[int, float] = {}
        self.mount = brickfs(lab) + ",timeout=0"
        block_bytes = self.ask("info").get("block_bytes") or 0
        self.offsets = [part * block_bytes for part in range(lab.stripe)]

    def ask(self, command: str, words: str = "") -> Any:  # noqa: ANN401
        return json.loads(sh(f"{self.lab.admin} volume {command} bench {words} -y -o json").stdout)

    def brick(self, server: int) -> str:
        return f"s{server}:{self.disks[server].path}"

    def pid(self, server: int) -> int:
        return int((self.lab.work / f"state{server}/brickd.lock").read_text())

    def read_sent(self) -> None:
        """Add the heal traffic since the last call."""
        for server in self.lab.servers:
            lines = sh(f"ip netns exec {namespace(server)} curl -sf --noproxy '*' 127.0.0.1:24181/metrics", check=False)
            samples = [line for line in lines.stdout.splitlines() if line.startswith("brickfs_brick_heal_sent_bytes")]
            for mib in (float(line.split()[-1]) / MIB for line in samples):
                self.row["sent MiB"] += max(0, mib - self.sent.get(server, 0))
                self.sent[server] = mib

    def times_of(self, change: str) -> list[float]:
        """When the cluster has made this change to a set. The status would miss a brick that returns quickly."""
        lines = (self.lab.work / "daemons.log").read_text().splitlines()
        return [datetime.fromisoformat(line.split()[0]).timestamp() for line in lines if f"change={change}" in line]

    def watch(self) -> bool:
        """Record the memory and the heal traffic. Return whether the volume is at rest."""
        for server in self.lab.servers:
            peak = Path(f"/proc/{self.pid(server)}/status").read_text().split("VmHWM:")[1].split()[0]
            self.row["RSS MiB"] = max(self.row["RSS MiB"], int(peak) / 1024)
        status = self.ask("status")
        self.read_sent()
        is_whole = all(it["state"] == "whole" and not it.get("replacing") for it in status["sets"])
        return is_whole and not status.get("problems") and not self.ask("jobs")["jobs"]

    def wait(self, holds: Callable[[], bool]) -> None:
        start = time.monotonic()
        while not holds():
            waited = time.monotonic() - start
            if waited > self.args.patience:
                sys.exit(f"this case does not end: {self.ask('status')}\n{self.ask('jobs')}")
            time.sleep(min(0.3 + waited / 50, 5))

    def wait_for_rest(self) -> float:
        """Return when the last job ended. One job can start a few seconds after another."""
        while True:
            self.wait(self.watch)
            end = time.monotonic()
            time.sleep(5)
            if self.watch():
                return end

    def change(self) -> None:
        """The same change at every size: ten new files, and 1 MiB in 16 places of the image."""
        create_files(range(self.files, self.files + 10), self.offsets)
        for number in range(self.files, self.files + 10):
            sh(f"sync {path_of(number)} {path_of(number).parent}")
        self.files += 10
        with (MOUNT / "image").open("r+b", buffering=0) as image:
            for mib in self.random.sample(range(self.args.image_mib), 16):
                self.written[mib] = self.random.randbytes(MIB // 16)
                os.pwrite(image.fileno(), self.written[mib], mib * MIB)
            os.fsync(image.fileno())

    @contextlib.contextmanager
    def down(self, servers: list[int], loses_power: bool) -> Iterator[None]:
        self.read_sent()
        for server in servers:
            os.kill(self.pid(server), signal.SIGKILL if loses_power else signal.SIGTERM)
        for server in servers:
            eventually(f'test -z "$(ip netns pids {namespace(server)})"', 300)
            self.disks[server].remount(loses_power)
            self.sent[server] = 0
        # One replica of each set stays in sync.
        self.expected_heals += (len(servers) + 1) // 2
        yield
        for server in servers:
            start_brickd(self.lab, server)
        for server in servers:
            eventually(f"{self.lab.programs}/brickctl --socket {self.lab.work}/s{server}.sock volume status bench", 300)

    def restart(self) -> None:
        with self.down([2], loses_power=False):
            self.change()

    def power_loss_on_one(self) -> None:
        self.change()
        with self.down([2], loses_power=True):
            self.change()

    def power_loss_on_all(self) -> None:
        self.change()
        with self.down(list(self.lab.bricks), loses_power=True):
            pass

    def quota_set(self) -> None:
        self.ask("quota", "set /files --bytes 1TiB")
        self.wait(lambda: self.watch() and self.ask("quota", "list")["quotas"][0]["state"] == "active")

    def scrub(self) -> None:
        self.ask("scrub", "start")
        self.wait(lambda: self.watch() and self.ask("scrub", "status")["state"] == "completed")

    def replace_brick(self, flags: str = "") -> None:
        self.disks[self.spare].format()
        self.ask("replace-brick", f"{self.brick(self.replica)} {self.brick(self.spare)} --force --no-wait {flags}")
        self.replica, self.spare = self.spare, self.replica
        self.sent[self.replica] = 0
        self.expected_heals += 1

    def interrupted_replace(self) -> None:
        """The new brick loses its power when it has half of the files, and is away for three barriers of the others."""

        def inodes(server: int) -> int:
            usage = os.statvfs(self.disks[server].path)
            return usage.f_files - usage.f_ffree

        self.replace_brick("--no-compare")
        self.wait(lambda: self.watch() or inodes(self.replica) > inodes(1) / 2)
        with self.down([self.replica], loses_power=True):
            time.sleep(15)

    def add_brick(self) -> None:
        """The new bricks get a tenth of the volume's capacity."""
        new = [*self.lab.servers[len(self.lab.bricks) : -1], self.spare]
        for server in new:
            self.disks[server].format(DISK_GIB // 9)
        self.ask("add-brick", "--force " + " ".join(map(self.brick, new)))
        self.wait(lambda: self.watch() and self.ask("rebalance", "status")["state"] == "completed")

    def rebalance(self) -> None:
        self.ask("rebalance", "start")
        self.wait(lambda: self.watch() and self.ask("rebalance", "status")["state"] == "completed")

    def measure(self, case: Callable[[], None]) -> float:
        """Run a case with cold caches, print its row, and return how many working bricks were dropped."""
        self.wait(self.watch)
        sh(f"{self.lab.admin} volume sync bench && echo 3 > /proc/sys/vm/drop_caches")
        self.read_sent()
        self.row = dict.fromkeys(COLUMNS, 0.0)
        self.expected_heals, earlier = 0, len(self.times_of("StartCatchUp"))
        start, read, writer = time.monotonic(), sum(it.read_mib() for it in self.disks.values()), Writer()
        case()
        end = self.wait_for_rest()
        writer.end()
        self.row |= {"total s": end - start, "pause s": writer.pause, "errors": writer.errors}
        self.row["read MiB"] = sum(it.read_mib() for it in self.disks.values()) - read
        if starts := self.times_of("StartCatchUp")[earlier:]:
            self.row["healing s"] = self.times_of("JoinInSync")[-1] - starts[0]
            self.row["dropped"] = max(0, len(starts) - self.expected_heals)
        print(f"{case.__name__:20}" + "".join(f"{value:10.1f}" for value in self.row.values()), flush=True)
        return self.row["dropped"]

    def verify(self) -> None:
        """Check the replicas, all names, the image and a sample of the files through a new mount."""
        sh(f"{self.lab.admin} volume heal bench check && umount {MOUNT} && {self.mount}")
        is_right = sum(len(os.listdir(it)) for it in (MOUNT / "files").iterdir()) == self.files
        for number in [*range(0, self.files, 997), *range(self.args.files, self.files)]:
            is_right &= path_of(number).read_bytes()[self.offsets[-1] :] == number.to_bytes(8) * 512
        with (MOUNT / "image").open("rb") as image:
            for new in (self.written.get(mib, b"") for mib in range(self.args.image_mib)):
                is_right &= image.read(MIB) == new + BLOCK[len(new) :]
        if not is_right:
            sys.exit("the volume does not hold what was written")


def measure_brickfs(lab: Lab, disks: dict[int, Disk], args: argparse.Namespace) -> None:
    run = Run(lab, disks, args)
    for option in ["scrub-throttle", "rebalance-throttle"]:
        run.ask("set", f"{option} aggressive")
    eventually(f"{run.mount},loose")
    fill(args, run.offsets)
    sh(f"umount {MOUNT} && {run.mount}")
    time.sleep(SETTLING_S)
    print(f"{'':20}" + "".join(f"{column:>10}" for column in COLUMNS))
    dropped = sum(run.measure(getattr(run, case)) for case in CASES.split(",") if case not in args.skip)
    run.verify()
    if dropped:
        sys.exit("a working brick was dropped")


def measure_gluster(lab: Lab, disks: dict[int, Disk], args: argparse.Namespace) -> None:
    eventually(gluster(lab))
    fill(args, [0])
    sh("sync && echo 3 > /proc/sys/vm/drop_caches")
    start, writer, new = time.monotonic(), Writer(), lab.servers[-1]
    sh(f"{lab.admin} volume replace-brick bench {ip(2)}:{disks[2].path} {ip(new)}:{disks[new].path} commit force")
    # Its index has an entry for each object that needs a heal. One is the writer's file, and one is always there.
    pending = disks[1].path / ".glusterfs/indices/xattrop"
    while not (disks[new].path / "image").exists() or int(sh(f"ls -U {pending} | head -9 | wc -l").stdout) > 2:
        time.sleep(1)
    writer.end()
    eventually(f"test $(ls -U {pending} | wc -l) -le 1", args.patience)
    print(f"{'GlusterFS, replace':20}{time.monotonic() - start:10.1f}{writer.pause:10.1f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=100_000, help="number of files, with 4 KiB in each stripe")
    parser.add_argument("--image-mib", type=int, default=1024, help="size of the image, at least 16")
    parser.add_argument("--stripe", type=int, default=1)
    parser.add_argument("--disk", choices=["plain", "hdd", "cloud"], default="plain", help="see slow_disk.c")
    parser.add_argument("--skip", action="append", default=[], choices=CASES.split(","), help="leave out a case")
    parser.add_argument("--gluster", action="store_true", help="measure GlusterFS instead")
    parser.add_argument("--patience", type=int, default=7200, help="seconds after which a case has failed")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--work", type=plain_path, default="/var/tmp/brickfs-recovery", help="a new directory")
    args = parser.parse_args()
    # Busy-polling would take the cores that the other hosts need.
    lab = Lab(range(1, 4 * args.stripe + 1), 2, args.stripe, 0, args.work, args.bin, spare=2 * args.stripe, poll="off")
    with network(lab), contextlib.ExitStack() as cleanup:
        disks = {s: cleanup.enter_context(new_disk(lab.work / f"b{s}", args.disk)) for s in lab.servers}
        (measure_gluster if args.gluster else measure_brickfs)(lab, disks, args)


if __name__ == "__main__":
    main()
