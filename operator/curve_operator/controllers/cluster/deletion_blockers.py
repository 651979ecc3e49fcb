"""What depends on a cluster and would be lost with it: one function for each kind of thing. Pure."""

from __future__ import annotations

from collections.abc import Callable

from curve_operator.model.observed import Observed
from curve_operator.model.settings import Settings
from curve_operator.names import some


def _persistent_volumes(observed: Observed) -> list[str]:
    """Of whatever driver."""
    claims = observed.persistent_volumes
    return [f"{len(claims)} PersistentVolume(s) use it: {some(claims)}"] if claims else []


def _volumes(observed: Observed) -> list[str]:
    mds = observed.mds
    if not mds.known:
        if observed.status.get("poolCreated"):
            return [f"the MDS does not answer, so nobody knows which volumes exist ({mds.error})"]
        return []
    stores = {store.volume for store in observed.stores}
    others = mds.volumes - len(stores) - len(observed.store_volumes)
    if others <= 0 or observed.persistent_volumes:
        return []
    named = [
        path
        for path in mds.volume_names
        if path.rpartition("/")[2] not in stores and path not in observed.store_volumes
    ]
    return [f"{others} volume(s) exist: {some(named)}"]


def _filesystems(observed: Observed) -> list[str]:
    """A CurveFilesystem that holds nothing goes with its cluster."""
    mds = observed.mds
    found = [f"file system {item.name} is in use: {item.in_use}" for item in observed.filesystems if item.in_use]
    if not mds.known and observed.status.get("metaPoolCreated") and not observed.status.get("poolCreated"):
        found.append(f"the MDS does not answer, so nobody knows which file systems exist ({mds.error})")
    others = sorted(set(mds.filesystems) - {item.name for item in observed.filesystems})
    if others and not observed.persistent_volumes:
        found.append(f"{len(others)} file system(s) without a CurveFilesystem exist: {some(others)}")
    return found


BLOCKERS: tuple[Callable[[Observed], list[str]], ...] = (_persistent_volumes, _volumes, _filesystems)


def blockers(settings: Settings, observed: Observed) -> list[str]:
    """Sentences on what would be lost; empty: the cluster may go."""
    if settings.confirm_deletion:
        return []
    return [sentence for blocker in BLOCKERS for sentence in blocker(observed)]
