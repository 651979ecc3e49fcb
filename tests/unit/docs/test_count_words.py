"""`make words` counts only the words that somebody has written."""

from scripts.count_words import count_words
from testkit.docs.documents import ROOT


def test_markup_is_not_counted() -> None:
    assert count_words("# Limits\n\n| Name | 255 bytes |\n|---|---|\n\n- `curve status`\n") == 6


def test_generated_page_is_not_counted() -> None:
    assert count_words((ROOT / "docs" / "reference" / "cli.md").read_text()) == 0


def test_generated_section_is_not_counted() -> None:
    assert count_words("Before\n<!-- Begin generated table -->\n| 1 | 2 |\n<!-- End generated -->\nafter") == 2
