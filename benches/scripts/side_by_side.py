#!/usr/bin/env python3
"""Compare BrickFS with GlusterFS, with the servers and the mount on this host.

Run as root from the project's root after `make release`. Both systems use their default settings. The bricks are
in memory unless --work names a directory on a disk. The script uses this host's glusterd, starting it if needed,
and deletes any GlusterFS volume named 'bench': do not run it on a production server.
"""

import argparse
import contextlib
import json
import shutil
import socket
import statistics
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from harness import Rates, add_common_arguments, eventually, require, run_fsbench, sh

GLUSTER = "gluster --mode=script"
GLUSTER_MOUNT = Path("/mnt/bench-gluster")
BRICKFS_MOUNT = Path("/mnt/bench-brickfs")


class Shape(NamedTuple):
    bricks: int
    replica: int
    stripe: int
    nodes: int


SHAPES = {
    "distribute1": Shape(1, 1, 1, 1),
    "distribute4": Shape(4, 1, 1, 1),
    "replica2": Shape(2, 2, 1, 2),
    "replica3": Shape(3, 3, 1, 3),
    "dist2xrep2": Shape(4, 2, 1, 2),
    "stripe4": Shape(4, 1, 4, 1),
    "stripe2xrep2": Shape(4, 2, 2, 2),
}


@contextlib.contextmanager
def glusterd() -> Iterator[None]:
    """Use the running glusterd, or run one for the duration."""
    if sh(f"{GLUSTER} pool list", check=False).returncode == 0:
        yield
        return
    with subprocess.Popen(["glusterd", "-N"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as daemon:
        try:
            eventually(f"{GLUSTER} pool list")
            yield
        finally:
            daemon.terminate()


@contextlib.contextmanager
def gluster_volume(shape: Shape, work: Path) -> Iterator[str]:
    """Mount a new GlusterFS volume and yield the remount command. GlusterFS 10 has no stripes, so it distributes."""

    def remove() -> None:
        sh(f"umount {GLUSTER_MOUNT}; {GLUSTER} volume stop bench force; {GLUSTER} volume delete bench", check=False)
        shutil.rmtree(work, ignore_errors=True)

    remove()
    host = socket.gethostname()
    bricks = [work / f"b{i}" for i in range(shape.bricks)]
    replica = f"replica {shape.replica}" if shape.replica > 1 else ""
    mount = f"mount -t glusterfs {host}:/bench {GLUSTER_MOUNT}"
    try:
        for directory in [*bricks, GLUSTER_MOUNT]:
            directory.mkdir(parents=True, exist_ok=True)
        sh(f"{GLUSTER} volume create bench {replica} {' '.join(f'{host}:{brick}' for brick in bricks)} force")
        sh(f"{GLUSTER} volume start bench && {mount}")
        yield f"umount {GLUSTER_MOUNT}; {mount}"
    finally:
        remove()


@contextlib.contextmanager
def brickfs_volume(shape: Shape, work: Path, programs: Path) -> Iterator[str]:
    """Mount a new BrickFS playground and yield the remount command."""
    playground = f"{programs}/brickctl --dir {work} playground"
    sh(f"{playground} stop", check=False)
    try:
        sh(
            f"{playground} start --nodes {shape.nodes} --bricks {shape.bricks} --replica {shape.replica} "
            f"--stripe {shape.stripe} --volume bench --mount {BRICKFS_MOUNT}"
        )
        yield f"{playground} remount"
    finally:
        sh(f"{playground} stop", check=False)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--type", choices=SHAPES, default="distribute4", help="the volume type")
    add_common_arguments(parser, rounds=2, scale=0.5, work="/dev/shm/brickfs-bench")
    args = parser.parse_args()
    require("glusterd", "glusterfs-server and glusterfs-client")
    require("fio", "fio")
    shape = SHAPES[args.type]
    args.work.mkdir(parents=True, exist_ok=True)

    gluster: list[Rates] = []
    brickfs: list[Rates] = []
    with glusterd():
        for _ in range(args.rounds):
            with gluster_volume(shape, args.work / "gluster") as remount:
                gluster.append(run_fsbench("gluster", GLUSTER_MOUNT, remount, args))
            with brickfs_volume(shape, args.work / "brickfs", args.bin) as remount:
                brickfs.append(run_fsbench("brickfs", BRICKFS_MOUNT, remount, args))

    print(f"\n{args.type}: case, GlusterFS, BrickFS, ratio (medians of {args.rounds})")
    rows = {}
    for case in gluster[0]:
        if all(case in rates for rates in gluster + brickfs):
            theirs, ours = (statistics.median(rates[case] for rates in runs) for runs in (gluster, brickfs))
            rows[case] = {"gluster": theirs, "brickfs": ours, "ratio": ours / theirs}
            print(f"{case:20s} {theirs:12.1f} {ours:12.1f} {ours / theirs:8.2f}x")
    if args.json:
        args.json.write_text(json.dumps({"type": args.type, "rows": rows}, indent=1))


if __name__ == "__main__":
    main()
