#!/usr/bin/env python3
"""Run the comparisons with GlusterFS and MooseFS that the README shows, print their tables, and draw their chart.

Run as root from the project's root after `make release`. It runs on_disks.py, applications.py and over_network.py, and
needs what they need. The chart has every case, also those in which BrickFS is slower.
"""

import argparse
import hashlib
import json
import statistics
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from chart import Panel, Ratio, draw
from harness import HERE, plain_path, sh
from on_disks import CASES

DISK_CASES = ",".join(case for case in CASES if case != "four_mounts")
RIVALS = ["gluster", "moosefs"]
SYSTEMS = ",".join([*RIVALS, "brickfs"])
# The arguments of each script.
RUNS = {
    "on_disks": f"--systems {SYSTEMS} --disk cloud,hdd --seconds 3 --mib 128 --files 800 --only {DISK_CASES}",
    "applications": f"--systems local,{SYSTEMS},brickfs_writeback",
    "over_network": f"--systems {SYSTEMS} --tree /usr/include/linux",
}
SYSTEM_NAMES = {
    "local": "Local",
    "gluster": "GlusterFS",
    "moosefs": "MooseFS",
    "brickfs": "BrickFS",
    "brickfs_writeback": "`loose,writeback`",
}


@dataclass
class Group:
    """The cases of one table."""

    title: str
    # For each system, the figures of its rounds by case.
    rounds: dict[str, list[dict[str, float]]]
    are_times: bool = False

    @property
    def cases(self) -> list[str]:
        return list(self.rounds["brickfs"][0])

    def figures(self, system: str, case: str) -> list[float]:
        if any(case not in figures for figures in self.rounds[system]):
            sys.exit(f"{system} has failed in the case {case}: see the output above")
        return [figures[case] for figures in self.rounds[system]]

    def ratio(self, rival: str, case: str) -> Ratio:
        """The speed of BrickFS as a multiple of the rival's."""
        above, below = (self.figures(system, case) for system in ("brickfs", rival)[:: -1 if self.are_times else 1])
        each = [a / b for a, b in zip(above, below, strict=True)]
        return Ratio(statistics.median(above) / statistics.median(below), min(each), max(each))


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


def on_disks(title: str, results: dict[str, Any]) -> Group:
    rounds = results["rounds"].items()
    return Group(title, {system: [{case: run[case][0] for case in run} for run in runs] for system, runs in rounds})


def in_memory(title: str, results: dict[str, Any], are_times: bool = False) -> Group:
    rounds = results["rounds"]
    return Group(title, {system: [run[system] for run in rounds] for system in rounds[0]}, are_times)


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}"


def cell(figures: list[float]) -> str:
    """The median, and half of the rounds' range as a share of it."""
    median = statistics.median(figures)
    return f"{number(median)} ±{(max(figures) - min(figures)) / 2 / median:.0%}"


def print_table(group: Group) -> None:
    print(f"\n{group.title}")
    for rival in RIVALS:
        ratios = [group.ratio(rival, case).median for case in group.cases]
        slower = f"slower in {sum(ratio < 1 for ratio in ratios)} of {len(ratios)} cases"
        print(f"against {SYSTEM_NAMES[rival]}: median {statistics.median(ratios):.2f}, {slower}")
    systems = [system for system in SYSTEM_NAMES if system in group.rounds]
    columns = ["Case", *(SYSTEM_NAMES[system] for system in systems), *(f"/ {SYSTEM_NAMES[it]}" for it in RIVALS)]
    print(f"\n| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    for case in group.cases:
        cells = [cell(group.figures(system, case)) for system in systems]
        cells += [f"{group.ratio(rival, case).median:.2f}" for rival in RIVALS]
        print(f"| `{case}` | {' | '.join(cells)} |")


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
    versions = {
        "gluster": sh("glusterfs --version").stdout.split()[1],
        "moosefs": sh("mfsmaster -v").stdout.split()[1].partition("-")[0],
    }
    args.results.mkdir(parents=True, exist_ok=True)

    disks = run("on_disks", args)["disks"]
    groups = [
        in_memory("Single operations, bricks in memory", run("over_network", args)),
        in_memory("Applications, bricks in memory", run("applications", args), are_times=True),
        on_disks("Modelled cloud disks", disks["cloud"]),
        on_disks("Modelled hard disks", disks["hdd"]),
    ]
    for group in groups:
        print_table(group)

    def panel(group: Group, rival: str) -> Panel:
        title = f"{SYSTEM_NAMES[rival]} {versions[rival]}: {group.title.lower()}"
        return Panel(title, {case: group.ratio(rival, case) for case in group.cases})

    heading = f"Speed of BrickFS {brickfs} as a multiple of each system's (orange: slower; line: range of the rounds)"
    args.chart.write_text(draw(heading, [[panel(group, rival) for group in groups] for rival in RIVALS]))


if __name__ == "__main__":
    main()
