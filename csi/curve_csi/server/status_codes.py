"""Map errors to the gRPC status codes that make the CSI sidecars and the kubelet react correctly.

Each caller interprets the codes in its own way (see `IsFinalError`, `IsInfeasibleError`, `inUseError` and `checkError`
in external-resizer, external-attacher, external-provisioner and pkg/volume/csi of Kubernetes):

- UNAVAILABLE, ABORTED and DEADLINE_EXCEEDED mean that the outcome is unknown. The call is retried, and eventually
  undone. Any other code means that the call left nothing behind, so no volume is deleted and no device unstaged.
- RESOURCE_EXHAUSTED from CreateVolume means that there is no space in the requested topology. From an attach it
  means that the node is full, and the kubelet terminates the pod. From other calls it means that the operation may
  still be in progress, and it is retried unchanged forever.
- OUT_OF_RANGE, INVALID_ARGUMENT and NOT_FOUND from an expansion mean that the size is infeasible, which lets the
  user request another.
- FAILED_PRECONDITION from an expansion means that the volume cannot grow while it is in use. The call is not
  retried until its pods have terminated.
"""

from curve_storage.errors import (
    AlreadyExists,
    ConfigError,
    CurveError,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    OutOfRange,
    PoolFull,
    ResourceExhausted,
    SnapshotSpaceFull,
    Unavailable,
    Unimplemented,
)


class OfflineResizeRequired(FailedPrecondition):
    """The file system can grow only while it is unmounted.

    This is the only error for which the kubelet should postpone an expansion until the volume is staged again.
    """

    code = "grows_only_unmounted"


class SourceNotFound(NotFound):
    """The snapshot or volume from which a volume should be created does not exist."""

    code = "source_not_found"


_REFUSALS = (InvalidArgument, AlreadyExists, FailedPrecondition)


def for_caller(method: str, error: CurveError) -> CurveError:
    """Translate an error of a CSI method, such as "CreateVolume", to the status code that its caller should get.

    An error becomes Unavailable if its own code would make the caller abandon an operation that it must retry.
    """
    if isinstance(error, PoolFull) and method == "ControllerExpandVolume":
        return OutOfRange(error.what, where=error.where, todo=f"{error.todo}; or set the PVC to a smaller size")
    return Unavailable(error.what, where=error.where, todo=error.todo) if _must_be_retried(method, error) else error


def _must_be_retried(method: str, error: CurveError) -> bool:
    """Return whether the error's own status code would make the caller abandon an operation that it must retry."""
    # This is a kind of ResourceExhausted. It refuses a new snapshot or clone outright, so those calls keep the code.
    if isinstance(error, SnapshotSpaceFull):
        return method not in ("CreateVolume", "CreateSnapshot", "CreateVolumeGroupSnapshot")
    # Unless a pool is full, ResourceExhausted means that the MDS or its etcd is overloaded or full.
    if isinstance(error, ResourceExhausted):
        return not (isinstance(error, PoolFull) and method == "CreateVolume")
    # A ConfigError is a problem of the driver, such as a certificate that is being replaced, and not of the PVC.
    if isinstance(error, ConfigError):
        return True
    # Only a refusal guarantees that neither this call nor an earlier one has created a volume or a snapshot. An error
    # that is retryable already has a suitable code.
    if method == "CreateVolume":
        return not (error.retryable or isinstance(error, (*_REFUSALS, SourceNotFound)))
    if method in ("CreateSnapshot", "CreateVolumeGroupSnapshot"):
        return not (error.retryable or isinstance(error, (*_REFUSALS, NotFound, Unimplemented)))
    # The volume has already grown, but the node has not seen the new size yet.
    if method == "NodeExpandVolume" and isinstance(error, OutOfRange):
        return True
    # Any other failed precondition would wrongly postpone the expansion until the volume's pods have terminated.
    if method.endswith("ExpandVolume"):
        return isinstance(error, FailedPrecondition) and not isinstance(error, OfflineResizeRequired)
    return False
