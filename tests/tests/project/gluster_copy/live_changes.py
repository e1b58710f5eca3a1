"""live_changes.py fill|work DIR FILES: fills a volume with small files and a sparse image, or changes them until SIGTERM."""

import os
import random
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

FILES_PER_DIRECTORY = 100
IMAGE_BYTES = 1 << 30
# The image has data only near these offsets, so most of its shards do not exist. None is in the first shard, where a
# write would update the image's times.
IMAGE_OFFSETS = [70 << 20, 500 << 20, 1000 << 20]


def path_of(root: Path, number: int) -> Path:
    return root / f"d{number // FILES_PER_DIRECTORY}" / f"f{number}"


def write_image(root: Path, rng: random.Random) -> None:
    with (root / "image").open("r+b") as image:
        image.seek(rng.choice(IMAGE_OFFSETS) + rng.randrange(6 << 20))
        image.write(rng.randbytes(20_000))


def fill(root: Path, files: int) -> None:
    def fill_directory(first: int) -> None:
        rng = random.Random(first)
        path_of(root, first).parent.mkdir()
        for number in range(first, min(files, first + FILES_PER_DIRECTORY)):
            path_of(root, number).write_bytes(rng.randbytes(rng.randrange(8000)))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(fill_directory, range(0, files, FILES_PER_DIRECTORY)))
    (root / "image").touch()
    os.truncate(root / "image", IMAGE_BYTES)
    write_image(root, random.Random(0))


def change(path: Path, other: Path, rng: random.Random) -> None:
    kind = rng.randrange(6)
    if not path.exists():
        path.write_bytes(rng.randbytes(3000))
    elif kind == 0:
        path.unlink()
    elif kind == 1:
        path.replace(other)
    elif kind == 2:
        path.chmod(rng.choice([0o600, 0o644, 0o755]))
    elif kind == 3 and not other.exists():
        os.link(path, other)
    else:
        with path.open("r+b" if kind == 4 else "ab") as file:
            file.write(rng.randbytes(100))


def work(root: Path, files: int) -> None:
    stop, rng, changes = threading.Event(), random.Random(1), 0
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    while not stop.wait(0.05):
        change(
            path_of(root, rng.randrange(files)),
            path_of(root, rng.randrange(files)),
            rng,
        )
        write_image(root, rng)
        changes += 1
        print(f"{changes} changes of files, and as many of the image", flush=True)


if __name__ == "__main__":
    {"fill": fill, "work": work}[sys.argv[1]](Path(sys.argv[2]), int(sys.argv[3]))
