"""The registry of all mutations, each with the check that must detect it.

A mutation patches the product for one test. `scenarios/test_mutations.py` verifies that the check then fails, and that
it passes without the mutation. `make docs` lists the mutations in docs/development/mutations.md.
"""

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from curve_storage.block.chunkserver.copyset.writer_table import WriteAdmission, WriterTable

ApplyMutation = Callable[[pytest.MonkeyPatch], None]

GROUPS = "simulated groups"
LOG = "crash sweep of the log"
COPYSET = "crash sweep of a chunkserver"
CLUSTERS = "simulated clusters"
LAYERS = "crash sweep with snapshots"
PAYLOADS = "crash sweep with external payloads"
LAYERED_PAYLOADS = "crash sweep with payloads, snapshots and restores"
PAYLOAD_SCENARIOS = "external payloads"
SNAPSHOTS = "simulated clusters with snapshots"
LASTING = "steady writes beside a lasting fault"
FULL = "loss of power on a full file system"
OPEN_FILES = "open chunk files"
HOSTILE = "hostile client"
SHARED_VOLUMES = "shared volumes"
NEAREST_READS = "reads from the nearest replica"
BATCHED_APPENDS = "batches for the slower follower"
SNAPSHOT_OPERATIONS = "snapshot operations"
INSTANT_RESTORE = "instant restore"
RESTORE_INDEPENDENCE = "restores from a changing bucket"
RESCUE = "rescues"
MONTH = "a month of backups"
FILES = "simulated file systems"
OBJECTS = "simulated object servers"


@dataclass(frozen=True)
class Mutation:
    """A deliberate bug, and the check that must detect it.

    Attributes:
        description: The bug, in one sentence.
        check: The check that detects it, one of the constants above.
        apply: The function that patches the product.
        focus: The kind of fault or the scenario that the check needs to expose the bug.
    """

    description: str
    check: str
    apply: ApplyMutation
    focus: str = ""

    @property
    def name(self) -> str:
        return self.apply.__name__


MUTATIONS: list[Mutation] = []


def mutation(what: str, check: str, focus: str = "") -> Callable[[ApplyMutation], ApplyMutation]:
    """Return a decorator that registers its function as a mutation with the description `what`."""

    def add(plant: ApplyMutation) -> ApplyMutation:
        MUTATIONS.append(Mutation(what, check, plant, focus))
        return plant

    return add


def apply_in_spite_of(patch: pytest.MonkeyPatch, *verdicts: WriteAdmission) -> None:
    """Make the writer table apply requests that it should have rejected with these decisions."""
    original = WriterTable.admit

    def admit(self: WriterTable, *request: int) -> WriteAdmission:
        verdict = original(self, *request)
        return WriteAdmission.APPLY if verdict in verdicts else verdict

    patch.setattr(WriterTable, "admit", admit)


def all_mutations() -> list[Mutation]:
    from tests.simulation.mutations import (
        batched_appends,
        clusters,
        coherence,
        consensus,
        external_payloads,
        instant_restore,
        layers,
        maintenance,
        nearest_reads,
        object_servers,
        protection,
        rescue,
        shared_volumes,
        snapshot_operations,
        storage,
        write_tickets,
    )
    from tests.simulation.mutations import files as mutations_of_files

    assert clusters and coherence and consensus and mutations_of_files and storage and instant_restore and nearest_reads
    assert layers and maintenance and object_servers and shared_volumes and snapshot_operations and external_payloads
    assert write_tickets and batched_appends and protection and rescue
    return MUTATIONS
