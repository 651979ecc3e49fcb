"""What sidecars and kubelet conclude from the errors of both drivers, by the lists in their source.

Read in external-provisioner 6.3 (library 13.0), external-attacher 4.12, external-resizer 2.2 and Kubernetes 1.36.
Of deleting, unpublishing, unstaging and questions they only ask whether the call has failed.
"""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from curve_csi.proto import csi_pb2 as csi
from curve_csi.server.interceptor import RequestLog
from curve_csi.server.status_codes import GrowsOnlyUnmounted, for_caller
from curve_storage import errors
from curve_storage.rpc.errors import grpc_code

Code = grpc.StatusCode
ON = "goes on"  # the outcome is open: repeated as it was, and undone if nobody wants it any more
FAILED = "failed"  # it has left nothing; tried again
NEVER = "infeasible"  # tried again seldom; a size may be taken back
ELSEWHERE = "no space there"  # the pod is scheduled anew
UNUSED = "not while in use"  # not tried again until the pod has ended
ENDED = "the pod is ended"

OPEN = dict.fromkeys(
    (Code.CANCELLED, Code.DEADLINE_EXCEEDED, Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED, Code.ABORTED), ON
)
GROWTH = {
    **OPEN,
    **dict.fromkeys((Code.INVALID_ARGUMENT, Code.OUT_OF_RANGE, Code.NOT_FOUND), NEVER),
    Code.FAILED_PRECONDITION: UNUSED,
}
READ_AS = {  # any other code: FAILED
    # checkError; isInfeasibleError of the library
    "CreateVolume": {**OPEN, Code.RESOURCE_EXHAUSTED: ELSEWHERE, Code.INVALID_ARGUMENT: NEVER},
    # isFinalError of the attacher; VerifyExhaustedResource of the kubelet
    "ControllerPublishVolume": {**OPEN, Code.RESOURCE_EXHAUSTED: ENDED},
    # IsFinalError, IsInfeasibleError, inUseError of the resizer (the last one unless it is told otherwise)
    "ControllerExpandVolume": GROWTH,
    # isFinalError, isInfeasibleError, inUseError of the kubelet
    "NodeStageVolume": OPEN,
    "NodePublishVolume": OPEN,
    "NodeExpandVolume": GROWTH,
}

# fmt: off
TABLE: dict[type[errors.CurveError], tuple[str, ...]] = {
    #                           create     attach  expand  stage   publish  expand on the node
    errors.InvalidArgument:    (NEVER,     FAILED, NEVER,  FAILED, FAILED,  NEVER),
    errors.OutOfRange:         (FAILED,    FAILED, NEVER,  FAILED, FAILED,  ON),
    errors.ConfigError:        (ON,        ON,     ON,     ON,     ON,      ON),
    errors.NotFound:           (ON,        FAILED, NEVER,  FAILED, FAILED,  NEVER),
    errors.AlreadyExists:      (FAILED,    FAILED, FAILED, FAILED, FAILED,  FAILED),
    errors.FailedPrecondition: (FAILED,    FAILED, ON,     FAILED, FAILED,  ON),
    GrowsOnlyUnmounted:        (FAILED,    FAILED, UNUSED, FAILED, FAILED,  UNUSED),
    errors.PoolsetFull:        (ELSEWHERE, ON,     NEVER,  ON,     ON,      ON),
    errors.ResourceExhausted:  (ON,        ON,     ON,     ON,     ON,      ON),
    errors.Unavailable:        (ON,        ON,     ON,     ON,     ON,      ON),
    errors.Aborted:            (ON,        ON,     ON,     ON,     ON,      ON),
    errors.DeadlineExceeded:   (ON,        ON,     ON,     ON,     ON,      ON),
    errors.Cancelled:          (ON,        ON,     ON,     ON,     ON,      ON),
    # no rights, a defect, a damaged disk: an earlier try, or an earlier step, may have made the volume
    errors.CurveError:         (ON,        FAILED, FAILED, FAILED, FAILED,  FAILED),
}
# fmt: on


def conclusions(error: type[errors.CurveError]) -> tuple[str, ...]:
    return tuple(read.get(grpc_code(for_caller(method, error("x"))), FAILED) for method, read in READ_AS.items())


@pytest.mark.parametrize("error", [each for each in errors.all_errors().values() if "e2e." not in each.__module__])
def test_conclusions(error: type[errors.CurveError]) -> None:
    assert conclusions(error) == next(TABLE[kind] for kind in error.__mro__ if kind in TABLE)


def test_what_may_succeed_later_is_not_given_up() -> None:
    for error in errors.all_errors().values():
        if error.retryable and error is not errors.PoolsetFull:
            assert set(conclusions(error)) == {ON}, error


async def test_a_defect_after_a_volume_was_made_does_not_orphan_it() -> None:
    async def create(request: Any, context: Any) -> None:
        raise KeyError("surprise")

    async def find(details: Any) -> Any:
        return grpc.unary_unary_rpc_method_handler(create)

    handler = await RequestLog().intercept_service(find, SimpleNamespace(method="/csi.v1.Controller/CreateVolume"))
    with pytest.raises(errors.Unavailable, match=r"KeyError.*surprise"):
        await handler.unary_unary(csi.CreateVolumeRequest(), None)
