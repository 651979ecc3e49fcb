"""Test that one mount at a time has exclusive access to a directory."""

import errno

import pytest

from curve_storage.fs.metadata.ops import exclusive_access
from curve_storage.fs.protocol.requests.exclusive_access import (
    AcquireExclusiveAccess,
    ExclusiveHolder,
    GetExclusiveHolder,
    ReleaseExclusiveAccess,
)
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL, EndSession, EvictSession, RenewSession
from tests.unit.fs.metaserver.conftest import Replica

VOLUME = 10
OTHER_VOLUME = 11
REGISTRATION = RenewSession(limit=3_600_000)


def acquire(replica: Replica, session: int, ino: int = VOLUME) -> int:
    replica.do(REGISTRATION, session)
    return replica.do(AcquireExclusiveAccess(ino, b"node-%d" % session), session).errno


def test_only_the_holder_can_acquire_again_or_release(replica: Replica) -> None:
    assert [acquire(replica, 1), acquire(replica, 1), acquire(replica, 2)] == [0, 0, errno.EBUSY]
    assert acquire(replica, 2, OTHER_VOLUME) == 0
    replica.do(ReleaseExclusiveAccess(VOLUME), 2)
    assert replica.ask(GetExclusiveHolder(VOLUME)).holder == ExclusiveHolder(1, b"node-1", alive=True)
    replica.do(ReleaseExclusiveAccess(VOLUME), 1)
    assert replica.ask(GetExclusiveHolder(VOLUME)).holder is None
    assert acquire(replica, 2) == 0


@pytest.mark.parametrize("end", [EndSession(), EvictSession(1)])
def test_silent_holder_keeps_the_access_until_its_session_ends(
    replica: Replica, end: EndSession | EvictSession
) -> None:
    acquire(replica, 1)
    replica.wait(3 * int(SESSION_TTL))
    assert acquire(replica, 2) == errno.EBUSY
    assert replica.ask(GetExclusiveHolder(VOLUME)).holder == ExclusiveHolder(1, b"node-1", alive=False)
    replica.do(end, 1)
    assert acquire(replica, 2) == 0


def test_number_of_directories_of_a_mount_is_limited(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exclusive_access, "MAX_DIRECTORIES", 2)
    assert [acquire(replica, 1, ino) for ino in (10, 11, 12, 10)] == [0, 0, errno.ENOLCK, 0]
