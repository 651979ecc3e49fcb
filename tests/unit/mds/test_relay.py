"""Test which calls a standby MDS relays to the leader."""

import inspect
import re

from curve_storage.proto import backups_pb2, filesystems_pb2, mds_pb2, metadata_pb2, snapshots_pb2
from curve_storage.rpc import mds_client, relay


def test_every_service_of_the_mds_client_can_be_relayed() -> None:
    modules = (backups_pb2, filesystems_pb2, mds_pb2, metadata_pb2, snapshots_pb2)
    services = {name: each.full_name for module in modules for name, each in module.DESCRIPTOR.services_by_name.items()}
    used = re.findall(r"_grpc\.(\w+)Stub\(channel\)", inspect.getsource(mds_client))
    assert {f"/{services[name]}/" for name in used} == set(relay._SERVICES)
