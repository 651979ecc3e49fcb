"""`curve-csi restore-claims`: print the manifests that restore each PVC from its latest backup."""

from __future__ import annotations

import argparse
import math
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import yaml

from curve_csi.block.backend import CREATOR_LABEL
from curve_csi.block.snapshots import claims
from curve_csi.block.snapshots.backups import describe_unreadable
from curve_storage.client.backups import BackupClient
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import NotFound
from curve_storage.proto import backups_pb2 as pb

COMMAND = "restore-claims"


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"curve-csi {COMMAND}", description=__doc__)
    parser.add_argument("--client", type=Path, help="client configuration; by default, that of the curve command")
    parser.add_argument("--namespace", help="restore only the PVCs of this namespace")
    parser.add_argument(
        "--before", type=datetime.fromisoformat, help="ignore backups from this time on, such as 2027-01-31T12:00Z"
    )
    parser.add_argument("--driver-name", help="name of the block driver, if it differs from that in the lost cluster")
    return parser.parse_args(arguments)


def render(backups: Sequence[pb.Backup], options: argparse.Namespace) -> str:
    """Return the manifests as YAML. Raises NotFound if no backup of a PVC matches the options."""
    before_ms = options.before.timestamp() * 1000 if options.before else math.inf
    documents: list[str] = []
    for claim, backup in sorted(claims.newest_by_claim(b for b in backups if b.created_ms < before_ms).items()):
        if options.namespace in (None, claim.partition("/")[0]):
            taken = datetime.fromtimestamp(backup.created_ms / 1000, UTC)
            manifests = claims.restoring_manifests(backup, options.driver_name or backup.labels[CREATOR_LABEL])
            text = yaml.safe_dump_all(manifests, sort_keys=False)
            documents.append(f"# PVC {claim} as of {taken:%Y-%m-%d %H:%M:%S} UTC\n{text}")
    if not documents:
        raise NotFound(
            f"none of the {len(backups)} backup(s) in the bucket is a complete backup of a matching PVC",
            todo="Check the bucket and path in spec.snapShotClone.s3, and see `curve backup list`",
        )
    return "---\n".join(documents)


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
