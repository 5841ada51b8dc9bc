#!/usr/bin/env python3
"""Keeps the hardware records in docs/evidence/gpus, and their section of docs/evidence/benchmarks.md.

    scripts/bench/gpu_records.py add RECORD   takes in what gpu_check.py has written, and writes the section
    scripts/bench/gpu_records.py write        writes the section, which names the kernels that have changed since
    scripts/bench/gpu_records.py check        fails if the section is stale, or if this CPU does not repeat a run

NEUROSHARD_BIN names the program, which needs its kernels. The default is the release build.
"""

import argparse
import re
import sys
import tempfile
from pathlib import Path

from comparisons.page import PAGE
from comparisons.workspace import ROOT, Failure
from gpu.bits import expect_equal, train_on_cpu
from gpu.machine import Machine
from gpu.record import PASSED, Record, program_kernels
from gpu.table import tables

RECORDS = ROOT / "docs/evidence/gpus"
SECTION = re.compile(r"(?<=<!-- gpu_records.py writes from here -->\n).*(?=<!-- to here -->)", re.DOTALL)
MAX_NAMED_KERNELS = 8


def load_all() -> dict[Path, Record]:
    return {path: Record.load(path) for path in sorted(RECORDS.glob("*.json"))}


def add(path: Path) -> None:
    record = Record.load(path)
    if not record.kernels or not record.runs:
        raise Failure(f"{path} lacks the part `first` on a real GPU")
    RECORDS.mkdir(exist_ok=True)
    record.save(RECORDS / f"{'-'.join(re.findall('[a-z0-9]+', record.gpu.lower()))}.json")


def describe_changes(record: Record, kernels: dict[str, dict[str, str]]) -> str:
    if record.architecture not in kernels:
        raise Failure(f"the program has no kernels for {record.architecture}; run scripts/setup-cuda.sh and build")
    changed = [name for name, code in kernels[record.architecture].items() if record.kernels.get(name) != code]
    if not changed:
        return "No kernel has changed since."
    others = f", and {len(changed) - MAX_NAMED_KERNELS} more" if len(changed) > MAX_NAMED_KERNELS else ""
    names = ", ".join(f"`{name}`" for name in changed[:MAX_NAMED_KERNELS])
    return f"**These kernels have changed since, and have not run on it:** {names}{others}."


def describe(path: Path, record: Record, kernels: dict[str, dict[str, str]]) -> str:
    last = max(record.parts.values(), key=lambda part: part["date"])
    unpassed = [f"`{name}`" for name, outcome in record.checks.items() if outcome != PASSED]
    checks = f"These checks failed or were skipped: {', '.join(unpassed)}." if unpassed else "All checks passed."
    return (f"### {record.gpu}\n\n{tables(record)}\n[The record]({path.relative_to(PAGE.parent)}) is from "
            f"{last['date']}, with driver {record.driver}, and {last['peers'] or 'no peer'}.\n"
            f"{checks} {describe_changes(record, kernels)}\n")


def current_page() -> str:
    kernels = program_kernels()
    section = "".join(f"\n{describe(path, record, kernels)}" for path, record in load_all().items()) + "\n"
    page, found = SECTION.subn(lambda _: section, PAGE.read_text(encoding="utf-8"))
    if not found:
        raise Failure(f"{PAGE} has no section for the records")
    return page


def repeat_runs() -> None:
    """Most runs are the same in all records, and are repeated once."""
    hashes: dict[str, str] = {}
    with tempfile.TemporaryDirectory() as temporary:
        machine = Machine(Path(temporary), Path(temporary), is_dry=True)
        for path, record in load_all().items():
            for name, run in record.runs.items():
                arguments = run["arguments"]
                try:
                    hashes[arguments] = hashes.get(arguments) or train_on_cpu(machine, "run", arguments)
                    expect_equal(hashes[arguments], run["state_hash"], "in the record")
                except Failure as failure:
                    raise Failure(f"{path.name}, run {name}: {failure}\n{machine.log('run-cpu').read_text()}") from None
                print(f"{record.gpu}, run {name}: this CPU gives {run['state_hash']} too", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    actions = parser.add_subparsers(dest="action", required=True)
    actions.add_parser("add").add_argument("record", type=Path)
    actions.add_parser("write")
    actions.add_parser("check")
    args = parser.parse_args()
    try:
        if args.action == "add":
            add(args.record)
        if args.action != "check":
            PAGE.write_text(current_page(), encoding="utf-8")
        elif current_page() != PAGE.read_text(encoding="utf-8"):
            raise Failure(f"a kernel or a record has changed; run `{sys.argv[0]} write`, and commit {PAGE.name}")
        else:
            repeat_runs()
    except (Failure, OSError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
