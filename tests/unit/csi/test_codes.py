"""Tests for how the CSI sidecars and the kubelet interpret the drivers' gRPC status codes.

The tables follow external-provisioner 6.3 (library 13.0), external-attacher 4.12, external-resizer 2.2 and Kubernetes
1.36. For delete, unpublish, unstage and queries, callers check only whether the call failed.
"""

from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from curve_csi.proto import csi_pb2 as csi
from curve_csi.server.interceptor import CsiInterceptor
from curve_csi.server.status_codes import OfflineResizeRequired, SourceNotFound, for_caller
from curve_storage import errors
from curve_storage.rpc.errors import grpc_code

Code = grpc.StatusCode
# The outcome is unknown. The call is retried unchanged, and undone if it is no longer wanted.
ON = "goes on"
# The call had no effect and is retried.
FAILED = "failed"
# The call is rarely retried, and the requested size may be reduced.
NEVER = "infeasible"
# The pod is rescheduled.
ELSEWHERE = "no space there"
# The call is not retried until the pod that uses the volume has exited.
UNUSED = "not while in use"
ENDED = "the pod is ended"

OPEN = dict.fromkeys(
    (Code.CANCELLED, Code.DEADLINE_EXCEEDED, Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED, Code.ABORTED), ON
)
GROWTH = {
    **OPEN,
    **dict.fromkeys((Code.INVALID_ARGUMENT, Code.OUT_OF_RANGE, Code.NOT_FOUND), NEVER),
    Code.FAILED_PRECONDITION: UNUSED,
}
# This table gives the caller's interpretation of each status code, by method. Any code that is not listed means FAILED.
READ_AS = {
    # See checkError in external-provisioner and isInfeasibleError in its library.
    "CreateVolume": {**OPEN, Code.RESOURCE_EXHAUSTED: ELSEWHERE, Code.INVALID_ARGUMENT: NEVER},
    # See isFinalError in external-attacher and VerifyExhaustedResource in the kubelet.
    "ControllerPublishVolume": {**OPEN, Code.RESOURCE_EXHAUSTED: ENDED},
    # See IsFinalError, IsInfeasibleError and inUseError in external-resizer. The last one can be disabled with a flag.
    "ControllerExpandVolume": GROWTH,
    # See isFinalError, isInfeasibleError and inUseError in the kubelet.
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
    SourceNotFound:            (FAILED,    FAILED, NEVER,  FAILED, FAILED,  NEVER),
    errors.AlreadyExists:      (FAILED,    FAILED, FAILED, FAILED, FAILED,  FAILED),
    errors.FailedPrecondition: (FAILED,    FAILED, ON,     FAILED, FAILED,  ON),
    OfflineResizeRequired:        (FAILED,    FAILED, UNUSED, FAILED, FAILED,  UNUSED),
    errors.PoolFull:        (ELSEWHERE, ON,     NEVER,  ON,     ON,      ON),
    errors.SnapshotSpaceFull:  (ELSEWHERE, ON,     ON,     ON,     ON,      ON),
    errors.ResourceExhausted:  (ON,        ON,     ON,     ON,     ON,      ON),
    errors.Unavailable:        (ON,        ON,     ON,     ON,     ON,      ON),
    errors.Aborted:            (ON,        ON,     ON,     ON,     ON,      ON),
    errors.DeadlineExceeded:   (ON,        ON,     ON,     ON,     ON,      ON),
    errors.Cancelled:          (ON,        ON,     ON,     ON,     ON,      ON),
    # After a permission, internal or disk error, an earlier attempt or step may have created the volume.
    errors.CurveError:         (ON,        FAILED, FAILED, FAILED, FAILED,  FAILED),
}
# fmt: on


def conclusions(error: type[errors.CurveError]) -> tuple[str, ...]:
    return tuple(read.get(grpc_code(for_caller(method, error("x"))), FAILED) for method, read in READ_AS.items())


@pytest.mark.parametrize(
    "error", [each for each in errors.all_errors().values() if each.__module__.startswith("curve_")]
)
def test_sidecars_interpret_each_error_as_intended(error: type[errors.CurveError]) -> None:
    assert conclusions(error) == next(TABLE[kind] for kind in error.__mro__ if kind in TABLE)


def test_retryable_errors_are_not_final_for_sidecars() -> None:
    for error in errors.all_errors().values():
        if error.retryable and error is not errors.PoolFull:
            assert set(conclusions(error)) == {ON}, error


async def test_internal_error_after_create_does_not_orphan_volume() -> None:
    async def create(request: Any, context: Any) -> None:
        raise KeyError("surprise")

    async def find(details: Any) -> Any:
        return grpc.unary_unary_rpc_method_handler(create)

    handler = await CsiInterceptor().intercept_service(find, SimpleNamespace(method="/csi.v1.Controller/CreateVolume"))
    with pytest.raises(errors.Unavailable, match=r"KeyError.*surprise"):
        await handler.unary_unary(csi.CreateVolumeRequest(), None)
