"""The documentation site builds without warnings, and a broken link fails the build."""

import subprocess
import sys
from pathlib import Path

import pytest

from testkit.docs.documents import DOCS, ROOT, blocks


def build_site(source: Path, output: Path) -> subprocess.CompletedProcess[str]:
    """Build `source` with the project's Sphinx configuration, treating warnings as errors."""
    command = [
        sys.executable,
        "-m",
        "sphinx",
        "--quiet",
        "--fail-on-warning",
        "--conf-dir",
        ROOT / "docs",
        source,
        output,
    ]
    return subprocess.run(command, capture_output=True, text=True)


@pytest.mark.slow
def test_site_builds_with_navigation_search_and_diagrams(tmp_path: Path) -> None:
    result = build_site(ROOT / "docs", tmp_path)

    assert result.returncode == 0, result.stderr
    assert "concepts/fencing" in (tmp_path / "searchindex.js").read_text()
    assert 'class="toctree-l1"' in (tmp_path / "index.html").read_text()
    diagrams = [block for page in DOCS for block in blocks(page) if block.language == "mermaid"]
    assert diagrams
    for diagram in diagrams:
        page = tmp_path / diagram.page.relative_to(ROOT / "docs").with_suffix(".html")
        assert 'class="mermaid"' in page.read_text(), diagram.where


def test_broken_links_and_unlisted_pages_fail_the_build(tmp_path: Path) -> None:
    source = tmp_path / "docs"
    source.mkdir()
    (source / "README.md").write_text("# Index\n\n## Pages\n\n- [Page](page.md)\n")
    (source / "page.md").write_text("# Page\n\n[File](no-such-page.md), [anchor](README.md#no-such-anchor)\n")
    (source / "unlisted.md").write_text("# Unlisted\n")

    result = build_site(source, tmp_path / "site")

    assert result.returncode != 0
    for problem in ("no-such-page", "no-such-anchor", "unlisted.md"):
        assert problem in result.stderr
