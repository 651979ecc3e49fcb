"""Tests for translating `kubectl get` commands into requests."""

import pytest

from testkit.testcluster.kubernetes.api_reader import path_for


@pytest.mark.parametrize(
    ("command", "path"),
    [
        ("nodes", "/api/v1/nodes"),
        ("pods --all-namespaces", "/api/v1/pods"),
        ("pod a", "/api/v1/namespaces/default/pods/a"),
        ("daemonset a -n b", "/apis/apps/v1/namespaces/b/daemonsets/a"),
        ("pods -n b -l app=a", None),
        ("pods --selector=app=a -n b", None),
        ("pod a b", None),
        ("pods,pvc", None),
    ],
)
def test_only_commands_for_one_object_or_a_whole_collection_bypass_kubectl(command: str, path: str | None) -> None:
    assert path_for(command.split()) == path
