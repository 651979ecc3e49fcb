"""The table of mutations in docs/development/simulation.md matches the mutations that the simulations define."""

from __future__ import annotations

import re

import pytest

from testkit.docs.documents import ROOT


def rows(text: str) -> list[tuple[str, str, str]]:
    section = text.partition("\n## Mutations")[2].partition("\n## ")[0]
    return re.findall(r"^\| `(\w+)` \| (.+?) \| (.+?) \|$", section, re.M)


def test_documented_mutations_match_the_registry(monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.simulation.mutations.registry import all_mutations

    expected = [(one.name, one.description, one.check) for one in all_mutations()]
    assert sorted(rows((ROOT / "docs" / "development" / "simulation.md").read_text())) == sorted(expected)
