#!/usr/bin/env python3
"""Compare dispersed volumes of BrickFS and GlusterFS on modelled disks: space, rebuilds and degraded reads.

Run as root from the project's root after `make release`. The hosts and disks are those of on_disks.py. The rates count
the mebibytes of the files, not those of their fragments.
"""

import argparse
import json
import time
from pathlib import Path

import disk_workloads as work
from disks import new_disk
from harness import Rates, add_run_arguments, eventually, sh
from on_disks import DISK_GIB, Site, model_list, start
from over_network import MOUNT, Lab, add_lab_arguments, coding_command, ip, lab_of, namespace, summarise

FILES = [MOUNT / f"file{number}" for number in range(4)]


def stored_kib(site: Site) -> int:
    site.flush()
    return sum(int(sh(f"du -sk {disk.path}").stdout.split()[0]) for disk in site.disks)


def read_cold(site: Site) -> float:
    site.empty_caches()
    return site.measure(lambda: sum(map(work.read, FILES)))[0]


def replace_last_brick(lab: Lab, system: str, new: Path) -> None:
    """Returns when the new brick is complete."""
    server = lab.bricks[-1]
    host = ip(server) if system == "gluster" else f"s{server}"
    replace = f"{lab.admin} volume replace-brick bench {host}:{lab.work}/b{server} {host}:{new}"
    if system == "gluster":
        sh(f"{replace} commit force && {lab.admin} volume heal bench")
        healed = f"{lab.admin} volume heal bench info | grep -cx 'Number of entries: 0'"
        eventually(f'test -s {new}/{FILES[-1].name} && test "$({healed})" = {len(lab.bricks)}', seconds=600)
    else:
        sh(f"{replace} --force -y")


def measure(lab: Lab, system: str, model: str, args: argparse.Namespace) -> Rates:
    spare_dir = lab.work.with_name(f"{lab.work.name}-spare")
    spare_dir.mkdir()
    try:
        # GlusterFS's servers do not see a disk that is mounted after their start.
        with new_disk(spare_dir / "disk", model, DISK_GIB) as spare, start(lab, system, model, args) as site:
            empty = stored_kib(site)
            mib = work.copy(site.source, FILES, args.mib)
            sh(coding_command(lab, system))
            rates = {"read_cold_mib": read_cold(site)}
            rates["stored_percent"] = 100 * (stored_kib(site) - empty) / 1024 / mib

            # With a failed disk, the new brick's fragments have to be decoded.
            sh(f"xfs_io -x -c shutdown {site.disks[-1].path}")
            site.disks[-1] = spare
            site.empty_caches()
            began = time.monotonic()
            replace_last_brick(lab, system, spare.path / "brick")
            rates["rebuild_mib"] = mib / (time.monotonic() - began)

            for server in lab.servers[1 : 1 + lab.redundancy]:
                sh(f"kill -9 $(ip netns pids {namespace(server)})")
            rates["read_degraded_mib"] = read_cold(site)
            for path in FILES:
                sh(f"cmp {site.source} {path}")
            print(f"{system}: {', '.join(f'{name} {value:.0f}' for name, value in rates.items())}", flush=True)
            return rates
    finally:
        sh(f"rm -rf --one-file-system {spare_dir}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_lab_arguments(parser, known=["gluster", "brickfs"], systems="gluster,brickfs")
    add_run_arguments(parser, rounds=3, work="/dev/shm/brickfs-dispersed")
    parser.add_argument("--disk", type=model_list, default="hdd", help="any of plain, cloud, hdd; see slow_disk.c")
    parser.add_argument("--mib", type=int, default=256, help="size of each of the four files, from 8 to 1024")
    parser.set_defaults(servers=6, redundancy=2)
    args = parser.parse_args()
    if min(args.rounds, args.redundancy) <= 0 or not 8 <= args.mib <= 1024:
        parser.error("--rounds and --redundancy must be positive, and --mib from 8 to 1024")

    lab, results = lab_of(args), {}
    for model in args.disk:
        rounds = [{system: measure(lab, system, model, args) for system in args.systems} for _ in range(args.rounds)]
        print(f"\n{lab}, {model} disks, medians of {args.rounds}")
        results[model] = {"rows": summarise(args.systems, rounds), "rounds": rounds}
    if args.json:
        args.json.write_text(json.dumps({"settings": vars(args), "disks": results}, indent=1, default=str))


if __name__ == "__main__":
    main()
