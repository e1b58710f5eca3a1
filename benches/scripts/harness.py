"""Helpers shared by the benchmark drivers: shell commands, prerequisites and one run of fsbench.py."""

import argparse
import json
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent

# The result of one run: a rate for each case.
Rates = dict[str, float]


def sh(command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    """Run a shell command. With `check`, exit with its output if it fails."""
    result = subprocess.run(command, shell=True, text=True, capture_output=True)
    if check and result.returncode:
        sys.exit(f"failed: {command}\n{result.stdout}{result.stderr}")
    return result


def eventually(command: str, seconds: float = 40) -> None:
    """Repeat a command until it succeeds; exit if it still fails after `seconds`."""
    deadline = time.monotonic() + seconds
    while sh(command, check=time.monotonic() >= deadline).returncode:
        time.sleep(0.3)


def require(program: str, packages: str) -> None:
    """Exit with an installation hint if a program is missing."""
    if not shutil.which(program):
        sys.exit(f"{program} is missing: install {packages}")


def plain_path(text: str) -> Path:
    """Parse a path argument. These paths become parts of shell commands, so special characters are refused."""
    path = Path(text).absolute()
    if not re.fullmatch(r"[\w./+-]+", str(path)):
        raise argparse.ArgumentTypeError(f"'{path}' may contain only letters, digits and . / + - _")
    return path


def add_run_arguments(parser: argparse.ArgumentParser, rounds: int, work: str) -> None:
    """Add the options that do not depend on the workload."""
    parser.add_argument("--rounds", type=int, default=rounds, help="runs of each system; medians are reported")
    parser.add_argument("--bin", type=plain_path, default="target/release", help="directory of the BrickFS programs")
    parser.add_argument("--work", type=plain_path, default=work, help="directory for bricks and server state")
    parser.add_argument("--json", type=Path, help="also write the results to this file")


def add_common_arguments(parser: argparse.ArgumentParser, rounds: int, scale: float, work: str) -> None:
    """Add the options of the drivers that run fsbench.py."""
    add_run_arguments(parser, rounds, work)
    parser.add_argument("--scale", type=float, default=scale, help="workload size, see fsbench.py")
    parser.add_argument("--only", help="comma-separated cases, see fsbench.py")
    parser.add_argument("--tree", type=plain_path, default="/usr/include", help="source tree for the 'tree' cases")


def run_fsbench(label: str, mount: Path, remount: str, args: argparse.Namespace) -> Rates:
    """Run fsbench.py on a mounted file system, with the workload that the common arguments select."""
    with tempfile.NamedTemporaryFile("r", suffix=".json") as out:
        command = [sys.executable, str(HERE / "fsbench.py"), str(mount), "--label", label, "--scale", str(args.scale)]
        command += ["--tree", str(args.tree), "--remount", remount, "--json", out.name]
        command += ["--only", args.only] if args.only else []
        subprocess.run(command, check=True)
        return {case: result["value"] for case, result in json.load(out)["results"].items()}
