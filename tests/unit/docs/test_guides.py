"""The sections of the guides that slow tests run still exist."""

import ast
import re
from collections.abc import Iterator
from itertools import pairwise

import pytest

from testkit.docs.documents import GUIDES, ROOT, section_blocks

# The functions through which tests run a section. Each takes the name of a guide, followed by a heading.
RUNNERS = ("follow", "section_blocks", "curve_arguments", "script")


def find_sections(source: str) -> Iterator[tuple[str, str]]:
    """Yield the guide and heading of each section that a test module names in a call or in a pair."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call):
            values = node.args
            function = ast.unparse(node.func)
        elif isinstance(node, ast.Tuple):
            values = node.elts
            function = ""
        else:
            continue
        texts = [each.value if isinstance(each, ast.Constant) else None for each in values]
        if function.endswith(".follow") and len(texts) == 1 and isinstance(texts[0], str):
            texts.append("Steps")
        for guide, heading in pairwise(texts):
            is_heading = isinstance(heading, str) and re.match(r"[A-Z][a-z]", heading)
            if is_heading and isinstance(guide, str) and (guide in GUIDES or function.endswith(RUNNERS)):
                yield guide, str(heading)


def test_sections_that_tests_run_exist_and_have_commands() -> None:
    sources = [
        path.read_text() for directory in ("tests/integration", "e2e") for path in (ROOT / directory).rglob("*.py")
    ]
    sections = {each for text in sources if re.search("follow|docs.documents", text) for each in find_sections(text)}
    assert len(sections) > 50
    for guide, heading in sections:
        assert section_blocks(guide, heading)


def test_reference_to_a_missing_guide_or_section_is_noticed() -> None:
    source = 'guides.follow("removed", replace={}); run("install", "No such section")'
    assert list(find_sections(source)) == [("removed", "Steps"), ("install", "No such section")]
    with pytest.raises(KeyError):
        section_blocks("removed", "Steps")
    with pytest.raises(AssertionError, match="has 0 sections"):
        section_blocks("install", "No such section")
