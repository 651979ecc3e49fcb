"""Find the definitions in the product's code whose formats are frozen."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from importlib import import_module
from typing import Any

from tests.support.builds import ROOT

NOT_FROZEN = (
    # The kernel, NBD, etcd and Kubernetes define these formats.
    "curve_storage.fuse.",
    "curve_storage.system.syscalls.",
    "curve_storage.block.attach.",
    "curve_storage.objectstore.upload_progress.",
    "curve_storage.coordination.snapshot.",
    "curve_storage.fs.metadata.ops.acl.",
    "curve_kube.client.",
    "curve_kube.objects.",
    "curve_kube.paging.",
    "curve_kube.responses.",
    # These stay within one process, or between programs of one version.
    "curve_storage.block.client.segment_map.",
    "curve_storage.mds.state.segment_table.",
    "curve_storage.fs.metaserver.pressure.GrowingRequest",
    "curve_storage.fs.protocol.requests.privileged.",
    "curve_storage.fs.protocol.requests.traits.",
    "curve_storage.snapshotclone.replication.manager.",
    "curve_storage.cli.",
    "curve_storage.dashboard.",
    "curve_storage.diagnosis.catalog.",
    "curve_storage.diagnosis.protection.",
    "curve_storage.diagnosis.render.",
    "curve_storage.diagnosis.replications.",
    "curve_storage.diagnosis.report.",
    "curve_storage.diagnosis.restore_points.",
    "curve_storage.playground.",
    "curve_kubectl.status.",
    "curve_operator.dashboard.recovery.",
    # These only validate what others have written. KubernetesNames and KubernetesRecords have samples of that.
    "curve_kubectl.restore_sources._",
    "curve_kube.claim_record.",
    # A cache that cannot be verified is discarded.
    "curve_storage.fs.client.cache.",
)
"""Prefixes of the qualified names of the types that are exempt from having a format sample."""

RENAMED: dict[str, str] = {
    "curve_kubectl.claim_backups": "curve_kubectl.restore_sources",
    "curve_kubectl.replication._RETRY": "curve_kubectl.restore.RETRY_ANNOTATION",
}
"""The present name of each module, class or attribute that has another name in a sample."""


@cache
def definitions() -> dict[str, Any]:
    """Return the classes and constants of the product, by their qualified names."""
    found = {}
    for package in (ROOT / "storage_daemon/curve_storage", ROOT / "csi/curve_csi", *ROOT.glob("operator/curve_*/")):
        for path in sorted(package.rglob("*.py")):
            module = ".".join(path.relative_to(package.parent).with_suffix("").parts)
            if "_pb2" not in module and not path.stem.startswith("__"):
                names = [f"{module}.{name}" for name in _defined_names(ast.parse(path.read_text()))]
                for name in (each for each in names if not each.startswith(NOT_FROZEN)):
                    found[name] = getattr(import_module(module), name.rpartition(".")[2])
    return found


def _defined_names(module: ast.Module) -> Iterator[str]:
    for statement in module.body:
        match statement:
            case ast.ClassDef(name) | ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name), value=ast.expr()):
                yield name


def with_present_names(line: str) -> str:
    """Apply RENAMED to a line of a sample."""
    for old, new in RENAMED.items():
        line = re.sub(rf"\b{re.escape(old)}\b", new, line)
    return line
