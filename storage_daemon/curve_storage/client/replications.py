"""The limits and display names of replications. `BackupClient.replications` makes the calls."""

from curve_storage.proto import replications_pb2 as pb
from curve_storage.units import KiB

DEFAULT_INTERVAL_SECONDS = 60
MAX_VOLUMES = 32
"""The most volumes of which the MDS takes a snapshot at one instant."""
MAX_DESCRIPTION_BYTES = 16 * KiB
MAX_GROUP_DESCRIPTION_BYTES = 256 * KiB
"""Together with the descriptions of all volumes, this must fit into one request to etcd."""


def role_name(role: pb.Role.ValueType) -> str:
    """Return a site's role in a replication as users see it, such as `Primary`."""
    return pb.Role.Name(role).removeprefix("ROLE_").capitalize()


def phase_name(phase: pb.Phase.ValueType) -> str:
    """Return the phase of a replication as users see it, such as `Seeding`."""
    return pb.Phase.Name(phase).removeprefix("PHASE_").capitalize()


def describe_volume_problems(replication: pb.Replication) -> str:
    """Return which volumes are not replicated completely and why, or an empty string."""
    return "; ".join(f"{each.key}: {each.problem}" for each in replication.volumes if each.problem)
