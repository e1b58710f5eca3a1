#!/usr/bin/env python3
"""Compare BrickFS with other file systems, with each server and the client on a separate host.

Run as root from the project's root after `make release`. The hosts are network namespaces that the script creates
and removes; no packet leaves them. With --rtt-us 0 they share a bridge, otherwise delay_router.c connects them.
Each host's link carries --mbit in each direction.
Each server has one brick, and every system uses its default settings, so only BrickFS encrypts its traffic.
"""

import argparse
import contextlib
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from harness import HERE, Rates, add_common_arguments, eventually, require, run_fsbench, sh

MOUNT = Path("/mnt/bench-net")
SWITCH = 0


def namespace(host: int) -> str:
    return f"bench-{os.getpid()}-{host}"


def ip(host: int) -> str:
    return f"10.77.0.{host}"


def on(host: int) -> str:
    """The prefix that runs a command on a host."""
    return f"nsenter --net=/run/netns/{namespace(host)}"


@dataclass
class Lab:
    """The hosts and settings of a run. Servers are numbered from 1, and the client follows them."""

    servers: range
    replica: int
    stripe: int
    rtt_us: int
    work: Path
    programs: Path
    # The speed of each host's link; 0 for no limit.
    mbit: int = 0
    # If this is not 0, all bricks form one erasure-coded group that can lose so many of them.
    redundancy: int = 0
    # Whether each server has two bricks of BrickFS, and shares a set of two replicas with each neighbour.
    is_chained: bool = False
    # How many servers, counted from the last, get no brick.
    spare: int = 0
    # Whether BrickFS busy-polls.
    poll: str = "on"
    # Further flags for brickd.
    brickd_flags: str = ""
    # The administration command of GlusterFS or BrickFS, once the system has started.
    admin: str = ""
    # The process ID of each server's latest brickd.
    brickds: dict[int, int] = field(default_factory=dict)

    def __str__(self) -> str:
        links = f"{self.mbit or 'unlimited'} Mbit/s, {self.rtt_us} us added"
        shape = f"redundancy {self.redundancy}" if self.redundancy else f"replica {self.replica}, stripe {self.stripe}"
        return f"{len(self.servers)} servers, {shape}, {links}"

    @property
    def bricks(self) -> range:
        return self.servers[: len(self.servers) - self.spare]

    @property
    def client(self) -> int:
        return self.servers.stop

    def daemon(self, command: str) -> int:
        """Start a background process and return its PID. `network` kills it at the end."""
        with (self.work / "daemons.log").open("a") as log:
            return subprocess.Popen(f"exec {command}", shell=True, stdout=log, stderr=log, start_new_session=True).pid


def remove_host(host: int) -> None:
    for pid in sh(f"ip netns pids {namespace(host)}", check=False).stdout.split():
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL)
    eventually(f'test -z "$(ip netns pids {namespace(host)})"')
    sh(f"ip netns del {namespace(host)}")


def limit_links(lab: Lab, hosts: list[int]) -> None:
    """Limit what each host sends, and what the bridge sends to it. The router has a limit of its own."""
    shape = f"root tbf rate {lab.mbit}mbit burst 256k latency 20ms"
    for host in hosts:
        sh(f"tc -n {namespace(host)} qdisc add dev net0 {shape}")
        if not lab.rtt_us:
            sh(f"tc -n {namespace(SWITCH)} qdisc add dev port{host} {shape}")


@contextlib.contextmanager
def network(lab: Lab) -> Iterator[None]:
    """Create the hosts and the work directory; on exit, kill every process on the hosts and remove everything."""
    hosts = [*lab.servers, lab.client]
    if lab.work.exists():
        sys.exit(f"{lab.work} exists: remove it, or give another --work")
    with contextlib.ExitStack() as cleanup:
        lab.work.mkdir(parents=True)
        cleanup.callback(shutil.rmtree, lab.work, ignore_errors=True)
        for host in [SWITCH, *hosts]:
            sh(f"ip netns add {namespace(host)}")
            cleanup.callback(remove_host, host)
            sh(f"ip -n {namespace(host)} link set lo up")
        if lab.rtt_us:
            program = f"{cleanup.enter_context(tempfile.TemporaryDirectory())}/delay_router"
            subprocess.run(["cc", "-O2", "-o", program, HERE / "delay_router.c"], check=True)
            command = [program, str(lab.rtt_us // 2), str(lab.mbit), *map(namespace, hosts)]
            router = subprocess.Popen(command, stdout=subprocess.PIPE)
            cleanup.callback(router.wait)
            cleanup.callback(router.kill)
            if not router.stdout or router.stdout.readline() != b"ready\n":
                sys.exit("delay_router did not start: it needs /dev/net/tun")
        else:
            add = f"ip -n {namespace(SWITCH)} link add"
            sh(f"{add} switch up type bridge")
            for host in hosts:
                sh(f"{add} port{host} up master switch type veth peer name net0 netns {namespace(host)}")
        for host in hosts:
            sh(f"ip -n {namespace(host)} addr add {ip(host)}/24 dev net0")
            sh(f"ip -n {namespace(host)} link set net0 txqueuelen 10000 up")
        if lab.mbit:
            limit_links(lab, hosts)
        MOUNT.mkdir(exist_ok=True)
        cleanup.callback(sh, f"umount {MOUNT} || umount -l {MOUNT}", check=False)
        yield


# Each of the following functions starts one system and returns the command that mounts it on the client.


def gluster(lab: Lab) -> str:
    require("glusterd", "glusterfs-server and glusterfs-client")
    private = " && ".join(f"mount -t tmpfs none {path}" for path in ["/run", "/var/lib/glusterd", "/var/log/glusterfs"])
    pids = [lab.daemon(f"{on(s)} unshare -m sh -c '{private} && exec glusterd -N'") for s in lab.servers]
    # Until then the process may still be in this host's namespaces, where the CLI would find this host's glusterd.
    eventually(f"grep -qx glusterd /proc/{pids[0]}/comm")
    cli = lab.admin = f"nsenter -t {pids[0]} -m -n gluster --mode=script"
    for s in lab.servers[1:]:
        eventually(f"{cli} peer probe {ip(s)}")
    replica = f"replica {lab.replica}" if lab.replica > 1 else ""  # GlusterFS 10 has no stripes, so it distributes.
    shape = f"disperse {len(lab.bricks)} redundancy {lab.redundancy}" if lab.redundancy else replica
    bricks = " ".join(f"{ip(s)}:{lab.work}/b{s}" for s in lab.bricks)
    eventually(f"{cli} volume create bench {shape} {bricks} force")
    sh(f"{cli} volume start bench")
    time.sleep(3)
    return f"{on(lab.client)} mount -t glusterfs {ip(1)}:/bench {MOUNT}"


def moosefs(lab: Lab) -> str:
    require("mfsmaster", "moosefs-master, moosefs-chunkserver and moosefs-client")

    def configure(name: str, **settings: str) -> Path:
        (lab.work / name).mkdir()
        settings |= {"DATA_PATH": f"{lab.work}/{name}", "WORKING_USER": "root", "WORKING_GROUP": "root"}
        path = lab.work / f"{name}.cfg"
        path.write_text("".join(f"{key} = {value}\n" for key, value in settings.items()))
        return path

    master = configure("master", EXPORTS_FILENAME=f"{lab.work}/exports")
    (lab.work / "exports").write_text("* / rw,alldirs,admin,maproot=0:0\n")
    (lab.work / "master/metadata.mfs").write_text("MFSM NEW")
    lab.daemon(f"{on(1)} mfsmaster -f -c {master}")
    time.sleep(1)
    for s in lab.servers:
        (lab.work / f"b{s}").mkdir(exist_ok=True)
        (lab.work / f"disks{s}").write_text(f"{lab.work}/b{s}\n")
        config = configure(f"chunks{s}", MASTER_HOST=ip(1), HDD_CONF_FILENAME=f"{lab.work}/disks{s}")
        lab.daemon(f"{on(s)} mfschunkserver -f -c {config}")
    time.sleep(8)
    mount = f"{on(lab.client)} mfsmount {MOUNT} -H {ip(1)}"
    sh(f"{mount} && {on(lab.client)} mfssetgoal {lab.replica} {MOUNT} && umount {MOUNT}")
    return mount


def seaweedfs(lab: Lab) -> str:
    """Its single filer stores the namespace without replication."""
    require("weed", "seaweedfs from conda-forge")
    work = lab.work
    sh(f"mkdir {work}/master {work}/filer")
    lab.daemon(
        f"{on(1)} weed master -ip {ip(1)} -mdir {work}/master -defaultReplication 00{lab.replica - 1} "
        "-volumeSizeLimitMB 1024 -telemetry=false"
    )
    for s in lab.servers:
        (work / f"b{s}").mkdir()
        lab.daemon(f"{on(s)} weed volume -ip {ip(s)} -dir {work}/b{s} -max 32 -mserver {ip(1)}:9333")
    lab.daemon(f"{on(1)} weed filer -ip {ip(1)} -master {ip(1)}:9333 -defaultStoreDir {work}/filer")
    time.sleep(25)
    return (
        f"rm -rf {work}/cache; mkdir {work}/cache; "
        f"setsid -f {on(lab.client)} weed mount -filer {ip(1)}:8888 -dir {MOUNT} -cacheDir {work}/cache "
        f"</dev/null >>{work}/daemons.log 2>&1; timeout 30 sh -c 'until mountpoint -q {MOUNT}; do sleep 0.2; done'"
    )


def start_brickd(lab: Lab, server: int) -> None:
    lab.brickds[server] = lab.daemon(
        f"{on(server)} {lab.programs}/brickd --state {lab.work}/state{server} --socket {lab.work}/s{server}.sock "
        f"--node-name s{server} --advertise {ip(server)}:24180 --poll {lab.poll} {lab.brickd_flags}"
    )


def brickfs(lab: Lab) -> str:
    work = lab.work

    def ctl(server: int) -> str:
        return f"{on(server)} {lab.programs}/brickctl --socket {work}/s{server}.sock"

    for s in lab.servers:
        start_brickd(lab, s)
    for s in lab.servers:
        eventually(f"{ctl(s)} volume list")
    for s in lab.servers[1:]:
        token = json.loads(sh(f"{ctl(1)} peer token -o json").stdout)["token"]
        sh(f"{ctl(s)} peer join {ip(1)} --token {token}")
    lab.admin = ctl(1)
    bricks = " ".join(f"s{s}:{work}/b{s}" for s in lab.bricks)
    if lab.is_chained:
        pairs = zip(lab.bricks, [*lab.bricks[1:], lab.bricks[0]], strict=True)
        bricks = " ".join(f"s{s}:{work}/b{s}/first s{t}:{work}/b{t}/second" for s, t in pairs)
    shape = f"--replica {lab.replica} --stripe {lab.stripe}"
    if lab.redundancy:
        shape = f"--disperse {len(lab.bricks)} --redundancy {lab.redundancy}"
    eventually(f"{ctl(1)} volume create bench {shape} --force {bricks}")
    sh(f"{ctl(1)} volume start bench && {ctl(1)} client add bench --volume bench --out {work}/bundle")
    eventually(f"{ctl(1)} volume status bench --check")
    return f"{on(lab.client)} {lab.programs}/brickfs {ip(1)}:/bench {MOUNT} -o bundle={work}/bundle,poll={lab.poll}"


def brickfs_loose(lab: Lab) -> str:
    """BrickFS with a one-second cache like that of GlusterFS."""
    return f"{brickfs(lab)},loose"


def brickfs_writeback(lab: Lab) -> str:
    return f"{brickfs_loose(lab)},writeback"


def brickfs_raw(lab: Lab) -> str:
    """BrickFS without checksums, to measure their cost."""
    mount = brickfs(lab)
    sh(f"{lab.admin} volume set bench checksums off")
    return mount


def brickfs_quota(lab: Lab) -> str:
    """BrickFS with a quota on its root, to measure the cost of that."""
    mount = brickfs(lab)
    sh(f"{lab.admin} volume quota bench set / --bytes 100GiB --inodes 1000000")
    return mount


SYSTEMS: dict[str, Callable[[Lab], str]] = {
    start.__name__: start
    for start in (gluster, moosefs, seaweedfs, brickfs, brickfs_loose, brickfs_writeback, brickfs_raw, brickfs_quota)
}


def coding_steps(lab: Lab, system: str) -> tuple[str, str, str]:
    """The commands that have BrickFS code data after a second, wait until it has, and restore the default."""
    if not (lab.redundancy and system.startswith("brickfs")):
        # GlusterFS codes data as it is written.
        return "true", "true", "true"
    status = f"{lab.admin} volume status bench"
    return (
        # A new idle time makes each primary count its waiting data again, and the status shows none until then.
        f"{lab.admin} volume set bench coding-idle 1s && sleep 5",
        f"timeout 600 sh -c 'until {status} | grep -q \"waiting: 0 B\"; do sleep 0.1; done'",
        f"{lab.admin} volume reset bench coding-idle",
    )


def coding_command(lab: Lab, system: str) -> str:
    """The command that has BrickFS code all its data now, and waits for that."""
    return " && ".join(coding_steps(lab, system))


def measure(lab: Lab, system: str, args: argparse.Namespace) -> Rates:
    with network(lab):
        ping = sh(f"{on(lab.client)} ping -q -c 50 -i 0.01 {ip(1)}").stdout
        print(f"{system}: round trip {ping.rpartition(' = ')[2].split('/')[1]} ms", flush=True)
        mount = SYSTEMS[system](lab)
        eventually(mount)
        return run_fsbench(system, MOUNT, f"umount {MOUNT}; {coding_command(lab, system)} && {mount}", args)


def summarise(systems: list[str], rounds: list[dict[str, Rates]]) -> dict[str, Rates]:
    """Print and return each case's medians, with BrickFS as a multiple of GlusterFS and of the best other system."""
    print(f"{'case':20s}{''.join(f'{s:>18s}' for s in systems)}{'x gluster':>12s}{'x best peer':>12s}")
    rows = {}
    for case in rounds[0][systems[0]]:
        row = rows[case] = {s: statistics.median(rates[s].get(case, 0) for rates in rounds) for s in systems}
        line = f"{case:20s}{''.join(f'{row[s]:18.0f}' for s in systems)}"
        if row.get("gluster") and "brickfs" in row:
            row["ratio"] = row["brickfs"] / row["gluster"]
            row["ratio_to_best"] = row["brickfs"] / max(row[s] for s in systems if not s.startswith("brickfs"))
            line += f"{row['ratio']:12.2f}{row['ratio_to_best']:12.2f}"
        print(line)
    return rows


def add_lab_arguments(parser: argparse.ArgumentParser, known: list[str], systems: str) -> None:
    """Add the options that choose the hosts, the volume's shape and the systems to compare."""

    def system_list(text: str) -> list[str]:
        if unknown := sorted(set(text.split(",")) - set(known)):
            raise argparse.ArgumentTypeError(f"unknown system {', '.join(unknown)}: choose from {', '.join(known)}")
        return text.split(",")

    parser.add_argument("--servers", type=int, default=3)
    parser.add_argument("--replica", type=int, default=3)
    parser.add_argument("--stripe", type=int, default=1)
    parser.add_argument(
        "--redundancy", type=int, default=0, help="compare dispersed volumes that can lose so many bricks"
    )
    parser.add_argument("--rtt-us", type=int, default=500, help="added round-trip time in microseconds")
    parser.add_argument("--mbit", type=int, default=1000, help="speed of each host's link; 0 for no limit")
    parser.add_argument("--systems", type=system_list, default=systems, help=f"any of {', '.join(known)}")


def lab_of(args: argparse.Namespace) -> Lab:
    if args.redundancy and (others := [it for it in args.systems if not it.startswith(("gluster", "brickfs", "xfs"))]):
        sys.exit(f"--redundancy does not apply to {', '.join(others)}: give --systems gluster,brickfs")
    servers = range(1, args.servers + 1)
    return Lab(servers, args.replica, args.stripe, args.rtt_us, args.work, args.bin, args.mbit, args.redundancy)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add_lab_arguments(parser, known=list(SYSTEMS), systems="gluster,moosefs,brickfs")
    add_common_arguments(parser, rounds=1, scale=0.25, work="/dev/shm/brickfs-net")
    args = parser.parse_args()
    for program, package in [("ip", "iproute2"), ("ping", "iputils-ping"), ("fio", "fio")]:
        require(program, package)

    lab = lab_of(args)
    rounds = [{system: measure(lab, system, args) for system in args.systems} for _ in range(args.rounds)]
    print(f"\n{lab}, medians of {args.rounds}")
    rows = summarise(args.systems, rounds)
    if args.json:
        args.json.write_text(
            json.dumps({"settings": vars(args), "rows": rows, "rounds": rounds}, indent=1, default=str)
        )


if __name__ == "__main__":
    main()
