"""The box for tests: a running one is used and left; one that had to be started is taken down at the end."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from e2e.smoke.install import ROOM, Installation
from e2e.smoke.workload import Workload
from e2e.testcluster.cluster import Box
from e2e.testcluster.progress import Progress


@pytest.fixture(scope="session")
def box() -> Iterator[Box]:
    """The machine's box, up, with the images of this checkout."""
    found = Box()
    was_running, was_there = found.running(), found.exists()
    try:
        found.up(room=ROOM)
    except BaseException:
        if not was_there:  # the next run would take what there is now for somebody's box, and leave it
            found.down()
        raise
    yield found
    if not was_running:
        found.down()


@pytest.fixture(scope="session")
def installation(box: Box) -> Iterator[Installation]:
    """As `make up` makes it; one that was there stays."""
    made = Installation(box, Progress())
    was_there = made.has_operator()
    made.install()
    made.await_filesystem()
    yield made
    Workload(box).remove_all()
    if not was_there:
        made.uninstall(wipe=True)
