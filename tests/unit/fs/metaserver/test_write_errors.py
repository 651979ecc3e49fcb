"""Test the index of the files whose writes were dropped."""

import errno

from curve_storage.fs.metadata import keys
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.directories import Remove
from curve_storage.fs.protocol.requests.gc import CollectGarbage
from curve_storage.fs.protocol.requests.slices import HasWriteErrors, SetWriteError
from tests.unit.fs.metaserver.conftest import KEEP, Replica

OTHER_QUOTA_DIR = 77


def test_error_counts_only_in_its_quota_directory_and_leaves_with_its_file(replica: Replica) -> None:
    replica.do(SetWriteError(replica.make(b"file"), errno.EIO))
    assert replica.ask(HasWriteErrors(0)).found and not replica.ask(HasWriteErrors(OTHER_QUOTA_DIR)).found
    replica.do(Remove(ROOT_INO, b"file", False, 1))
    assert not replica.ask(HasWriteErrors(0)).found
    replica.wait(10 * KEEP)
    replica.do(CollectGarbage(), 99)
    assert not [key for key, _ in replica.everything() if key.startswith(keys.prefix(1, 0) + keys.WRITE_ERROR)]
