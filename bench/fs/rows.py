"""Results that are each compared with a goal, and the table in which a benchmark reports them."""

from dataclasses import asdict, dataclass
from pathlib import Path

from bench.harness import output


@dataclass(frozen=True)
class Row:
    """One result with the figures that it comes from. `goal` is its maximum, or its minimum if `at_least`."""

    what: str
    figures: str
    value: float
    goal: float
    at_least: bool = False

    @classmethod
    def ratio(cls, what: str, part: float, whole: float, unit: str, goal: float, *, at_least: bool = False) -> Row:
        return cls(what, f"{part:,.1f} / {whole:,.1f} {unit}", part / whole, goal, at_least)

    @property
    def met(self) -> bool:
        return self.value >= self.goal if self.at_least else self.value <= self.goal

    def cells(self) -> tuple[str, ...]:
        goal = f"{'≥' if self.at_least else '≤'} {self.goal:g}"
        return self.what, self.figures, f"{self.value:.3g}", goal, "met" if self.met else "missed"


def report_rows(rows: list[Row], path: Path) -> None:
    """Write the results to a JSON file and print them. Exit with status 1 if one has missed its goal."""
    output.write(path, [{**asdict(row), "met": row.met} for row in rows])
    table = output.columns(("WHAT", "FIGURES", "RESULT", "GOAL", ""), left=("WHAT", "FIGURES", ""))
    for row in rows:
        table.add_row(*row.cells())
    output.console(150).print(table)
    output.exit_if_missed(table)
