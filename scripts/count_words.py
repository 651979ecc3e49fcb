"""Count the hand-written words of the documentation, for each directory or for each given page (`make words`)."""

import re
import sys
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
_GENERATED_SECTION = re.compile(r"<!-- Begin generated .*?<!-- End generated -->", re.DOTALL)


def count_words(text: str) -> int:
    """Return the number of words in a page, including its code blocks, or 0 if the page is generated.

    A word has a letter or a digit, so the borders of tables and the markers of lists do not count.
    Neither do generated sections.
    """
    if text.startswith("<!-- Generated"):
        return 0
    text = _GENERATED_SECTION.sub("", text)
    return sum(any(character.isalnum() for character in word) for word in text.split())


def main() -> None:
    """Print the numbers of hand-written words in the documentation, and their total."""
    counts: Counter[str] = Counter()
    if names := sys.argv[1:]:
        for name in names:
            counts[name] = count_words(Path(name).read_text())
    else:
        for page in (ROOT / "docs").rglob("*.md"):
            counts[str(page.parent.relative_to(ROOT))] += count_words(page.read_text())
    for name, count in [*sorted(counts.items()), ("total", counts.total())]:
        print(f"{count:8,}  {name}")


if __name__ == "__main__":
    main()
