"""Test that the etcd snapshot reader returns the same values as the etcd that wrote the snapshot."""

import random
from contextlib import aclosing
from pathlib import Path

import pytest

from curve_storage.coordination import snapshot
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.errors import Corruption
from tests.support.etcd_cluster import EtcdCluster

pytestmark = pytest.mark.etcd


async def test_etcd_snapshot_reader_returns_latest_values(tmp_path: Path) -> None:
    """The data is large enough for a three-level B+tree and includes values that span several pages."""
    rng = random.Random(1)
    with EtcdCluster(tmp_path) as etcd:
        async with aclosing(snapshot.take(client := EtcdClient(etcd.config(), deadline=20, attempt=10))) as pieces:
            for _ in range(40):
                keys = [b"%s/%d" % (rng.choice((b"mine", b"other")), n) for n in rng.sample(range(1500), 120)]
                puts = {key: rng.randbytes(9000 if rng.random() < 0.02 else 300) for key in keys[:100]}
                await client.txn(puts=puts, deletes=keys[100:])
            wanted = {pair.key: pair.value for pair in (await client.get_prefix(b"mine/"))[0]}
            file = b"".join([piece async for piece in pieces])
        await client.close()
    assert snapshot.read(file, b"mine/", where="file") == wanted

    own = (tmp_path / "etcd0" / "member" / "snap" / "db").read_bytes()
    assert snapshot.read(own, b"mine/", where="db", checksum=False) == wanted
    for broken, checksum in ((own, True), (file[:-1], True), (file[:65536], False), (bytes(8192), False), (b"", False)):
        with pytest.raises(Corruption, match="not a valid etcd snapshot"):
            snapshot.read(broken, b"mine/", where="file", checksum=checksum)
