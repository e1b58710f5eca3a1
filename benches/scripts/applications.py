#!/usr/bin/env python3
"""Time everyday programs on BrickFS, on other network file systems and in a local directory.

Run as root from the project's root after `make release`. The hosts are those of over_network.py. The tree is a part
of Python's standard library in a git repository. A warm case is timed 3 s after it last ran, as when a person
repeats a command. A cold case is timed on a new mount; the servers keep their caches.
"""

import argparse
import json
import shlex
import statistics
import sys
import sysconfig
import tempfile
import time
from pathlib import Path

from harness import add_run_arguments, eventually, require, sh
from over_network import MOUNT, SYSTEMS, Lab, add_lab_arguments, lab_of, network

LOCAL = "local"
PACKAGES = (
    "asyncio collections concurrent email encodings html http importlib json logging multiprocessing re unittest "
    "urllib xml"
)
MODULES = "asyncio, email.message, http.server, json, unittest, xml.dom.minidom"
PAUSE_SECONDS = 3

# The result of one run: milliseconds for each case.
Times = dict[str, float]


def make_source(source: Path) -> int:
    """Create the repository that the cases copy, and return the number of its files."""
    library = shlex.quote(sysconfig.get_path("stdlib"))
    sh(f"cd {library} && tar ch --exclude __pycache__ *.py {PACKAGES} | tar x -C {source}")
    git = f"git -C {source} -c user.name=bench -c user.email=bench@example.org"
    sh(f"{git} init -q && {git} add . && {git} commit -qm tree && {git} gc -q")
    return sum(path.is_file() for path in source.rglob("*"))


def workload(directory: Path, source: Path, remount: str) -> Times:
    def run(command: str) -> float:
        start = time.perf_counter()
        sh(f"cd {directory} && {command}")
        return (time.perf_counter() - start) * 1000

    python = f"env -u PYTHONDONTWRITEBYTECODE PYTHONPATH=$PWD/clone {shlex.quote(sys.executable)} -S"
    walks = {
        "git_status": "git -C clone status --short",
        "python_import": f"{python} -c 'import {MODULES}'",
        "grep_r": "grep -rc import copy",
        "rsync_noop": f"rsync -a {source}/ copy/",
    }
    rereads = {"reread_128m": "cat large >/dev/null", "exec_50": "for i in $(seq 50); do ./program --version; done"}
    times = {"git_clone": run(f"git clone -q file://{source} clone"), "cp_a": run(f"cp -a {source} copy")}
    run('head -c 128M /dev/urandom >large && cp "$(command -v git)" program')
    for case, command in (rereads | walks).items():
        # The first run may write: git refreshes its index, and Python compiles the modules.
        run(f"{command} && {command}")
        time.sleep(PAUSE_SECONDS)
        times[f"{case}_warm"] = run(command)
    for case, command in walks.items():
        sh(remount)
        times[f"{case}_cold"] = run(command)
    run(f"diff -r {source} copy")
    sh(remount)
    times["rm_rf"] = run("rm -rf copy")
    return times


def measure(lab: Lab, system: str, source: Path) -> Times:
    if system == LOCAL:
        with tempfile.TemporaryDirectory(dir=lab.work.parent) as directory:
            return workload(Path(directory), source, remount="true")
    with network(lab):
        mount = SYSTEMS[system](lab)
        eventually(mount)
        return workload(MOUNT, source, remount=f"umount {MOUNT} && {{ {mount}; }}")


def summarise(systems: list[str], rounds: list[dict[str, Times]]) -> dict[str, Times]:
    """Print and return each case's medians, with the speed of BrickFS as a multiple of that of GlusterFS."""
    print(f"{'case':20s}{''.join(f'{s:>18s}' for s in systems)}{'x gluster':>12s}")
    rows = {}
    for case in rounds[0][systems[0]]:
        row = rows[case] = {s: statistics.median(times[s][case] for times in rounds) for s in systems}
        line = f"{case:20s}{''.join(f'{row[s]:18.0f}' for s in systems)}"
        if "gluster" in row and "brickfs" in row:
            row["ratio"] = row["gluster"] / row["brickfs"]
            line += f"{row['ratio']:12.2f}"
        print(line)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_lab_arguments(parser, known=[LOCAL, *SYSTEMS], systems="local,gluster,brickfs")
    add_run_arguments(parser, rounds=1, work="/dev/shm/brickfs-applications")
    args = parser.parse_args()
    for program, package in [("ip", "iproute2"), ("git", "git"), ("rsync", "rsync")]:
        require(program, package)

    lab = lab_of(args)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        source = Path(directory)
        files = make_source(source)
        rounds = [{s: measure(lab, s, source) for s in args.systems} for _ in range(args.rounds)]
    print(f"{files} files, {lab}, milliseconds, medians of {args.rounds}")
    rows = summarise(args.systems, rounds)
    if args.json:
        args.json.write_text(
            json.dumps({"settings": vars(args), "rows": rows, "rounds": rounds}, indent=1, default=str)
        )


if __name__ == "__main__":
    main()
