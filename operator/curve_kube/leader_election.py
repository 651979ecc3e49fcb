"""Leader election with a Kubernetes Lease: one process reconciles while the others stand by.

Clocks of different processes are never compared. A candidate measures on its own monotonic clock how long the Lease has
been unchanged, and the leader stops acting before any candidate can consider the Lease expired.

Every write carries the resourceVersion that was read, so only one of several concurrent writers succeeds. Counted from
the start of its last successful renewal, the leader begins no new work after RENEW_DEADLINE, and abandons all work by
ABORT_DEADLINE. A candidate takes over no earlier than after LEASE_DURATION.
"""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Literal, NamedTuple

from curve_kube.client import KubeClient
from curve_kube.objects.core import Lease, LeaseSpec
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest
from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import StopRepeating, repeat
from curve_storage.clock import Clock
from curve_storage.errors import Aborted, AlreadyExists, CurveError
from curve_storage.telemetry import logs

LEASE_DURATION = 15.0
RENEW_INTERVAL = 3.0
RENEW_DEADLINE = 10.0
"""Seconds without a successful renewal after which the leader stops acting.

The difference from LEASE_DURATION is the safety margin.
"""
ABORT_DEADLINE = RENEW_DEADLINE + RENEW_INTERVAL
"""Seconds after the last renewal at which a hanging renewal, and all work in progress, is abandoned.

It must be less than LEASE_DURATION.
"""

log = logs.get("curve_kube.leader_election")


@dataclass(frozen=True)
class LeaseObservation:
    """The last observed state of the Lease, and when this process first saw it, on its monotonic clock."""

    spec: LeaseSpec | None = None
    at: float = 0.0

    @property
    def holder(self) -> str:
        return self.spec.holder_identity if self.spec else ""


class Decision(NamedTuple):
    """What a process does next with the Lease, and its updated observation."""

    step: Literal["create", "renew", "take", "wait"]
    observed: LeaseObservation


def decide(lease: Lease | None, identity: str, observed: LeaseObservation, now: float) -> Decision:
    """Decide whether this process should create, renew or take over the leader Lease, or wait.

    `now` is in seconds on the monotonic clock.
    """
    if lease is None:
        return Decision("create", observed)
    if lease.spec != observed.spec:
        observed = LeaseObservation(lease.spec, now)
    if observed.holder == identity:
        return Decision("renew", observed)
    if not observed.holder or now - observed.at > (lease.spec.lease_duration_seconds or LEASE_DURATION):
        return Decision("take", observed)
    return Decision("wait", observed)


class LeaderElector:
    """One process's participation in the leader election."""

    def __init__(self, kube: KubeClient, clock: Clock, *, name: str, namespace: str, identity: str) -> None:
        self._kube = kube
        self._clock = clock
        self._name = name
        self._namespace = namespace
        self._identity = identity
        self._observed = LeaseObservation()
        # When the last successful renewal began, or None if this process has not acquired the Lease or has released it.
        self._renewed: float | None = None

    def is_leader(self) -> bool:
        """Return whether this process is the leader and has renewed the Lease recently enough to act."""
        return self._renewed is not None and self._clock.monotonic() - self._renewed < RENEW_DEADLINE

    async def try_acquire_or_renew(self) -> bool:
        """Try once to acquire or renew the Lease. Return False if another process holds it or won the race."""
        sent = self._clock.monotonic()
        stored = await self._kube.get_manifest(Lease, self._name, self._namespace)
        lease = None if stored is None else from_manifest(Lease, stored)
        step, self._observed = decide(lease, self._identity, self._observed, self._clock.monotonic())
        if step == "wait":
            return False
        try:
            if stored is None:
                await self._kube.create(Lease, self._manifest(None))
            else:
                await self._kube.replace(Lease, self._manifest(stored, transition=step == "take"))
        except Aborted, AlreadyExists:
            return False
        # Count from before the request. A candidate counts from when it sees the change, which is always later.
        self._renewed = sent
        return True

    async def acquire(self) -> None:
        """Wait until this process is the leader."""
        logged = False

        async def stand_for_election() -> None:
            nonlocal logged
            if await self.try_acquire_or_renew():
                raise StopRepeating
            if not logged:
                log.info("standing by while another replica holds the leader Lease", holder=self._observed.holder)
                logged = True

        await repeat(
            "leader election",
            stand_for_election,
            interval=RENEW_INTERVAL,
            log=log,
            failure="failed to acquire the leader Lease; retrying",
            restart_helps=True,
        )
        log.info("acquired the leader Lease", identity=self._identity)

    async def keep_renewing(self) -> None:
        """Renew the Lease until cancelled, and return as soon as another process may consider it expired."""
        await repeat(
            "leader lease",
            self._renew,
            interval=RENEW_INTERVAL,
            pause_first=True,
            # The default backoff after an unexpected error could outlast the Lease.
            retry=Backoff(RENEW_INTERVAL, RENEW_INTERVAL),
            log=log,
            failure="failed to renew the leader Lease",
            restart_helps=True,
        )
        log.error("lost the leader Lease; stopping", identity=self._identity)

    async def _renew(self) -> None:
        """Renew the Lease once. Raises StopRepeating if this process is no longer the leader."""
        try:
            async with asyncio.timeout(ABORT_DEADLINE - (self._clock.monotonic() - (self._renewed or 0.0))):
                await self.try_acquire_or_renew()
        except TimeoutError:
            raise StopRepeating from None
        except Exception as error:
            # While time remains, raising makes the loop log the error and try again. Otherwise the loop ends below.
            if self.is_leader():
                raise
            log.warning("failed to renew the leader Lease", error=str(error))
        # A lost race is tolerated while time remains, but another holder ends the leadership at once. An empty holder
        # is not one: nobody had been seen yet when this process created the Lease, or it had been released.
        if not self.is_leader() or self._observed.holder not in ("", self._identity):
            raise StopRepeating

    async def release(self) -> None:
        """Release the Lease, so that a standby does not have to wait for it to expire."""
        if self._renewed is None:
            return
        self._renewed = None
        try:
            stored = await self._kube.get_manifest(Lease, self._name, self._namespace)
            if stored and from_manifest(Lease, stored).spec.holder_identity == self._identity:
                stored["spec"]["holderIdentity"] = ""
                await self._kube.replace(Lease, stored)
        except CurveError as error:
            log.warning("failed to release the leader Lease; a standby takes over when it expires", error=str(error))

    def _manifest(self, stored: Manifest | None, *, transition: bool = False) -> Manifest:
        """Return the Lease with this process as its holder. All other fields of the `stored` one are kept."""
        now = datetime.fromtimestamp(self._clock.wall(), UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = dict((stored or {}).get("spec") or {})
        spec.update(holderIdentity=self._identity, leaseDurationSeconds=int(LEASE_DURATION), renewTime=now)
        if stored is None or transition:
            spec["acquireTime"] = now
            spec["leaseTransitions"] = int(spec.get("leaseTransitions") or 0) + (1 if transition else 0)
        metadata = (stored or {}).get("metadata") or {"name": self._name, "namespace": self._namespace}
        return {"apiVersion": Lease.resource.api_version, "kind": "Lease", "metadata": metadata, "spec": spec}
