"""A sample of the state that the operator, the CSI drivers and the plugin keep in Kubernetes objects and labels."""

import asyncio
import json
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from curve_csi.kube.deleted_volumes import labels_for_trash
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import ObjectMeta
from curve_kube.objects.storage import PersistentVolume
from curve_kubectl import restore_sources
from curve_kubectl.migrate import manifests
from curve_kubectl.migrate.state import Migration, Request, find_migration
from curve_operator import names
from curve_operator.disk_setup import main as disk_setup
from curve_operator.etcd import member_list
from curve_operator.etcd.member_list import FormerMember, Member, MemberList
from curve_operator.model import daemon_config
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.owned_objects import OwnedObjects
from curve_operator.pki import keyring
from curve_storage.telemetry import claims
from tests.formats.sample import Sample

_FIRST, _SECOND, _THIRD = (datetime(2026, month, 1, tzinfo=UTC) for month in (1, 2, 3))
_SETTINGS: Any = SimpleNamespace(namespace="ns", name="curve", uid="uid", data_dir="/data", etcd_service="curve-etcd")
_MEMBERS = MemberList(
    (Member("a", "node-a", "existing", False, _FIRST, _SECOND, True, True), Member("b")),
    (FormerMember("c", "node-c", _FIRST, True),), {"node-d": _FIRST}, _SECOND, "origin", _THIRD, "told",
)  # fmt: skip
_KEYRING = keyring.Keyring("k2", {"k1": "YQ==", "k2": "Yg=="}, {"k1": _FIRST, "k2": _SECOND}, {"k1": _SECOND})
_CLAIM: Any = {
    "metadata": {"namespace": "shop", "name": "orders", "uid": "claim-uid", "labels": {"app": "shop"}},
    "spec": {"accessModes": ["ReadWriteOnce"], "volumeMode": "Block", "resources": {"requests": {"storage": "1Gi"}}},
}
_VOLUME: Any = {
    "metadata": {"name": "pv"},
    "spec": {
        "capacity": {"storage": "2Gi"},
        "claimRef": {"namespace": "shop", "name": "orders"},
        "csi": {"driver": "block.csi.curve.io", "volumeHandle": "handle"},
    },
}


class KubernetesRecords(Sample):
    """The members of etcd, a disk's owner, the token keyring, a migration, a deleted PVC and derived names."""

    def write(self, directory: Path) -> None:
        migration = Migration("migrate-1", manifests.summarize_claim(_CLAIM), "Delete", to_class="fast")
        records = {
            "etcd": {member_list.KEY: _MEMBERS.to_json()},
            "keyring": [_KEYRING.document().decode(), _KEYRING.history()],
            "migration": {names.MIGRATION_KEY: migration.encode()},
            "deleted": asyncio.run(_labels_of_deleted_volume()),
            "derived": _derived_names(),
        }
        (directory / "records.json").write_text(json.dumps(records, indent=1))
        (directory / "owner.json").write_text(daemon_config.owner_json(_SETTINGS, "cluster-id", served=True))

    def check(self, directory: Path) -> None:
        records = json.loads((directory / "records.json").read_text())
        config_map = {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "curve-etcd"},
            "data": records["etcd"],
        }
        observed = ObservedCluster(CurveCluster(), OwnedObjects([config_map]))
        assert member_list.load_stored(_SETTINGS, observed) == _MEMBERS
        document, history = records["keyring"]
        assert keyring.parse(document.encode(), history, _THIRD) == _KEYRING
        with patch.object(disk_setup, "OWNER_FILE", directory / "owner.json"):
            assert disk_setup.load_owner("") == disk_setup.Owner("uid", "ns/curve", "cluster-id", served=True)
        assert records["derived"] == _derived_names()

        _, migration = find_migration([PersistentVolume(ObjectMeta(annotations=records["migration"]))])
        assert (migration.claim["uid"], migration.target_claim) == ("claim-uid", "migrate-1-target")
        final = manifests.build_final_claim(migration, from_manifest(PersistentVolume, _VOLUME))
        assert (final["metadata"]["name"], final["metadata"]["labels"]) == ("orders", {"app": "shop"})
        assert _CLAIM["spec"].items() <= final["spec"].items()

        # The sample has no valid handle, so that part is replaced.
        spec = json.loads(records["deleted"][claims.SPEC_LABEL])
        assert spec == _VOLUME["spec"]
        spec |= {"accessModes": ["ReadWriteOnce"], "csi": {"driver": "block", "volumeHandle": "1.c.default.7"}}
        labels = records["deleted"] | {claims.SPEC_LABEL: json.dumps(spec)}
        row = {"id": 7, "size": 1, "status": "deleted", "deleted": _FIRST.isoformat(), "labels": labels}
        (deleted,), _ = restore_sources.parse_trash([row], "", {"block": False}, "shop")
        assert (deleted.name, deleted.id) == ("orders", "pv")


async def _labels_of_deleted_volume() -> dict[str, str]:
    async def read(name: str) -> Any:
        return _VOLUME

    return await labels_for_trash({claims.PERSISTENT_VOLUME_LABEL: "pv"}, "handle", read)


def _derived_names() -> list[Any]:
    """Return the names and labels by which the next version finds existing objects and their data."""
    return [
        names.chunkserver_name("curve", "node-" + "x" * 60, "/dev/sdb"),
        names.metaserver_name("curve", "node-a", "/var/lib/curve"),
        names.claim_chunkserver_name("curve", "set", "zone-a", 1),
        names.claim_metaserver_name("curve", "set", "zone-a", 1),
        names.store_name(names.added_store("shared", 2)),
        names.store_volume(names.added_store("shared", 2)),
        names.store_labels("curve", "shared"),
        names.labels("curve", "mds"),
        member_list.directory(_SETTINGS, "curve-etcd-a"),
        names.data_claim("curve-etcd-a"),
        Request("shop", "orders", "ns").key,
    ]


SAMPLES = (KubernetesRecords(),)
