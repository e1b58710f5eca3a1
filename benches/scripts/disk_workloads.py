"""The workloads of on_disks.py. Each returns the number of operations, or of mebibytes, that it has completed."""

import contextlib
import os
import random
import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import sh

PAGE = 8192


def repeat(seconds: float, threads: int, step: Callable[[int, int], object], at_least: int = 1) -> int:
    """Call `step` with the number of the thread and a count until the time is over, and so often in each thread."""
    end = time.monotonic() + seconds

    def loop(thread: int) -> int:
        done = 0
        while done < at_least or time.monotonic() < end:
            step(thread, done)
            done += 1
        return done

    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(loop, range(threads)))


def copy(source: Path, targets: list[Path], mib: int) -> int:
    """Write and sync all targets at once."""
    with ThreadPoolExecutor(len(targets)) as pool:
        list(pool.map(sh, [f"dd if={source} of={target} bs=1M count={mib} conv=fsync" for target in targets]))
    return mib * len(targets)


def read(path: Path) -> int:
    sh(f"cat {path} >/dev/null")
    return path.stat().st_size >> 20


def mail(boxes: list[Path], seconds: float, syncs_directory: bool = True) -> int:
    """Each thread delivers to its maildir: it writes and syncs a file, renames it, and syncs the directory."""
    sh("mkdir -p " + " ".join(f"{box}/tmp {box}/new" for box in set(boxes)))

    def deliver(thread: int, n: int) -> None:
        box = boxes[thread]
        with (box / f"tmp/{thread}.{n}").open("xb", buffering=0) as file:
            file.write(b"m" * 6000)
            os.fsync(file.fileno())
        os.rename(box / f"tmp/{thread}.{n}", box / f"new/{thread}.{n}")
        if syncs_directory:
            directory = os.open(box / "new", os.O_RDONLY)
            os.fsync(directory)
            os.close(directory)

    return repeat(seconds, len(boxes), deliver)


def database(path: Path, seconds: float) -> int:
    with contextlib.closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as db:
        db.execute("create table t (n, body)")
        return repeat(seconds, 1, lambda _, n: db.execute("insert into t values (?, randomblob(200))", (n,)).close())


def overwrite(paths: list[Path], seconds: float, at_least: int = 1) -> int:
    """Each thread overwrites random pages of its file, and syncs each page."""
    with contextlib.ExitStack() as cleanup:
        files = [cleanup.enter_context(path.open("r+b", buffering=0)).fileno() for path in paths]
        pages = [os.fstat(file).st_size // PAGE for file in files]

        def commit(thread: int, _: int) -> None:
            os.pwrite(files[thread], os.urandom(PAGE), random.randrange(pages[thread]) * PAGE)
            os.fdatasync(files[thread])

        return repeat(seconds, len(files), commit, at_least)


def shared_directory(mounts: list[Path], seconds: float) -> int:
    """The mounts create files in one directory, and each lists it after every tenth."""
    (mounts[0] / "uploads").mkdir()

    def upload(thread: int, n: int) -> None:
        (mounts[thread] / f"uploads/{thread}.{n}").write_bytes(b"u" * 4096)
        if n % 10 == 0:
            os.listdir(mounts[thread] / "uploads")

    return repeat(seconds, len(mounts), upload)


def small_files(root: Path, count: int, visit: Callable[[Path], object]) -> int:
    """Sixteen threads visit files in random order, two in each directory, as in a store of uploads."""
    paths = [root / f"small/{n // 80}/{n // 2}/{n}" for n in range(count)]
    random.shuffle(paths)
    with ThreadPoolExecutor(16) as pool:
        return len(list(pool.map(visit, paths)))


def store(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(b"s" * 16384)
