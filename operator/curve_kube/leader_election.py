"""Leader election with a Kubernetes Lease: one process reconciles while the others stand by.

Clocks of different processes are never compared. A candidate measures on its own monotonic clock how long the Lease has
been unchanged, and the leader stops acting before any candidate can consider the Lease expired.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime

from curve_kube.client import Manifest, RestClient
from curve_storage.clock import Clock
from curve_storage.errors import Aborted, AlreadyExists, CurveError
from curve_storage.telemetry import logs

API = "coordination.k8s.io/v1"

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


@dataclass
class LeaseObservation:
    """The last observed change of the Lease: its fingerprint, and the time on this process's monotonic clock."""

    fingerprint: tuple[str, str, int] = ("", "", -1)
    at: float = 0.0


def decide(
    lease: Manifest | None, identity: str, observed: LeaseObservation, now: float
) -> tuple[str, LeaseObservation]:
    """Decide whether this process should create, renew or take over the leader Lease, or wait.

    Return that step ("create", "renew", "take" or "wait") and the updated observation of the Lease. `now` is in seconds
    on the monotonic clock.
    """
    if lease is None:
        return "create", observed
    spec = lease.get("spec") or {}
    holder = spec.get("holderIdentity") or ""
    fingerprint = (holder, spec.get("renewTime") or "", int(spec.get("leaseTransitions") or 0))
    if fingerprint != observed.fingerprint:
        observed = LeaseObservation(fingerprint, now)
    if holder == identity:
        return "renew", observed
    if not holder or now - observed.at > float(spec.get("leaseDurationSeconds") or LEASE_DURATION):
        return "take", observed
    return "wait", observed


class LeaderElector:
    """One process's participation in the leader election."""

    def __init__(
        self,
        api: RestClient,
        clock: Clock,
        *,
        name: str,
        namespace: str,
        identity: str,
        write_timeout: float | None = None,
    ) -> None:
        """`write_timeout` is the seconds to wait for the reply to a write. The default is the client's read timeout."""
        self._api = api
        self._write_timeout = write_timeout
        self._leases = f"/apis/{API}/namespaces/{namespace}/leases"
        self._clock = clock
        self._name = name
        self._namespace = namespace
        self._identity = identity
        self._observed = LeaseObservation()
        self._renewed: float | None = None

    def is_leader(self) -> bool:
        """Return whether this process is the leader and has renewed the Lease recently enough to act."""
        return self._renewed is not None and self._clock.monotonic() - self._renewed < RENEW_DEADLINE

    async def try_acquire_or_renew(self) -> bool:
        """Try once to acquire or renew the Lease. Return False if another process holds it or won the race."""
        sent = self._clock.monotonic()
        lease = await self._api.get(f"{self._leases}/{self._name}")
        step, self._observed = decide(lease, self._identity, self._observed, self._clock.monotonic())
        if step == "wait":
            return False
        try:
            if step == "create":
                await self._api.call("POST", self._leases, self._manifest(None), read_timeout=self._write_timeout)
            else:
                assert lease is not None
                await self._replace(self._manifest(lease, transition=step == "take"))
        except (Aborted, AlreadyExists):
            return False
        self._renewed = sent
        return True

    async def acquire(self) -> None:
        """Wait until this process is the leader."""
        logged = False
        while True:
            try:
                if await self.try_acquire_or_renew():
                    log.info("acquired the leader Lease", identity=self._identity)
                    return
                if not logged:
                    log.info(
                        "standing by while another replica holds the leader Lease",
                        holder=self._observed.fingerprint[0],
                    )
                    logged = True
            except CurveError as error:
                log.warning("failed to acquire the leader Lease; retrying", error=str(error))
            await asyncio.sleep(RENEW_INTERVAL)

    async def keep_renewing(self) -> None:
        """Renew the Lease until cancelled, and return as soon as another process may consider it expired."""
        while True:
            await asyncio.sleep(RENEW_INTERVAL)
            try:
                async with asyncio.timeout(ABORT_DEADLINE - (self._clock.monotonic() - (self._renewed or 0.0))):
                    renewed = await self.try_acquire_or_renew()
                if not renewed and not self.is_leader():
                    break
                if self._observed.fingerprint[0] not in ("", self._identity):
                    break
            except TimeoutError:
                break
            except CurveError as error:
                log.warning("failed to renew the leader Lease", error=str(error))
            if not self.is_leader():
                break
        log.error("lost the leader Lease; stopping", identity=self._identity)

    async def release(self) -> None:
        """Release the Lease, so that a standby does not have to wait for it to expire."""
        if self._renewed is None:
            return
        self._renewed = None
        try:
            lease = await self._api.get(f"{self._leases}/{self._name}")
            if lease and (lease.get("spec") or {}).get("holderIdentity") == self._identity:
                lease["spec"]["holderIdentity"] = ""
                await self._replace(lease)
        except CurveError as error:
            log.warning("failed to release the leader Lease; a standby takes over when it expires", error=str(error))

    async def _replace(self, lease: Manifest) -> None:
        await self._api.call("PUT", f"{self._leases}/{self._name}", lease, read_timeout=self._write_timeout)

    def _manifest(self, lease: Manifest | None, *, transition: bool = False) -> Manifest:
        now = datetime.fromtimestamp(self._clock.wall(), UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = dict((lease or {}).get("spec") or {})
        spec.update(
            holderIdentity=self._identity,
            leaseDurationSeconds=int(LEASE_DURATION),
            renewTime=now,
        )
        if lease is None or transition:
            spec["acquireTime"] = now
            spec["leaseTransitions"] = int(spec.get("leaseTransitions") or 0) + (1 if transition else 0)
        metadata = (lease or {}).get("metadata") or {"name": self._name, "namespace": self._namespace}
        return {"apiVersion": API, "kind": "Lease", "metadata": metadata, "spec": spec}
