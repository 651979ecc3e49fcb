"""Test that the volume host does not attach a volume with a property that only a newer version knows."""

import json

import pytest

from curve_storage.errors import NewerVersion
from curve_storage.proto import volumehost_pb2 as pb
from tests.integration.volumehost.conftest import MiB, Node

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]


@pytest.mark.parametrize("backend", [pb.BACKEND_LOOP, pb.BACKEND_NBD])
def test_volume_with_an_unknown_property_is_not_attached(node: Node, backend: pb.Backend.ValueType) -> None:
    node.create(1, 64 * MiB)
    (node.devices / "properties").write_text(json.dumps({"futureProperty": "1"}))
    with pytest.raises(NewerVersion, match="futureProperty"):
        node.attach(1, backend=backend)
    assert not node.data_processes()
