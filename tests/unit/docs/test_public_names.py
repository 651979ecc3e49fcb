"""Compare public and persisted names with a checked-in list, so that an accidental rename shows in a diff."""

from __future__ import annotations

from tests.unit.docs.public_names import HEADER, LIST_FILE, collect_names


def test_public_names_match_the_checked_in_list() -> None:
    listed = set(LIST_FILE.read_text().splitlines()) - {HEADER}
    current = set(collect_names())
    changes = [f"- {name}" for name in sorted(listed - current)] + [f"+ {name}" for name in sorted(current - listed)]
    assert not changes, (
        "Public names have changed. Removing a released name breaks upgrades, dashboards or configuration files. "
        "If the change is intended, run `python -m tests.unit.docs.public_names`.\n" + "\n".join(changes)
    )
