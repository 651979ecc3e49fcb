"""Tests for reporting nodes whose kernel cannot resend FUSE requests."""

from dataclasses import replace
from typing import Any

from curve_kube.objects import core
from curve_kube.objects.decoding import from_manifest
from curve_operator.controllers.cluster.observe import parse_node


def test_nodes_with_old_kernels_are_listed_without_affecting_health(world: Any) -> None:
    world.settle()
    before = world.status()
    assert (before.phase, before.old_kernel_nodes, before.notes) == ("Ready", [], [])
    for index, release in enumerate(("6.8.0-45-generic", "6.12.48+deb13-amd64", "5.14.0-427.el9.x86_64")):
        node = parse_node(
            from_manifest(core.Node, {"metadata": {"name": "any"}, "status": {"nodeInfo": {"kernelVersion": release}}})
        )
        world.nodes[index] = replace(world.nodes[index], kernel=node.kernel)
    world.step()
    after = world.status()
    assert after.old_kernel_nodes == ["n0", "n2"] and "2 node(s) run a kernel older than Linux 6.9" in after.notes[0]
    assert (after.phase, after.health, after.conditions) == (before.phase, before.health, before.conditions)
