"""Keep looking at a tree that another program changes, so that replies to the kernel race with invalidations.

Usage: random_look.py SEED TREE

The results are not checked here. If a stale one stays in the kernel's cache, the other program gets it.
"""

import os
import random
import sys
import time
from contextlib import suppress
from pathlib import Path

from tests.integration.fs.random_compare import DIRECTORIES, FILES, LINK
from tests.integration.fs.random_io import report, steps


def main(seed: int, tree: Path) -> None:
    rng = random.Random(seed)
    for _ in steps():
        parents = rng.choices((*DIRECTORIES, LINK), k=rng.randrange(3))
        path = tree.joinpath(*parents, rng.choice((*FILES, *DIRECTORIES, LINK)))
        report("look at", path)
        with suppress(OSError):
            os.listdir(path.parent) if rng.random() < 0.2 else path.stat()
        time.sleep(rng.uniform(0, 0.01))


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]))
