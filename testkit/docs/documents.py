"""Extract fenced code blocks and shell commands from the Markdown pages."""

import re
import shlex
import textwrap
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = tuple(sorted((ROOT / "docs").rglob("*.md")))
PAGES = (ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "SECURITY.md", ROOT / "examples" / "README.md", *DOCS)
GUIDES = {page.stem: page for page in DOCS if page.parent.name in ("how-to", "tutorials")}
SHELL = ("sh", "bash", "shell", "console")

_ASSIGNMENT = re.compile(r"^[A-Za-z_][A-Za-z0-9_]*=")
_SUBSTITUTION = re.compile(r"\$\(([^()]*)\)")
_FENCE = re.compile(r"^ *```")


@dataclass(frozen=True)
class Block:
    page: Path
    line: int
    language: str
    text: str

    @property
    def where(self) -> str:
        return f"{self.page.relative_to(ROOT)}:{self.line}"


@dataclass(frozen=True)
class Command:
    """A command from a page. `mention` is true for inline code, which may omit required arguments."""

    where: str
    words: tuple[str, ...]
    mention: bool = False

    def __str__(self) -> str:
        return f"{self.where} {shlex.join(self.words)}"


def blocks(page: Path) -> list[Block]:
    """Return the fenced code blocks of a page."""
    found: list[Block] = []
    language = ""
    start = 0
    lines = list[str]()
    inside = False
    for number, line in enumerate(page.read_text().splitlines(), 1):
        if _FENCE.match(line):
            if inside:
                found.append(Block(page, start, language, textwrap.dedent("\n".join(lines)) + "\n"))
            else:
                language = line.strip().strip("`")
                start = number + 1
                lines = []
            inside = not inside
        elif inside:
            lines.append(line)
    assert not inside, f"{page.relative_to(ROOT)}: a fenced block is not closed"
    return found


def section_blocks(guide: str, heading: str) -> list[Block]:
    """Return the shell blocks below a heading of a guide, including those of its subsections."""
    page = GUIDES[guide]
    lines = page.read_text().splitlines()
    found = blocks(page)
    fenced = {number for block in found for number in range(block.line, block.line + block.text.count("\n"))}
    headings = [
        (number, len(match[1]), match[2])
        for number, line in enumerate(lines, 1)
        if number not in fenced and (match := re.fullmatch(r"(#+) (.+)", line))
    ]
    matches = [(number, level) for number, level, title in headings if title == heading]
    assert len(matches) == 1, f"{page.name} has {len(matches)} sections named {heading!r}"
    ((start, level),) = matches
    end = next((number for number, other, _ in headings if number > start and other <= level), len(lines) + 1)
    shell = [block for block in found if block.language in SHELL and start < block.line < end]
    assert shell, f"{page.name} has no commands in {heading!r}"
    return shell


def curve_arguments(guide: str, heading: str) -> list[tuple[str, ...]]:
    """Return the arguments of each `curve` or `kubectl curve` command below a heading of a guide."""
    lines = [command.words for block in section_blocks(guide, heading) for command in commands(block)]
    return [words[words.index("curve") + 1 :] for words in lines if "curve" in words[:2]]


def commands(block: Block) -> list[Command]:
    """Return the simple commands of a shell block, including those in `$(...)`, without leading assignments."""
    found = []
    for number, line in enumerate(block.text.splitlines(), block.line):
        pending = [line]
        while pending:
            text = pending.pop()
            pending += _SUBSTITUTION.findall(text)
            for words in split(_SUBSTITUTION.sub("SUBSTITUTED", text)):
                found.append(Command(f"{block.page.relative_to(ROOT)}:{number}", words))
    return found


def split(line: str) -> list[tuple[str, ...]]:
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    parts: list[list[str]] = [[]]
    for word in lexer:
        if word and set(word) <= set("|&;()"):
            parts.append([])
        else:
            parts[-1].append(word)
    result = []
    for words in parts:
        while words and _ASSIGNMENT.match(words[0]):
            words.pop(0)
        if words[-2:-1] in (["<"], [">"]):
            del words[-2:]
        if words:
            result.append(tuple(words))
    return result


def inline_commands(page: Path) -> list[Command]:
    """Return the commands that a page mentions as inline code, except those with placeholders."""
    text = re.sub(r"```.*?```", lambda match: "\n" * match.group(0).count("\n"), page.read_text(), flags=re.S)
    found: list[Command] = []
    for number, line in enumerate(text.splitlines(), 1):
        for code in re.findall(r"(?<!`)`([^`]+)`(?!`)", line):
            if "…" in code or "[" in code:
                continue
            if code.split(" ")[0] in ("curve", "make", "kubectl", "helm", "python") and " " in code:
                found.extend(
                    Command(f"{page.relative_to(ROOT)}:{number}", words, mention=True) for words in split(code)
                )
    return found


def all_commands() -> list[Command]:
    found = []
    for page in PAGES:
        for block in blocks(page):
            if block.language in SHELL:
                found += commands(block)
        found += inline_commands(page)
    return found
