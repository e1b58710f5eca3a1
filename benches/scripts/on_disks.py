#!/usr/bin/env python3
"""Compare BrickFS with GlusterFS and MooseFS on modelled disks: mail, a database, images, and large and small files.

Run as root from the project's root after `make release`. The hosts are those of over_network.py. Each brick is an XFS
on a loop device, which slow_disk.c slows down (needs libfuse3-dev). The system "xfs" is one such disk without a
network or replicas, and so the limit for the others. Besides its rate, a case reports for each operation the machine's
CPU time, and the I/O and busy time of an average disk. The cold cases drop the machine's caches. The case four_mounts
shows how the CPU time of BrickFS's primary is spread over its threads.

For a short run: --disk hdd --only overwrite_sync,mail --rounds 1
"""

import argparse
import contextlib
import dataclasses
import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import disk_workloads as work
from disks import Disk, new_disk
from harness import add_run_arguments, eventually, sh
from over_network import MOUNT, SYSTEMS, Lab, add_lab_arguments, coding_steps, lab_of, namespace, network

# Each case, with the one that writes its files.
CASES = {
    "write_coded_mib": "",
    "write_mib": "",
    "write_8_files_mib": "",
    "write_small_16": "",
    "read_cold_small_16": "write_small_16",
    "read_cold_mib": "write_mib",
    "overwrite_first": "write_mib",
    "overwrite_sync": "write_mib",
    "overwrite_sync_8": "write_8_files_mib",
    "sqlite_commit": "",
    "mail": "",
    "mail_no_dir_sync": "",
    "mail_8": "",
    "mail_8_boxes": "",
    "shared_directory": "",
    "mail_beside_copy": "",
    "four_mounts": "",
}
COLUMNS = ["per s", "CPU ms", "reads", "writes", "KiB", "flushes", "disk ms"]
# The fields of /sys/block/DEVICE/stat for those columns, each with its divisor.
DISK_FIELDS = [(0, 1), (4, 1), (6, 2), (15, 1), (9, 1)]
DISK_MODELS = ["plain", "cloud", "hdd"]
# The systems of which the others are shown as multiples.
REFERENCES = ["gluster", "moosefs", "xfs"]
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
DISK_GIB = 8
# BrickFS commits before the first overwrite in each region of a file. So many writes to a file are its warm-up.
WARM_UP_WRITES = 100
# It spares a new file those commits, for up to three barriers.
NEW_FILE_SECONDS = 15

# The columns of each case, or of each system.
Figures = dict[str, list[float]]


@dataclasses.dataclass
class Site:
    """A mounted volume, and a local file of random data."""

    disks: list[Disk]
    mount_command: str
    source: Path

    @contextlib.contextmanager
    def further_mount(self, number: int) -> Iterator[Path]:
        path = self.source.with_name(f"mount{number}")
        sh(f"mkdir {path} && {self.mount_command.replace(str(MOUNT), str(path))}")
        try:
            yield path
        finally:
            sh(f"umount {path} || umount -l {path}", check=False)

    def counters(self) -> list[float]:
        user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
        io = (statistics.mean(d.statistic(field) for d in self.disks) / divisor for field, divisor in DISK_FIELDS)
        return [(user + nice + system + irq + softirq) * 1000 / TICKS_PER_S, *io]

    def flush(self) -> None:
        """Leave no dirty data to the next case."""
        sh(" ".join(f"sync -f {disk.path} &" for disk in self.disks) + " wait")

    def measure(self, workload: Callable[[], int]) -> list[float]:
        before, start = self.counters(), time.monotonic()
        done = workload()
        rate = done / (time.monotonic() - start)
        return [rate, *((b - a) / done for a, b in zip(before, self.counters(), strict=True))]

    def empty_caches(self) -> None:
        sh(f"umount {MOUNT}")
        # Only a freeze writes XFS's metadata back, so that it can be dropped. The pause lets the servers recover.
        for disk in self.disks:
            sh(f"fsfreeze -f {disk.path} && fsfreeze -u {disk.path}")
        time.sleep(5)
        sh(f"echo 3 >/proc/sys/vm/drop_caches && echo 3 >/proc/sys/vm/drop_caches && {self.mount_command}")


@contextlib.contextmanager
def start(lab: Lab, system: str, model: str, args: argparse.Namespace) -> Iterator[Site]:
    with network(lab), contextlib.ExitStack() as cleanup:
        bricks = lab.bricks[:1] if system == "xfs" else lab.bricks
        disks = [cleanup.enter_context(new_disk(lab.work / f"b{s}", model, DISK_GIB)) for s in bricks]
        mount = f"mount --bind {disks[0].path} {MOUNT}" if system == "xfs" else SYSTEMS[system](lab)
        site = Site(disks, mount, lab.work / "random")
        eventually(site.mount_command)
        sh(f"dd if=/dev/urandom of={site.source} bs=1M count={args.mib} iflag=fullblock conv=fsync")
        yield site


def check_replicas(lab: Lab, system: str, case: str) -> None:
    """A volume that has dropped a replica has less to write, so its figures do not compare."""
    if system in REFERENCES:
        return
    if (status := sh(f"{lab.admin} volume status bench --check", check=False)).returncode:
        print(f"warning: the volume is not healthy after {case}:\n{status.stdout}{status.stderr}", file=sys.stderr)


def run_cases(lab: Lab, system: str, model: str, args: argparse.Namespace) -> Figures:
    results: Figures = {}
    image, eight = MOUNT / "image", [MOUNT / f"image{n}" for n in range(8)]
    with start(lab, system, model, args) as site:

        def case(name: str, workload: Callable[[], int], beside: str = "true") -> None:
            if name in args.only:
                with ThreadPoolExecutor(1) as pool:
                    other = pool.submit(sh, beside)
                    results[name] = site.measure(workload)
                other.result()
                print(f"{system}: {name}: {results[name][0]:.1f} per s", flush=True)
                check_replicas(lab, system, name)
                site.flush()

        hurry_coding, await_coding, relax_coding = coding_steps(lab, system)

        def write_and_code() -> int:
            mib = work.copy(site.source, [MOUNT / "coded"], args.mib)
            sh(await_coding)
            return mib

        site.flush()
        if lab.redundancy:
            sh(hurry_coding)
            case("write_coded_mib", write_and_code)
            sh(relax_coding)
        case("write_mib", lambda: work.copy(site.source, [image], args.mib))
        case("write_8_files_mib", lambda: work.copy(site.source, eight, args.mib // 8))
        case("write_small_16", lambda: work.small_files(MOUNT, args.files, work.store))
        sh(f"{hurry_coding} && {await_coding} && {relax_coding}")
        if any("cold" in name for name in args.only):
            site.empty_caches()
        case("read_cold_small_16", lambda: work.small_files(MOUNT, args.files, Path.read_bytes))
        case("read_cold_mib", lambda: work.read(image))
        if system not in REFERENCES and any("overwrite" in name for name in args.only):
            time.sleep(NEW_FILE_SECONDS)
        case("overwrite_first", lambda: work.overwrite([image], 0, WARM_UP_WRITES))
        if "overwrite_sync" in args.only and "overwrite_first" not in args.only:
            work.overwrite([image], 0, WARM_UP_WRITES)
        case("overwrite_sync", lambda: work.overwrite([image], args.seconds))
        if "overwrite_sync_8" in args.only:
            work.overwrite(eight, 0, WARM_UP_WRITES)
        case("overwrite_sync_8", lambda: work.overwrite(eight, args.seconds))
        case("sqlite_commit", lambda: work.database(MOUNT / "db", args.seconds))
        case("mail", lambda: work.mail([MOUNT / "one"], args.seconds))
        case("mail_no_dir_sync", lambda: work.mail([MOUNT / "unsynced"], args.seconds, syncs_directory=False))
        case("mail_8", lambda: work.mail([MOUNT / "eight"] * 8, args.seconds))
        case("mail_8_boxes", lambda: work.mail([MOUNT / f"box{n}" for n in range(8)], args.seconds))
        with site.further_mount(2) as second:
            case("shared_directory", lambda: work.shared_directory([MOUNT, second], args.seconds))
            bulk = f"timeout {args.seconds} dd if=/dev/zero of={second}/bulk bs=1M count={4 * args.mib} || [ $? = 124 ]"
            case("mail_beside_copy", lambda: work.mail([MOUNT / "beside"], args.seconds), beside=bulk)
    return results


def primary_process(lab: Lab) -> Path:
    """The directory in /proc of the first set's primary."""
    brick = json.loads(sh(f"{lab.admin} volume status bench -o json").stdout)["sets"][0]["primary"]
    pids = sh(f"ip netns pids {namespace(int(brick.partition(':')[0].removeprefix('s')))}").stdout.split()
    return next(Path("/proc", pid) for pid in pids if Path("/proc", pid, "comm").read_text() == "brickd\n")


def cpu_seconds(task: Path) -> float:
    user, system = (task / "stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / TICKS_PER_S


def thread_seconds(process: Path) -> dict[tuple[str, str], float]:
    """The CPU time of each thread, by its name and ID."""
    seconds = {}
    for task in (process / "task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            seconds[(task / "comm").read_text().strip(), task.name] = cpu_seconds(task)
    return seconds


def four_mounts(lab: Lab, model: str, args: argparse.Namespace) -> dict[str, float]:
    """Four mounts write a file each to servers with four I/O threads. Prints each thread's share of the CPU time."""
    lab = dataclasses.replace(lab, brickd_flags="--io-threads 4")
    with start(lab, "brickfs", model, args) as site, contextlib.ExitStack() as cleanup, ThreadPoolExecutor(1) as pool:
        mounts = [MOUNT, *(cleanup.enter_context(site.further_mount(n)) for n in (2, 3, 4))]
        primary = primary_process(lab)
        before, total_before, began = thread_seconds(primary), cpu_seconds(primary), time.monotonic()
        copy = pool.submit(work.copy, site.source, [m / f"image{n}" for n, m in enumerate(mounts)], args.mib)
        after = dict(before)
        # A thread that ends takes its figure along.
        while wait([copy], timeout=0.2).not_done:
            after |= thread_seconds(primary)
        after |= thread_seconds(primary)
        mib, took, total = copy.result(), time.monotonic() - began, cpu_seconds(primary) - total_before
        check_replicas(lab, "brickfs", "four_mounts")
        if primary_process(lab) != primary or not total:
            sys.exit("four_mounts: the primary has changed or was idle: use an idle machine and a larger --mib")
    shares = sorted(((100 * (s - before.get(t, 0)) / total, t[0]) for t, s in after.items()), reverse=True)
    print("four_mounts:", ", ".join(f"{name} {share:.0f}%" for share, name in shares if share >= 1), flush=True)
    return {
        "MiB per s": mib / took,
        "CPU s per GiB": total * 1024 / mib,
        "% in the busiest thread": shares[0][0],
        # The worker changes threads, so its share can exceed that of any one of them.
        "% outside the I/O threads": 100 - sum(share for share, name in shares if name.startswith("io-")),
    }


def summarise(rounds: dict[str, list[Figures]]) -> dict[str, Figures]:
    """Print and return the medians of each case and system."""
    rows: dict[str, Figures] = {}
    for system, runs in rounds.items():
        for name in runs[0]:
            columns = zip(*(run[name] for run in runs), strict=True)
            rows.setdefault(name, {})[system] = [statistics.median(column) for column in columns]
    references = [system for system in REFERENCES if system in rounds]
    if rows:
        print(" " * 32 + "".join(f"{column:>10s}" for column in [*COLUMNS, *(f"x {other}" for other in references)]))
    for name, row in rows.items():
        for system, figures in row.items():
            ratios = "".join(f"{figures[0] / row[other][0]:10.2f}" for other in references)
            print(f"{name:20s}{system:12s}{''.join(f'{n:10.1f}' for n in figures)}{ratios}")
    return rows


def case_list(text: str) -> list[str]:
    names = text.split(",")
    if unknown := sorted(set(names) - set(CASES)):
        raise argparse.ArgumentTypeError(f"unknown case {', '.join(unknown)}: choose from {', '.join(CASES)}")
    return [case for case in CASES if any(case in (name, CASES[name]) for name in names)]


def model_list(text: str) -> list[str]:
    if unknown := sorted(set(text.split(",")) - set(DISK_MODELS)):
        raise argparse.ArgumentTypeError(f"unknown disk {', '.join(unknown)}: choose from {', '.join(DISK_MODELS)}")
    return text.split(",")


def compare(lab: Lab, model: str, args: argparse.Namespace) -> dict[str, object]:
    """Run all rounds on one model of disk. Print and return the results."""
    rounds: dict[str, list[Figures]] = {}
    spreads = []
    for _ in range(args.rounds):
        for system in args.systems if args.only != ["four_mounts"] else []:
            rounds.setdefault(system, []).append(run_cases(lab, system, model, args))
        if "four_mounts" in args.only and "brickfs" in args.systems:
            spreads.append(four_mounts(lab, model, args))
    print(f"\n{lab}, {model} disks, medians of {args.rounds}")
    rows = summarise(rounds)
    spread = {name: statistics.median(run[name] for run in spreads) for name in spreads[0]} if spreads else {}
    for name, value in spread.items():
        print(f"four_mounts, primary: {value:8.1f} {name}")
    return {"rows": rows, "rounds": rounds, "four_mounts": spread}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_lab_arguments(parser, known=[*REFERENCES, "brickfs", "brickfs_raw"], systems="xfs,gluster,brickfs")
    add_run_arguments(parser, rounds=3, work="/dev/shm/brickfs-on-disks")
    parser.add_argument("--disk", type=model_list, default="cloud", help="any of plain, cloud, hdd; see slow_disk.c")
    parser.add_argument("--only", type=case_list, default=list(CASES), help=f"any of {', '.join(CASES)}")
    parser.add_argument("--seconds", type=float, default=5, help="length of the timed cases")
    parser.add_argument("--mib", type=int, default=256, help="size of a large file, from 8 to 1024")
    parser.add_argument("--files", type=int, default=1600, help="number of small files")
    args = parser.parse_args()
    if min(args.rounds, args.seconds, args.files) <= 0 or not 8 <= args.mib <= 1024:
        parser.error("--rounds, --seconds and --files must be positive, and --mib from 8 to 1024")

    disks = {model: compare(lab_of(args), model, args) for model in args.disk}
    if args.json:
        results = {"settings": vars(args), "columns": COLUMNS, "disks": disks}
        args.json.write_text(json.dumps(results, indent=1, default=str))


if __name__ == "__main__":
    main()
