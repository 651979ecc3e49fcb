"""Check that the product, the charts and the documents use standard terms instead of the project's former ones."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.unit.docs.documents import PAGES, ROOT

REPLACEMENTS = {
    "errands?": "background task",
    "cargo": "small-file upload",
    "shelf|shelves": "cache or store",
    "chores?": "maintenance or garbage collection",
    "mend(s|ed|ing)?": "repair",
    "anew": "again, or a verb such as recreate",
    "patience": "timeout",
    "pretended": "fake or simulated",
    "for good": "permanently",
    "the way back": "rollback",
    "last word": "final flush or final message",
}
"""The replacement for each banned pattern. List only words that have no legitimate use in this project."""

EXEMPT = {
    ("docs/development/testing.md", "It needs cargo"): "Rust's build tool",
}
"""The reason for each allowed (file, text). Persisted names and old names in the changelog belong here."""

_BANNED = [(re.compile(rf"\b({pattern.replace(' ', '[ -]')})\b"), new) for pattern, new in REPLACEMENTS.items()]
_WORD_BOUNDARY = re.compile(r"_|(?<=[a-z0-9])(?=[A-Z])")
_MOST_PREFIX = re.compile(r"\b_*MOST_")
_SUFFIXES = (".py", ".proto", ".j2", ".yaml", ".json", ".tpl", ".txt", ".md")


def find_banned_words(line: str) -> list[str]:
    """Return advice for each banned word in a line, including words inside snake_case and CamelCase names."""
    words = _WORD_BOUNDARY.sub(" ", line).lower()
    found = [f'replace "{match[0]}" with: {new}' for pattern, new in _BANNED if (match := pattern.search(words))]
    if _MOST_PREFIX.search(line):
        found.append('replace "MOST_" with: MAX_')
    return found


def _checked_files() -> list[Path]:
    files = {*PAGES, ROOT / "CHANGELOG.md"}
    for directory in ("storage_daemon", "operator", "csi", "charts", "crds", "examples"):
        files.update(path for path in (ROOT / directory).rglob("*") if path.suffix in _SUFFIXES)
    return sorted(path for path in files if "_pb2" not in path.name and path.parent.suffix != ".egg-info")


def test_product_charts_and_documents_contain_no_banned_words() -> None:
    problems = []
    for path in _checked_files():
        name, text = str(path.relative_to(ROOT)), path.read_text()
        for exempt_file, exempt_text in EXEMPT:
            if exempt_file == name:
                assert exempt_text in text, f"remove the unused exemption of {exempt_text!r} in {name}"
                text = text.replace(exempt_text, "")
        if find_banned_words(text):
            for number, line in enumerate(text.splitlines(), 1):
                problems += [f"{name}:{number}: {advice}" for advice in find_banned_words(line)]
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize("line", ["class GetChores:", "_PATIENCE = 3", "MOST_BYTES", "gone for good", "last_word()"])
def test_banned_word_is_found_in_names_and_prose(line: str) -> None:
    assert len(find_banned_words(line)) == 1


def test_words_that_only_contain_a_banned_word_are_allowed() -> None:
    assert find_banned_words("recommended for goodput, AT_MOST_ONCE") == []
