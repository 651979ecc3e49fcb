"""Leader election with a Kubernetes Lease: one operator process reconciles while the others stand by.

Clocks of different processes are never compared. A candidate measures on its own monotonic clock how long the Lease has
been unchanged, and the leader stops acting before any candidate can consider the Lease expired.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Protocol

from curve_storage.clock import Clock
from curve_storage.errors import Aborted, AlreadyExists, CurveError
from curve_storage.telemetry import logs

Manifest = dict[str, Any]
API = "coordination.k8s.io/v1"

DURATION = 15.0
RENEW_EVERY = 3.0
STOP_AFTER = 10.0
"""Seconds without a successful renewal after which the leader stops acting.

The difference from LEASE_DURATION is the safety margin.
"""
END_AFTER = STOP_AFTER + RENEW_EVERY
"""Seconds after the last renewal at which a hanging renewal, and all work in progress, is abandoned.

It must be less than LEASE_DURATION.
"""

log = logs.get("curve_operator.kube.leader_election")


class LeaseApi(Protocol):
    """The part of the Kubernetes client that leader election uses."""

    async def get(self, api: str, kind: str, name: str, namespace: str = "") -> Manifest | None: ...
    async def create(self, manifest: Manifest) -> Manifest: ...
    async def replace(self, manifest: Manifest) -> Manifest: ...


@dataclass
class Sighting:
    """The last observed change of the Lease: its fingerprint, and the time on this process's monotonic clock."""

    fingerprint: tuple[str, str, int] = ("", "", -1)
    at: float = 0.0


def decide(lease: Manifest | None, identity: str, seen: Sighting, now: float) -> tuple[str, Sighting]:
    """Return the next step ("create", "renew", "take" or "wait") and the updated observation.

    `now` is in seconds on the monotonic clock.
    """
    if lease is None:
        return "create", seen
    spec = lease.get("spec") or {}
    holder = spec.get("holderIdentity") or ""
    fingerprint = (holder, spec.get("renewTime") or "", int(spec.get("leaseTransitions") or 0))
    if fingerprint != seen.fingerprint:
        seen = Sighting(fingerprint, now)
    if holder == identity:
        return "renew", seen
    if not holder or now - seen.at > float(spec.get("leaseDurationSeconds") or DURATION):
        return "take", seen
    return "wait", seen


class Lease:
    """One process's participation in the leader election."""

    def __init__(self, api: LeaseApi, clock: Clock, *, name: str, namespace: str, identity: str) -> None:
        self._api = api
        self._clock = clock
        self._name = name
        self._namespace = namespace
        self._identity = identity
        self._seen = Sighting()
        self._renewed: float | None = None

    def held(self) -> bool:
        """Return whether this process is the leader and has renewed the Lease recently enough to act."""
        return self._renewed is not None and self._clock.monotonic() - self._renewed < STOP_AFTER

    async def attempt(self) -> bool:
        """Try once to acquire or renew the Lease. Return False if another process holds it or won the race."""
        sent = self._clock.monotonic()
        lease = await self._api.get(API, "Lease", self._name, self._namespace)
        step, self._seen = decide(lease, self._identity, self._seen, self._clock.monotonic())
        if step == "wait":
            return False
        try:
            if step == "create":
                await self._api.create(self._manifest(None))
            else:
                assert lease is not None
                await self._api.replace(self._manifest(lease, transition=step == "take"))
        except (Aborted, AlreadyExists):
            return False
        self._renewed = sent
        return True

    async def acquire(self) -> None:
        """Wait until this process is the leader."""
        told = False
        while True:
            try:
                if await self.attempt():
                    log.info("acquired the leader Lease", identity=self._identity)
                    return
                if not told:
                    log.info(
                        "standing by while another operator replica holds the leader Lease",
                        holder=self._seen.fingerprint[0],
                    )
                    told = True
            except CurveError as error:
                log.warning("failed to acquire the leader Lease; retrying", error=str(error))
            await asyncio.sleep(RENEW_EVERY)

    async def keep(self, lost: Callable[[], None]) -> None:
        """Renew the Lease until cancelled, and call `lost` as soon as another process may consider it expired."""
        while True:
            await asyncio.sleep(RENEW_EVERY)
            try:
                async with asyncio.timeout(END_AFTER - (self._clock.monotonic() - (self._renewed or 0.0))):
                    renewed = await self.attempt()
                if not renewed and not self.held():
                    break
                if self._seen.fingerprint[0] not in ("", self._identity):
                    break
            except TimeoutError:
                break
            except CurveError as error:
                log.warning("failed to renew the leader Lease", error=str(error))
            if not self.held():
                break
        log.error("lost the leader Lease; stopping", identity=self._identity)
        lost()

    async def release(self) -> None:
        """Release the Lease, so that a standby does not have to wait for it to expire."""
        if self._renewed is None:
            return
        self._renewed = None
        try:
            lease = await self._api.get(API, "Lease", self._name, self._namespace)
            if lease and (lease.get("spec") or {}).get("holderIdentity") == self._identity:
                lease["spec"]["holderIdentity"] = ""
                await self._api.replace(lease)
        except CurveError as error:
            log.warning("failed to release the leader Lease; a standby takes over when it expires", error=str(error))

    def _manifest(self, lease: Manifest | None, *, transition: bool = False) -> Manifest:
        now = datetime.fromtimestamp(self._clock.wall(), UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = dict((lease or {}).get("spec") or {})
        spec.update(
            holderIdentity=self._identity,
            leaseDurationSeconds=int(DURATION),
            renewTime=now,
        )
        if lease is None or transition:
            spec["acquireTime"] = now
            spec["leaseTransitions"] = int(spec.get("leaseTransitions") or 0) + (1 if transition else 0)
        metadata = (lease or {}).get("metadata") or {"name": self._name, "namespace": self._namespace}
        return {"apiVersion": API, "kind": "Lease", "metadata": metadata, "spec": spec}
