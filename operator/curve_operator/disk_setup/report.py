"""The result of `curve-operator survey`. The kubectl plugin reads it too, so this module must not need Linux."""

import json
from dataclasses import asdict, dataclass, field

CLUSTER_ID = r"[A-Za-z0-9][A-Za-z0-9_-]{0,99}"
"""The pattern of the IDs in a report."""
MAX_REPORT_BYTES = 4096
"""The length at which the kubelet cuts off a termination message."""
ETCD_PREFIX = "etcd-"
"""The start of the name of an etcd member's directory."""


@dataclass
class Report:
    """What a survey has found on one node.

    Attributes:
        found: The host paths that hold data, by the ID of their cluster.
        erased: The IDs of the clusters whose data has been erased.
        errors: What could not be examined or erased. Such a path may hold data that `found` lacks.
    """

    found: dict[str, list[str]] = field(default_factory=dict)
    erased: list[str] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def encode(self) -> str:
        """Return the report as JSON, with as many of its paths and errors as fit into a termination message."""
        limit = max(map(len, (self.errors, *self.found.values())))
        while True:
            found = {cluster: paths[:limit] for cluster, paths in self.found.items()}
            text = json.dumps(asdict(Report(found, self.erased, self.errors[:limit])))
            if len(text) <= MAX_REPORT_BYTES or limit <= 1:
                return text
            limit -= 1
