"""Helpers for inspecting the actions of a plan."""

from curve_operator.model.actions import Apply, Plan


def applied(plan: Plan, kind: str = "StatefulSet") -> list[str]:
    return [
        str(action.manifest["metadata"]["name"])
        for action in plan.actions
        if isinstance(action, Apply) and action.manifest["kind"] == kind
    ]
