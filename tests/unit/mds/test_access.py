"""Tests for MDS authorization rules and for deriving roles from certificate names."""

import importlib
import pkgutil

import pytest

from curve_storage import proto
from curve_storage.errors import PermissionDenied, Unauthenticated
from curve_storage.mds.api.authorization import RULES, authorize
from curve_storage.rpc.caller_identity import ADMINISTRATOR, SERVER, VIEWER, Caller, CallerRole, identify

NODE = Caller(CallerRole.NODE, "n1.example.com")


def test_every_mds_rpc_has_an_authorization_rule() -> None:
    modules = [each.name for each in pkgutil.iter_modules(proto.__path__) if each.name.endswith("_pb2")]
    files = [importlib.import_module(f"{proto.__name__}.{name}") for name in modules if name != "volumehost_pb2"]
    services = [service for file in files for service in file.DESCRIPTOR.services_by_name.values()]
    # The snapshotclone daemon serves these.
    services = [service for service in services if service.name not in ("Backups", "Replications", "Transfers")]
    methods = {f"/{service.full_name}/{method.name}" for service in services for method in service.methods}
    assert methods == RULES.keys(), "say in curve_storage/mds/api/authorization.py who may call it"


@pytest.mark.parametrize("caller", [NODE, SERVER, VIEWER])
def test_method_without_rule_requires_administrator(caller: Caller) -> None:
    assert authorize(ADMINISTRATOR, "/curve.mds.v1.Admin/New", None) == ADMINISTRATOR
    for peer, on_behalf in ((caller, None), (ADMINISTRATOR, caller.uri)):
        with pytest.raises(PermissionDenied, match="does not allow New"):
            authorize(peer, "/curve.mds.v1.Admin/New", on_behalf)


@pytest.mark.parametrize(
    ("names", "lenient", "strict"),
    [
        (["curve:administrator"], ADMINISTRATOR, ADMINISTRATOR),
        (["curve-server", "curve:administrator"], ADMINISTRATOR, ADMINISTRATOR),
        (["curve:node:n1.example.com"], NODE, NODE),
        (["curve-server", "curve:node:n1.example.com"], NODE, NODE),
        (["curve-server", "localhost"], ADMINISTRATOR, SERVER),
        (["curve:viewer"], VIEWER, VIEWER),
        (["curve-client"], ADMINISTRATOR, None),
        ([], ADMINISTRATOR, None),
        (["curve:node:"], None, None),
        (["curve:admin"], None, None),
        (["curve:node:a", "curve:administrator"], None, None),
    ],
)
def test_role_is_derived_from_certificate_names(
    names: list[str], lenient: Caller | None, strict: Caller | None
) -> None:
    for require_role, expected in ((False, lenient), (True, strict)):
        if expected is None:
            with pytest.raises(Unauthenticated):
                identify(names, require_role=require_role)
        else:
            assert identify(names, require_role=require_role) == expected


def test_viewer_may_only_list_and_read_the_status() -> None:
    allowed = {method.rpartition("/")[2] for method, roles in RULES.items() if CallerRole.VIEWER in roles}
    others = {name for name in allowed if not name.startswith("List")}
    assert others == {"Call", "GetPlacement", "GetStatus", "Locate"}
