"""Stores the results, and writes the book's table from them."""

import json
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict
from statistics import median

from peers import QUIET

from .catalog import ROW_OF, ROWS
from .timing import OURS, Result
from .workspace import ROOT

PAGE = ROOT / "docs/evidence/benchmarks.md"
RESULTS = ROOT / "docs/evidence/benchmarks.jsonl"
HEADER = "| Task | NeuroShard | Ratio to the best peer |\n|---|--:|---|\n"


def load() -> dict[str, Result]:
    records = map(json.loads, RESULTS.read_text(encoding="utf-8").splitlines())
    return {record.pop("name"): Result(**record) for record in records}


def rounds(result: Result) -> int:
    return len(result.samples[OURS])


def format_value(value: float) -> str:
    return f"{value:,.0f}" if value >= 10 else f"{value:.2f}"


def format_ratios(results: list[Result]) -> str:
    cells = []
    previous = None
    for result in results:
        if side := result.best_peer():
            peer = side.partition(",")[0]
            cells.append(f"{'' if peer == previous else f'{peer}: '}{result.ratio():.2f}")
            previous = peer
    return "; ".join(cells)


def format_row(task: str, results: list[Result], exceptions: Callable[[Result], list[str]]) -> str:
    task = task.format("; ".join(result.label for result in results))
    values = []
    for result in results:
        notes = ", ".join(exceptions(result))
        values.append(format_value(median(result.samples[OURS])) + (f" ({notes})" if notes else ""))
    return f"| {task} | {'; '.join(values)} {results[0].unit} | {format_ratios(results)} |\n"


def format_table(results: dict[str, Result]) -> str:
    """The table and its caption, which states what most results share. The others state how they differ."""
    (machine, usual_rounds), _ = Counter((it.machine, rounds(it)) for it in results.values()).most_common(1)[0]

    def runs(count: int) -> str:
        return "once" if count == 1 else f"{count} times"

    def exceptions(result: Result) -> list[str]:
        notes = {result.machine: result.machine != machine, runs(rounds(result)): rounds(result) != usual_rounds,
                 "disturbed": result.taken_by_others > QUIET}
        return [note for note, applies in notes.items() if applies]

    measured = ((row, [results[name] for name in row.benchmarks if name in results]) for row in ROWS)
    lines = (format_row(row.task, found, exceptions) for row, found in measured if found)
    return f"{HEADER}{''.join(lines)}\nMedians; the sides ran in turn, {runs(usual_rounds)} each, on {machine}."


def write(name: str, result: Result) -> None:
    """Replaces this benchmark's result, and keeps all others."""
    results = load() | {name: result}
    lines = (json.dumps({"name": name} | asdict(results[name])) + "\n" for name in ROW_OF if name in results)
    RESULTS.write_text("".join(lines), encoding="utf-8")
    page, found = re.subn(r"^\| Task \|.*\n(\|.*\n)+\n.*", lambda _: format_table(results),
                          PAGE.read_text(encoding="utf-8"), count=1, flags=re.MULTILINE)
    if not found:
        raise ValueError(f"{PAGE} has no table of tasks")
    PAGE.write_text(page, encoding="utf-8")


def check_readme() -> str | None:
    """A warning if a ratio for training is outside the range that the README claims."""
    claim = re.search(r"([\d.]+) to ([\d.]+) times as fast\]", (ROOT / "README.md").read_text(encoding="utf-8"))
    ratios = [round(ratio, 1) for name, it in load().items() if name.startswith("train-") and (ratio := it.ratio())]
    if claim and any(not float(claim[1]) <= ratio <= float(claim[2]) for ratio in ratios):
        return f"README.md claims ratios of {claim[1]} to {claim[2]}; the table has {min(ratios)} to {max(ratios)}"
    return None
