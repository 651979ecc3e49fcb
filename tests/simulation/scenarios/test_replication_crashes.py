"""Test a replication through changes of its volume and its key that coincide with failures of the standby."""

import pytest

from curve_storage.crypto.encryption import Sealer
from curve_storage.proto import mds_pb2
from curve_storage.units import BLOCK_SIZE, GiB
from tests.simulation.cluster.two_sites import Site
from tests.simulation.scenarios.test_replication import SECOND, list_volumes, replicating, write_at_once

pytestmark = [pytest.mark.timeout(900), pytest.mark.slow]


def expand(site: Site, size: int, character: bytes) -> None:
    """Expand the volume `data`, and write its new last block."""
    path = site.path("data")
    site.call(site.admin.mds.namespace.ExtendVolume, mds_pb2.ExtendVolumeRequest(volume={"path": path}, size=size))
    volume = site.do(site.admin.open(path))
    site.do(volume.write(size - BLOCK_SIZE, character * BLOCK_SIZE))
    site.do(volume.close())


def read_block_before(site: Site, end: int) -> bytes:
    volume = site.do(site.admin.open(site.path("data"), read_only=True))
    block = bytes(site.do(volume.read(end - BLOCK_SIZE, BLOCK_SIZE)))
    site.do(volume.close())
    return block


def test_encrypted_volume_grows_through_a_crash_a_restore_of_etcd_a_failover_and_a_failback() -> None:
    with replicating(encrypted=True) as (a, b):
        old_etcd = b.world.etcd.backup()
        a.world.rotate_key()
        for site in (a, b):
            site.world.master_keys = a.world.master_keys
            site.service.sealer = Sealer(a.world.master_keys)
            site.stop()
            site.start()
        expand(a, 3 * GiB, b"e")
        write_at_once(a, SECOND)
        b.sleep(2)
        b.stop()
        b.admin.crash(b.world.chunkservers[0].process)
        b.start()
        b.wait_for_point(**SECOND)
        b.do(b.admin.revert_etcd(old_etcd))
        b.do(b.admin.restore_metadata({}))
        a.write(data="cccc")
        b.wait_for_point(**SECOND | {"data": "cccc"})

        b.promote(force=True)
        assert read_block_before(b, 3 * GiB) == b"e" * BLOCK_SIZE and all(each.encrypted for each in list_volumes(b))
        expand(a, 4 * GiB, b"x")
        a.write(data="xx..")
        b.write(data=".d..")
        a.demote(force=True)
        b.demote()
        a.promote()
        assert a.read() == SECOND | {"data": "cdcc"} and a.status().diverged
        assert [read_block_before(a, size * GiB) for size in (3, 4)] == [b"e" * BLOCK_SIZE, bytes(BLOCK_SIZE)]
