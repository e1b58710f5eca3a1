#!/usr/bin/env python3
"""Run one workload in any mounted directory, so that two file systems can be compared.

Each case prints `label case value unit`; larger is always better. Before each cold case the script runs the
--remount command and drops the kernel's caches for the whole machine. benches/README.md describes the cases.
"""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

WORKERS = 2
DIRECTORIES = 20
BODY = b"x" * 4096
LARGE_FILE_CASES = ["seq_write", "seq_write_stat", "seq_read", "par_write", "par_read"]
RANDOM_CASES = ["rand_read_4k_q1", "rand_read_4k_q16", "rand_write_4k_q1", "rand_write_4k_q16"]
# Each of these needs the files that the previous one leaves, so they always run together.
SMALL_FILE_CASES = ["create", "stat_cold", "stat_warm", "read_cold", "append", "rename", "unlink"]
# Programs that walk the directory `$1`. All but find ask each file for its extended attributes and ACLs.
LISTING_CASES = {
    "ls_lR_cold": 'ls -lR "$1"',
    "find_ls_cold": 'find "$1" -ls',
    "rsync_aAXn_cold": 'rsync -aAXn "$1"/ "$1"/',
    "tar_xattrs_cold": 'tar --xattrs --acls -C "$1" -cf - . | wc -c',
}
CASES = [*LARGE_FILE_CASES, *RANDOM_CASES, "fsync_4k", *SMALL_FILE_CASES, "mkdir", "tree", *LISTING_CASES]


@dataclass
class Bench:
    """The settings and results of one run."""

    root: Path
    label: str
    remount: str | None
    scale: float
    tree: Path
    cases: list[str]
    results: dict[str, dict[str, float | str]] = field(default_factory=dict)

    def wants(self, *cases: str) -> bool:
        return any(case in self.cases for case in cases)

    def drop_caches(self) -> None:
        os.sync()
        if self.remount:
            subprocess.run(self.remount, shell=True, check=True, stdout=subprocess.DEVNULL)
        with contextlib.suppress(OSError):
            Path("/proc/sys/vm/drop_caches").write_text("3")

    def report(self, case: str, value: float, unit: str) -> None:
        self.results[case] = {"value": value, "unit": unit}
        print(f"{self.label:12s} {case:24s} {value:12.1f} {unit}", flush=True)

    def fio(self, case: str, unit: str, options: str) -> None:
        command = ["fio", f"--name={case}", f"--directory={self.root}", "--output-format=json", "--fallocate=none"]
        result = subprocess.run(command + options.split(), capture_output=True, text=True)
        if result.returncode:
            print(f"{self.label:12s} {case:24s} FAILED {result.stderr.strip()[:200]}", flush=True)
            return
        jobs = json.loads(result.stdout[result.stdout.index("{") :])["jobs"]
        key, divisor = ("bw_bytes", 1e6) if unit == "MB/s" else ("iops", 1)
        self.report(case, sum(job["read"][key] + job["write"][key] for job in jobs) / divisor, unit)


def time_workers(work: Callable[[int], None]) -> float:
    """Seconds that WORKERS threads take to run `work(worker)`. An exception in one of them ends the run."""
    start = time.monotonic()
    with ThreadPoolExecutor(WORKERS) as pool:
        list(pool.map(work, range(WORKERS)))
    return time.monotonic() - start


def time_shell(command: str, *arguments: Path) -> float:
    """Seconds that a shell command takes, which finds the arguments in `$1` and so on."""
    start = time.monotonic()
    subprocess.run(["sh", "-c", command, "sh", *arguments], check=True, stdout=subprocess.DEVNULL)
    return time.monotonic() - start


def write_beside_stat(bench: Bench, options: str) -> None:
    """Run a writer while one thread calls stat. Each name is new, so no kernel cache can answer."""
    stop = threading.Event()
    directory = bench.root / "probed"

    def stat_loop() -> float:
        start, count = time.monotonic(), 0
        while not stop.is_set():
            with contextlib.suppress(FileNotFoundError):
                os.stat(f"{directory}/missing-{count}")
            count += 1
        return count / (time.monotonic() - start)

    directory.mkdir()
    bench.drop_caches()  # A client may know that a directory it has just created is empty.
    with ThreadPoolExecutor(1) as pool:
        rate = pool.submit(stat_loop)
        try:
            bench.fio("seq_write_stat", "MB/s", options)
        finally:
            stop.set()
        bench.report("stat_beside_write", rate.result(), "calls/s")


def large_files(bench: Bench) -> None:
    mib = int(512 * bench.scale)
    one_file = f"--size={mib}M --filename=big"
    four_files = f"--bs=1M --size={mib // 4}M --numjobs=4 --thread --group_reporting"
    if bench.wants("seq_write", "seq_read", "rand_read_4k_q1", "rand_read_4k_q16"):
        bench.fio("seq_write", "MB/s", f"--rw=write --bs=1M --end_fsync=1 {one_file}")
    if bench.wants("seq_write_stat"):
        write_beside_stat(bench, f"--rw=write --bs=1M --end_fsync=1 --size={mib}M --unlink=1")
    if bench.wants("seq_read"):
        bench.drop_caches()
        bench.fio("seq_read", "MB/s", f"--rw=read --bs=1M {one_file}")
    if bench.wants("par_write", "par_read"):
        bench.fio("par_write", "MB/s", f"--rw=write --end_fsync=1 {four_files}")
    if bench.wants("par_read"):
        bench.drop_caches()
        bench.fio("par_read", "MB/s", f"--rw=read {four_files} --filename_format=par_write.$jobnum.0")
    for case in filter(bench.wants, RANDOM_CASES):
        mode = "randread" if "read" in case else "randwrite"
        threads = "--numjobs=16 --thread --group_reporting" if case.endswith("q16") else ""
        if mode == "randread":
            bench.drop_caches()
        bench.fio(case, "IOPS", f"--rw={mode} --bs=4k {one_file} --direct=1 --runtime=6 --time_based {threads}")
    if bench.wants("fsync_4k"):
        bench.fio("fsync_4k", "IOPS", "--rw=write --bs=4k --size=64M --fsync=1 --runtime=5 --time_based")


def create(path: str) -> None:
    fd = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644)
    os.write(fd, BODY)
    os.close(fd)


def read(path: str) -> None:
    fd = os.open(path, os.O_RDONLY)
    if len(os.read(fd, 2 * len(BODY))) != len(BODY):
        raise OSError(f"{path} has the wrong size")
    os.close(fd)


def append(path: str) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_APPEND)
    os.write(fd, b"y" * 100)
    os.close(fd)


def small_files(bench: Bench) -> None:
    per_directory = max(1, int(2000 * bench.scale) // DIRECTORIES)
    count = per_directory * DIRECTORIES
    # Plain strings, built in advance: pathlib would dominate the fastest cases.
    directories = [f"{bench.root}/d{i:02d}" for i in range(DIRECTORIES)]
    paths = [[f"{directory}/file-{i:05d}.dat" for i in range(per_directory)] for directory in directories]

    def measure(case: str, operation: Callable[[str], object]) -> None:
        def work(worker: int) -> None:
            for files in paths[worker::WORKERS]:
                for path in files:
                    operation(path)

        bench.report(case, count / time_workers(work), "files/s")

    for directory in directories:
        os.mkdir(directory)
    measure("create", create)
    bench.drop_caches()
    measure("stat_cold", os.stat)
    measure("stat_warm", os.stat)
    bench.drop_caches()
    measure("read_cold", read)
    measure("append", append)
    measure("rename", lambda path: os.rename(path, path + ".r"))
    measure("unlink", lambda path: os.unlink(path + ".r"))


def empty_directories(bench: Bench) -> None:
    paths = [f"{bench.root}/md/x{i}" for i in range(max(50, int(2000 * bench.scale) // 5))]

    def measure(case: str, operation: Callable[[str], None]) -> None:
        def work(worker: int) -> None:
            for path in paths[worker::WORKERS]:
                operation(path)

        bench.report(case, len(paths) / time_workers(work), "dirs/s")

    (bench.root / "md").mkdir()
    measure("mkdir", os.mkdir)
    measure("rmdir", os.rmdir)


def source_tree(bench: Bench) -> None:
    count = sum(len(files) for _, _, files in os.walk(bench.tree))

    def measure(case: str, command: str) -> None:
        bench.report(case, count / time_shell(command, bench.root / "tree", bench.tree), "files/s")

    measure("untar", 'mkdir "$1" && tar -C "$2" -cf - . | tar -C "$1" -xf -')
    bench.drop_caches()
    measure("grep_r_cold", 'grep -r zzzz-not-there "$1"; test $? = 1')
    bench.drop_caches()
    measure("du_cold", 'du -s "$1"')
    measure("rm_rf", 'rm -rf "$1"')


def listings(bench: Bench) -> None:
    root, count = bench.root / "listed", max(4, int(8000 * bench.scale))
    for number in range(4):
        (root / f"d{number}").mkdir(parents=True)

    def fill(worker: int) -> None:
        for number in range(worker, count, WORKERS):
            (root / f"d{number % 4}/f{number}").write_text(f"{number}\n")

    time_workers(fill)
    for case in filter(bench.wants, LISTING_CASES):
        bench.drop_caches()
        # The program itself has left the cache too.
        with tempfile.TemporaryDirectory() as empty:
            time_shell(LISTING_CASES[case], Path(empty))
        bench.report(case, count / time_shell(LISTING_CASES[case], root), "files/s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("dir", type=Path, help="the subdirectory 'fsbench' of this directory is created and deleted")
    parser.add_argument("--label", default="fs", help="first column of the output")
    parser.add_argument("--remount", help="shell command that unmounts the file system and mounts it again")
    parser.add_argument("--scale", type=float, default=1.0, help="1.0 means a 512 MiB file and 2,000 small files")
    parser.add_argument("--only", help=f"comma-separated cases: {', '.join(CASES)}")
    parser.add_argument("--tree", type=Path, default="/usr/include", help="source tree for the 'tree' cases")
    parser.add_argument("--json", type=Path, help="also write the results to this file")
    args = parser.parse_args()
    cases = args.only.split(",") if args.only else CASES
    if unknown := set(cases) - set(CASES):
        sys.exit(f"unknown case {', '.join(sorted(unknown))}: choose from {', '.join(CASES)}")
    if "tree" in cases and not args.tree.is_dir():
        sys.exit(f"{args.tree} is not a directory: give another --tree")
    bench = Bench(args.dir.absolute() / "fsbench", args.label, args.remount, args.scale, args.tree.absolute(), cases)
    output = args.json.absolute() if args.json else None

    os.chdir("/")  # A working directory inside the mount would block the remount.
    shutil.rmtree(bench.root, ignore_errors=True)
    bench.root.mkdir(parents=True)
    large_files(bench)
    if bench.wants(*SMALL_FILE_CASES):
        small_files(bench)
    if bench.wants("mkdir"):
        empty_directories(bench)
    if bench.wants("tree"):
        source_tree(bench)
    if bench.wants(*LISTING_CASES):
        listings(bench)
    shutil.rmtree(bench.root, ignore_errors=True)
    if output:
        output.write_text(json.dumps({"label": bench.label, "results": bench.results}, indent=1))


if __name__ == "__main__":
    main()
