"""Links in the documentation resolve, and the metrics, health reasons, conditions and messages that it names exist."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from testkit.docs.documents import DOCS, PAGES, ROOT, blocks, commands


def anchors(page: Path) -> set[str]:
    titles = re.findall(r"^#+ (.+)$", page.read_text(), re.M)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


def test_links_and_anchors_resolve() -> None:
    count = 0
    for page in PAGES:
        for target in re.findall(r"\]\(([^)]+)\)", page.read_text()):
            if target.startswith(("http://", "https://")):
                continue
            file, _, anchor = target.partition("#")
            other = (page.parent / file).resolve() if file else page
            assert other.is_file(), f"{page.name}: {target}"
            assert not anchor or anchor in anchors(other), f"{page.name}: {target}; there are {sorted(anchors(other))}"
            count += 1
    assert count > 20


def test_every_page_is_reachable_from_the_readme() -> None:
    index = ROOT / "docs" / "README.md"
    assert "](docs/README.md)" in (ROOT / "README.md").read_text()
    listed = {index.parent / target for target in re.findall(r"\]\(([^)#]+)\)", index.read_text())}
    assert not set(DOCS) - listed - {index}, "add these pages to docs/README.md"


def test_pages_named_in_code_and_charts_exist() -> None:
    directories = ("storage_daemon", "operator", "csi", "charts", "examples", "testkit", "e2e", "bench")
    suffixes = (".py", ".proto", ".yaml", ".tpl", ".txt", ".j2")
    files = [path for directory in directories for path in (ROOT / directory).rglob("*") if path.suffix in suffixes]
    named = [(path, page) for path in files for page in re.findall(r"\bdocs/[\w/-]+\.md", path.read_text())]
    assert len(named) > 5
    assert not [f"{path.relative_to(ROOT)}: {page}" for path, page in named if not (ROOT / page).is_file()]


def test_readme_starts_with_make_demo_and_make_test() -> None:
    first = next(block for block in blocks(ROOT / "README.md") if block.language == "sh")
    assert [command.words for command in commands(first)] == [("make", "demo"), ("make", "test"), ("make", "up")]
    assert "make test" in (ROOT / ".ci" / "run").read_text()


def test_documented_metrics_exist() -> None:
    pattern = re.compile(r"`(curve_[a-z_]+?)(?:_bucket|_count|_sum)?`")
    named = {name for page in PAGES for name in pattern.findall(page.read_text())}
    named -= {"curve_storage", "curve_operator", "curve_csi", "curve_kube", "curve_kubectl"}
    assert len(named) > 25
    assert named <= set(pattern.findall((ROOT / "docs/reference/metrics.md").read_text()))


def test_reference_lists_exactly_the_health_reasons() -> None:
    """The page lists the reasons that are in the catalog and raise an alert."""
    mds = ROOT / "storage_daemon" / "curve_storage" / "mds"
    source = "".join(path.read_text() for path in (mds / "health.py", *mds.glob("health_checks/*.py")))
    codes = set(re.findall(r'Reason\(\s*"(\w+)"', source))
    assert len(codes) >= 12
    text = (ROOT / "docs" / "reference" / "health-reasons.md").read_text()
    assert set(re.findall(r"^`(\w+)`\n: ", text, re.M)) == codes


def test_documented_conditions_and_events_exist() -> None:
    code = "".join(path.read_text() for part in ("operator", "csi") for path in (ROOT / part).rglob("*.py"))
    found = re.findall(r"^\| `(\w+)` \|", (ROOT / "docs" / "reference" / "conditions.md").read_text(), re.M)
    assert len(found) > 25
    assert not [name for name in found if f'"{name}"' not in code]


MESSAGES = [
    "unknown parameter",
    "is not a valid value for parameter",
    "the volume is attached to node",
    "was not modified",
    "waiting for the keeper",
    "no operator has reconciled this resource yet",
    "the MDS has metadata of cluster",
    "its access mode allows one node, and it is in use on node",
    "a pod still has the dead mount",
    "failed to repair bad blocks found by the scrub",
]


@pytest.mark.parametrize("message", MESSAGES)
def test_quoted_messages_exist_in_the_source(message: str) -> None:
    assert any(message in page.read_text() for page in (ROOT / "docs" / "troubleshooting").glob("*.md"))
    code = [p for part in ("storage_daemon", "operator", "csi") for p in (ROOT / part).rglob("*.py")]
    assert any(message in path.read_text() for path in code)


def _word_absent(pattern: str) -> Callable[[str], bool]:
    return lambda text: re.search(pattern, text) is None


def test_pages_contain_no_machine_specific_paths() -> None:
    absent = _word_absent(r"/work/|/root/|localhost:\d|/home/\w")
    assert all(absent(page.read_text()) for page in PAGES)
    assert not absent("see /root/x")
