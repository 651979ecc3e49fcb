"""`curve-csi restore-claims`: print the manifests that restore each PVC from its latest backup."""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import yaml

from curve_csi.snapshots import claims
from curve_csi.snapshots.backups import describe_unreadable
from curve_csi.spec.labels import CREATOR_LABEL
from curve_storage.client.backups import BackupClient
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.proto import backups_pb2 as pb
from curve_storage.telemetry.claims import CLAIM_LABEL, MANIFEST_LABEL, NAMESPACE_UID_LABEL

COMMAND = "restore-claims"


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"curve-csi {COMMAND}", description=__doc__)
    parser.add_argument("--client", type=Path, help="client configuration; by default, that of the curve command")
    parser.add_argument("--cluster-id", help="ID of the lost cluster, if the bucket has backups of several")
    parser.add_argument("--namespace", help="restore only the PVCs of this namespace")
    parser.add_argument(
        "--before", type=datetime.fromisoformat, help="ignore backups from this time on, such as 2027-01-31T12:00Z"
    )
    parser.add_argument("--driver-name", help="the chart's csi.driverName, if it differs from that in the lost cluster")
    return parser.parse_args(arguments)


def render(backups: Sequence[pb.Backup], options: argparse.Namespace) -> str:
    """Return the manifests as YAML.

    Raises:
        NotFound: No backup of a PVC matches the options.
        InvalidArgument: Backups of several clusters match, whose PVCs may have the same names.
    """
    before_ms = options.before.timestamp() * 1000 if options.before else math.inf
    matching = [
        each
        for each in sorted(backups, key=lambda each: each.created_ms)
        if each.state == pb.STATE_DONE
        and MANIFEST_LABEL in each.labels
        and each.created_ms < before_ms
        and options.cluster_id in (None, each.cluster_id)
        and options.namespace in (None, _namespace_of(each))
    ]
    if not matching:
        raise NotFound(
            f"none of the {len(backups)} backup(s) in the bucket is a complete backup of a matching PVC",
            todo="Check the bucket and path in spec.backup.s3, and see `curve backup list`",
        )
    clusters = {each.cluster_id: f"{each.cluster_id} (latest: {_describe(each)})" for each in matching}
    if len(clusters) > 1:
        raise InvalidArgument(
            f"the bucket has backups of several clusters: {', '.join(clusters.values())}",
            todo="Choose one with --cluster-id",
        )
    documents = []
    latest_uids = {_namespace_of(each): each.labels.get(NAMESPACE_UID_LABEL) for each in matching}
    for _, backup in sorted({each.labels[CLAIM_LABEL]: each for each in matching}.items()):
        if backup.labels.get(NAMESPACE_UID_LABEL) != latest_uids[_namespace_of(backup)]:
            print(
                f"warning: leaving out {_describe(backup)}, because it belongs to an earlier namespace of that name. "
                "To restore it, use --namespace and --before",
                file=sys.stderr,
            )
            continue
        manifests = claims.restoring_manifests(backup, _driver_for(backup, options.driver_name))
        documents.append(f"# {_describe(backup)}\n{yaml.safe_dump_all(manifests, sort_keys=False)}")
    return "---\n".join(documents)


def _namespace_of(backup: pb.Backup) -> str:
    return backup.labels[CLAIM_LABEL].partition("/")[0]


def _driver_for(backup: pb.Backup, block_driver: str | None) -> str:
    """Return the driver that restores a backup. The file system driver's name is derived as in the chart."""
    if not block_driver:
        return backup.labels[CREATOR_LABEL]
    return f"fs.{block_driver.removeprefix('block.')}" if backup.filesystem else block_driver


def _describe(backup: pb.Backup) -> str:
    taken = datetime.fromtimestamp(backup.created_ms / 1000, UTC)
    return f"PVC {backup.labels[CLAIM_LABEL]} as of {taken:%Y-%m-%d %H:%M:%S} UTC"


async def run(arguments: Sequence[str]) -> None:
    options = parse(arguments)
    cluster = Cluster(load_client_config(options.client))
    try:
        backups = await BackupClient(cluster.mds, cluster.config.tls).list_backups()
    finally:
        await cluster.close()
    for problem in describe_unreadable(backups):
        print(f"warning: a PVC may be missing or outdated, because {problem}", file=sys.stderr)
    print(render(backups, options), end="")
