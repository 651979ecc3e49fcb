"""Test how a membership change order from the MDS determines a copyset's voters."""

import pytest

from curve_storage.consensus.api import Membership
from curve_storage.errors import FailedPrecondition
from curve_storage.proto.mds_pb2 import CopysetOrder
from curve_storage.replica_server.heartbeat.reports import voters_after

PRESENT = Membership(voters=(1, 2, 3), learners=(4,), epoch=7)


@pytest.mark.parametrize(
    ("order", "voters"),
    [
        (CopysetOrder(kind=CopysetOrder.ADD_PEER, target=5), (1, 2, 3, 5)),
        (CopysetOrder(kind=CopysetOrder.ADD_PEER, target=3), None),
        (CopysetOrder(kind=CopysetOrder.CHANGE_PEER, target=4, old=3), (1, 2, 4)),
        (CopysetOrder(kind=CopysetOrder.REMOVE_PEER, target=3), (1, 2)),
        # Every membership change drops the learners, so removing one keeps the present voters.
        (CopysetOrder(kind=CopysetOrder.REMOVE_PEER, target=4), (1, 2, 3)),
        (CopysetOrder(kind=CopysetOrder.REMOVE_PEER, target=5), None),
    ],
)
def test_change_order_yields_the_requested_voters(order: CopysetOrder, voters: tuple[int, ...] | None) -> None:
    assert voters_after(order, PRESENT) == voters


def test_change_order_cannot_remove_the_last_voter() -> None:
    with pytest.raises(FailedPrecondition, match="no voter"):
        voters_after(CopysetOrder(kind=CopysetOrder.REMOVE_PEER, target=1), Membership(voters=(1,), epoch=1))
