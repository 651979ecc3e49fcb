"""Errors in the gRPC codes that make sidecars and kubelet do the right thing. Pure.

They read the same codes, each in its own way (`IsFinalError`, `IsInfeasibleError`, `inUseError` and `checkError` in
external-resizer, external-attacher, external-provisioner and pkg/volume/csi of Kubernetes):

UNAVAILABLE, ABORTED, DEADLINE_EXCEEDED: the outcome is open, the same call is repeated, and undone in the end. Any
other code says that the call has left nothing: a volume is never deleted then, nor a device unstaged.
RESOURCE_EXHAUSTED: no space where the volume was wanted, when one is made; of an attachment, that the node is full,
for which the kubelet ends the pod; else the call may still be under way, and is repeated as it was for ever.
OUT_OF_RANGE, INVALID_ARGUMENT, NOT_FOUND: on growth, a size that can never be had; the user may ask for another.
FAILED_PRECONDITION: on growth, not while it is in use; it is not tried again until its pods have ended.
"""

from __future__ import annotations

from curve_storage.errors import (
    AlreadyExists,
    ConfigError,
    CurveError,
    FailedPrecondition,
    InvalidArgument,
    OutOfRange,
    PoolsetFull,
    ResourceExhausted,
    Unavailable,
)


class GrowsOnlyUnmounted(FailedPrecondition):
    """The one reason for which the kubelet shall leave a growth until the volume is staged again."""

    code = "grows_only_unmounted"


def for_caller(method: str, error: CurveError) -> CurveError:
    """method: the call's name, such as CreateVolume."""
    if isinstance(error, PoolsetFull) and method == "ControllerExpandVolume":
        return OutOfRange(error.what, where=error.where, todo=f"{error.todo}; or set the claim to a smaller size")
    return Unavailable(error.what, where=error.where, todo=error.todo) if _is_open(method, error) else error


def _is_open(method: str, error: CurveError) -> bool:
    """Whether the error's own code would make the caller give up what it must go on with."""
    if isinstance(error, ResourceExhausted):  # but for a full pool: the MDS or its etcd is overloaded or full
        return not (isinstance(error, PoolsetFull) and method == "CreateVolume")
    if isinstance(error, ConfigError):  # of the driver, such as a certificate that is being replaced: not of the claim
        return True
    if method == "CreateVolume":  # only a refusal is sure to have made nothing, in this call or an earlier one
        return not (error.retryable or isinstance(error, (InvalidArgument, AlreadyExists, FailedPrecondition)))
    if method == "NodeExpandVolume" and isinstance(error, OutOfRange):  # the volume has grown; the node is behind
        return True
    if method.endswith("ExpandVolume"):
        return isinstance(error, FailedPrecondition) and not isinstance(error, GrowsOnlyUnmounted)
    return False
