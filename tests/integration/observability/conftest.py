"""The playground that the tests of this directory share."""

import os
from collections.abc import Iterator

import pytest

from curve_storage.playground.layout import PlaygroundLayout
from tests.integration.observability.site import Site, running_site
from tests.integration.playground.conftest import own_mounts  # noqa: F401


@pytest.fixture(scope="package")
def site() -> Iterator[Site]:
    """Run a playground with every daemon. Each test must leave it healthy and delete its volumes."""
    if os.geteuid() != 0:
        pytest.skip("FUSE and loop devices need root")
    usual = PlaygroundLayout._mds
    with pytest.MonkeyPatch.context() as patch:
        # The pool is smaller than a single volume.
        patch.setattr(PlaygroundLayout, "_mds", lambda layout, n: usual(layout, n) | {"over_provisioning": 100})
        with running_site() as running:
            yield running
