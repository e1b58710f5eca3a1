#!/usr/bin/env python3
"""Run the comparisons with GlusterFS that the README shows, print their tables, and draw their chart.

Run as root from the project's root after `make release`. It runs on_disks.py, applications.py and over_network.py, and
needs what they need. The chart has every case, also those in which BrickFS is slower.
"""

import argparse
import hashlib
import json
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

from chart import Panel, draw
from harness import HERE, plain_path, sh
from on_disks import CASES

DISK_CASES = ",".join(case for case in CASES if case != "four_mounts")
# The arguments of each script.
RUNS = {
    "on_disks": f"--systems gluster,brickfs --disk cloud,hdd --seconds 3 --mib 128 --files 800 --only {DISK_CASES}",
    "applications": "--systems local,gluster,brickfs,brickfs_writeback",
    "over_network": "--systems gluster,brickfs --tree /usr/include/linux",
}
SYSTEM_NAMES = {
    "local": "Local",
    "gluster": "GlusterFS",
    "brickfs": "BrickFS",
    "brickfs_writeback": "`loose,writeback`",
}

# For each case, the figure of each system, and under "ratio" the speed of BrickFS as a multiple of GlusterFS's.
Rows = dict[str, dict[str, float]]


def run(script: str, args: argparse.Namespace) -> dict[str, Any]:
    """Return a script's results. An interrupted comparison continues with those that the same programs have left."""
    programs = hashlib.sha256(b"".join((args.bin / name).read_bytes() for name in ["brickd", "brickfs"])).hexdigest()
    path = args.results / f"{script}-{programs[:12]}-{args.rounds}.json"
    if path.exists():
        print(f"using the results in {path}; delete it to measure again", file=sys.stderr)
    else:
        options = [*RUNS[script].split(), f"--rounds={args.rounds}", f"--bin={args.bin}", f"--json={path}"]
        if subprocess.run([sys.executable, HERE / f"{script}.py", *options], stdout=sys.stderr).returncode:
            sys.exit(f"{script}.py has failed")
    results: dict[str, Any] = json.loads(path.read_text())
    return results


def disk_rows(results: dict[str, Any], model: str) -> Rows:
    rows = {case: {system: row[system][0] for system in row} for case, row in results["disks"][model]["rows"].items()}
    return {case: row | {"ratio": row["brickfs"] / row["gluster"]} for case, row in rows.items()}


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}"


def print_table(title: str, rows: Rows) -> None:
    ratios = [row["ratio"] for row in rows.values()]
    slower = sum(ratio < 1 for ratio in ratios)
    print(f"\n{title}: median {statistics.median(ratios):.2f}, slower in {slower} of {len(ratios)} cases\n")
    systems = [system for system in SYSTEM_NAMES if system in next(iter(rows.values()))]
    print(f"| Case | {' | '.join(SYSTEM_NAMES[system] for system in systems)} | Multiple |")
    print("|---" * (len(systems) + 2) + "|")
    for case, row in rows.items():
        print(f"| `{case}` | {' | '.join(number(row[system]) for system in systems)} | {row['ratio']:.2f} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="runs of each system; medians are reported")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--results", type=Path, default="target/headline", help="directory for the scripts' results")
    parser.add_argument("--chart", type=Path, default="docs/performance.svg", help="the chart to write")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be positive")
    brickfs = sh(f"{args.bin}/brickd --version").stdout.split()[-1]
    gluster = sh("glusterfs --version").stdout.split()[1]
    args.results.mkdir(parents=True, exist_ok=True)

    disks = run("on_disks", args)
    groups: dict[str, Rows] = {
        "Modelled cloud disks": disk_rows(disks, "cloud"),
        "Modelled hard disks": disk_rows(disks, "hdd"),
        "Applications, bricks in memory": run("applications", args)["rows"],
        "Single operations, bricks in memory": run("over_network", args)["rows"],
    }
    for title, rows in groups.items():
        print_table(title, rows)
    panels = [Panel(title, {case: row["ratio"] for case, row in rows.items()}) for title, rows in groups.items()]
    heading = f"Speed of BrickFS {brickfs} as a multiple of GlusterFS {gluster} (orange: BrickFS is slower)"
    args.chart.write_text(draw(heading, [panels[:2], panels[2:]]))


if __name__ == "__main__":
    main()
