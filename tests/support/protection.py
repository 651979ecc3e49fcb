"""The states of clusters whose claims have snapshots, backups, schedules and standby copies."""

from typing import Any

from curve_storage.diagnosis import kube, model
from curve_storage.units import GiB

NOW = 1_800_000_000.0
HOUR = 3600.0
DAY = 86400.0
NIGHTLY = kube.Schedule(
    name="nightly", kind=kube.BACKUP, cron="0 3 * * *", last_run=NOW - 5 * HOUR, next_run=NOW + 19 * HOUR
)
HOURLY = kube.Schedule(name="hourly", kind=kube.SNAPSHOT, cron="40 * * * *", last_run=NOW - 1200, next_run=NOW + 2400)


class Tenants:
    """Builds a state at the time NOW. Every `age` is in seconds."""

    def __init__(self) -> None:
        self.objects = kube.Kubernetes()
        self.state = model.ClusterState(time=NOW, status=model.Status(), kubernetes=self.objects)

    def add_claim(self, key: str = "shop/data", age: float = 99 * DAY, **fields: Any) -> model.Volume:
        namespace, name = key.split("/")
        number = len(self.state.volumes) + 1
        common = {"namespace": namespace, "path": f"/csi/{number}", "size": GiB, "created": NOW - age}
        self.objects.claims.append(kube.Claim(name=name, phase="Bound", **common, **fields))
        self.state.volumes.append(model.Volume(id=number, claim=name, backup_series=f"series{number}", **common))
        return self.state.volumes[-1]

    def add_snapshot(self, claim: model.Volume, age: float, **fields: Any) -> None:
        name = f"{claim.claim}-{len(self.objects.snapshots)}"
        fields = {"name": name, "uid": f"uid-{name}", "ready": True, "created": NOW - age, "taken": NOW - age, **fields}
        self.objects.snapshots.append(kube.VolumeSnapshot(namespace=claim.namespace, claim=claim.claim, **fields))

    def add_backup(self, claim: model.Volume, age: float, **fields: Any) -> model.Backup:
        fields = {"id": f"backup{len(self.state.backups)}", "name": "backup", "created": NOW - age, **fields}
        self.state.backups.append(model.Backup(path=claim.path, series=claim.backup_series, **fields))
        return self.state.backups[-1]

    def add_protected(self, key: str) -> model.Volume:
        """Add a claim with nightly backups and hourly snapshots."""
        claim = self.add_claim(key, schedules=[NIGHTLY, HOURLY])
        self.add_backup(claim, 5 * HOUR, verified=NOW - 3 * HOUR)
        for age, kind in ((1200, kube.SNAPSHOT), (5 * HOUR, kube.BACKUP), (29 * HOUR, kube.BACKUP)):
            self.add_snapshot(claim, age, kind=kind)
        return claim

    def add_copy(self, claim: model.Volume, age: float) -> None:
        self.state.standby_copies.append(model.StandbyCopy(volume_id=claim.id, taken=NOW - age, age=age))


def protected_cluster(extra_claims: int = 0) -> model.ClusterState:
    tenants = Tenants()
    tenants.add_copy(tenants.add_protected("bank/ledger-0"), 35)
    for key in ("analytics/events", "shop/orders-db-0", "shop/orders-db-1", "shop/uploads", "wiki/database"):
        tenants.add_protected(key)
    for number in range(extra_claims):
        tenants.add_protected(f"team{number % 100}/data-{number}")
    return tenants.state


def troubled_cluster() -> model.ClusterState:
    """Return a state with a claim for each common way in which protection is lacking."""
    tenants = Tenants()
    tenants.add_backup(tenants.add_claim("wiki/pages"), NOW, name="", state="failed", error="the keyring has no key k1")
    tenants.add_protected("wiki/database")
    tenants.add_backup(tenants.add_protected("shop/uploads"), 300, state="running", percent=40)
    tenants.add_snapshot(tenants.add_claim("analytics/events", schedules=[HOURLY]), 1200)
    tenants.add_backup(tenants.add_claim("analytics/reports"), 41 * DAY, verified=NOW - 3 * HOUR)
    tenants.add_copy(tenants.add_claim("bank/ledger-0"), 1500)
    tenants.add_backup(tenants.add_claim("shop/search-index", schedules=[NIGHTLY]), 300, state="running")
    failed, damaged = (tenants.add_claim(f"shop/orders-db-{number}", schedules=[NIGHTLY]) for number in (0, 1))
    for claim in (failed, damaged):
        tenants.add_backup(claim, 29 * HOUR, verified=NOW - 3 * HOUR)
        tenants.add_snapshot(claim, 29 * HOUR, kind=kube.BACKUP)
    tenants.add_backup(failed, 5 * HOUR, state="failed", error="the bucket has exceeded its quota")
    tenants.add_backup(damaged, 5 * HOUR, verified=NOW - 3 * HOUR, damaged=True)
    return tenants.state
