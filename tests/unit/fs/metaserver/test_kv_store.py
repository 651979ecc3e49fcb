"""Test the options with which the metaserver opens its database."""

from pathlib import Path

from curve_storage.fs.metaserver.kv_store import KvStore, shared_cache
from curve_storage.units import KiB, MiB


def test_reopened_database_uses_block_cache_and_bloom_filters(tmp_path: Path) -> None:
    """Without them, every lookup decompresses a whole file's index once there are a million names."""
    KvStore(tmp_path, shared_cache(MiB), create=True).close()
    cache = shared_cache(64 * MiB)
    engine = KvStore(tmp_path, cache)
    try:
        engine.write({b"%08d" % number: bytes(100) for number in range(20_000)})
        engine.flush()
        assert all(engine.get(b"%08d" % number) for number in range(20_000))
        assert cache.get_usage() > 2_000_000
        assert "filter_policy=bloomfilter" in max(tmp_path.glob("OPTIONS-*")).read_text()
    finally:
        engine.close()


def test_block_cache_drops_overwritten_data(tmp_path: Path) -> None:
    """A metaserver with few, busy files must not need the memory of one with millions."""
    cache = shared_cache(64 * MiB)
    engine = KvStore(tmp_path, cache, create=True)
    keys = [b"%08d" % number for number in range(1024)]
    try:
        for _ in range(30):
            engine.write(dict.fromkeys(keys, bytes(KiB)))
            engine.flush()
            assert all(engine.get(key) for key in keys)
        # Compactions run in the background, but RocksDB delays writes when they are 20 files behind.
        assert cache.get_usage() < 24 * MiB
    finally:
        engine.close()
