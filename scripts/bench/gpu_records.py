#!/usr/bin/env python3
"""Keeps the hardware records in docs/evidence/gpus.json, and their section of docs/evidence/benchmarks.md.

    scripts/bench/gpu_records.py add RECORD   takes in what gpu_check.py has written, and writes the section
    scripts/bench/gpu_records.py write        writes the section, which names the kernels that have changed since
    scripts/bench/gpu_records.py check        fails if the section is stale, or if this CPU does not repeat a run

NEUROSHARD_BIN names the program, which needs its kernels. The default is the release build.
"""

import argparse
import html
import json
import re
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path

from comparisons.page import PAGE
from comparisons.workspace import ROOT, Failure
from gpu.bits import expect_equal, train_on_cpu
from gpu.machine import Machine
from gpu.parts import PARTS
from gpu.record import PASSED, Record, program_kernels, to_text
from gpu.sizes import REAL
from gpu.table import tables

RECORDS = ROOT / "docs/evidence/gpus.json"
SECTION = re.compile(r"(?<=<!-- gpu_records.py writes from here -->\n).*(?=<!-- to here -->)", re.DOTALL)
MAX_NAMED_KERNELS = 8


def load_all() -> list[Record]:
    return [Record.from_json(fields) for fields in json.loads(RECORDS.read_bytes())]


def check_is_complete(record: Record) -> None:
    """It must have this version's short runs, which also keeps a stranger's record from choosing what `train` does."""
    if "first" not in record.parts or not record.kernels:
        raise Failure("the record lacks the part `first` on a real GPU")
    arguments = {name: run.get("arguments") for name, run in record.runs.items()}
    if arguments != REAL.short_runs or any(record.checks.get(f"run {name}") != PASSED for name in arguments):
        raise Failure("the record lacks a short run of this version, or one has failed; please open an issue with it")
    if not all(width.isdigit() and rate for rates in record.flops_per_s.values() for width, rate in rates.items()):
        raise Failure("the record's flops_per_s is damaged")


def add(path: Path) -> None:
    """It replaces an earlier record of the same model of GPU."""
    record = Record.load(path)
    check_is_complete(record)
    records = sorted({it.gpu: it for it in [*load_all(), record]}.values(), key=lambda it: it.gpu)
    page = page_with(records)
    repeat_runs([record])
    RECORDS.write_text(to_text(list(map(asdict, records))))
    PAGE.write_text(page, encoding="utf-8")


def describe_changes(record: Record, kernels: dict[str, dict[str, str]]) -> str:
    if record.architecture not in kernels:
        raise Failure(f"the program has no kernels for {record.architecture}; run scripts/setup-cuda.sh and build")
    changed = [name for name, code in kernels[record.architecture].items() if record.kernels.get(name) != code]
    if not changed:
        return "No kernel has changed since."
    others = f", and {len(changed) - MAX_NAMED_KERNELS} more" if len(changed) > MAX_NAMED_KERNELS else ""
    names = ", ".join(f"`{name}`" for name in changed[:MAX_NAMED_KERNELS])
    return f"**These kernels have changed since, and have not run on it:** {names}{others}."


def describe_checks(record: Record) -> str:
    sentences = [f"{len(record.checks_that(PASSED))} checks passed."]
    others = {"**Failed:**": record.checks_that("FAILED"), "Skipped:": record.checks_that("skipped"),
              "Parts that have not run:": [name for name in PARTS if name not in record.parts]}
    sentences += [f"{label} {', '.join(f'`{name}`' for name in names)}." for label, names in others.items() if names]
    return " ".join(sentences)


def describe(record: Record, kernels: dict[str, dict[str, str]]) -> str:
    try:
        last = max(record.parts.values(), key=lambda part: part["date"])
        text = (f"### {record.gpu}\n\n{tables(record)}\n[The record]({RECORDS.name}) is from {last['date']}, "
                f"with driver {record.driver}, and {last['peers'] or 'no peer'}.\n"
                f"{describe_checks(record)} {describe_changes(record, kernels)}\n")
    except (LookupError, TypeError, ValueError, ArithmeticError) as error:
        raise Failure(f"the record of {record.gpu} is damaged: {error!r}") from None
    return html.escape(text, quote=False)


def page_with(records: list[Record]) -> str:
    kernels = program_kernels()
    described = "\n".join(describe(record, kernels) for record in records)
    section = "\n" + (described or "**No GPU has a record yet.**\n") + "\n"
    page, found = SECTION.subn(lambda _: section, PAGE.read_text(encoding="utf-8"))
    if not found:
        raise Failure(f"{PAGE} has no section for the records")
    return page


def repeat_runs(records: list[Record]) -> None:
    """Most runs are the same in all records, and are repeated once."""
    hashes: dict[str, str] = {}
    with tempfile.TemporaryDirectory() as temporary:
        machine = Machine(Path(temporary), Path(temporary), is_dry=True)
        for record in records:
            for name, run in record.runs.items():
                arguments = run["arguments"]
                try:
                    hashes[arguments] = hashes.get(arguments) or train_on_cpu(machine, "run", arguments)
                    expect_equal(hashes[arguments], run.get("state_hash", "nothing"), "in the record")
                except Failure as failure:
                    log = machine.log("run-cpu").read_text() if machine.log("run-cpu").exists() else ""
                    raise Failure(f"{record.gpu}, run {name}: {failure}\n{log}") from None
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
        elif args.action == "write":
            PAGE.write_text(page_with(load_all()), encoding="utf-8")
        elif page_with(load_all()) != PAGE.read_text(encoding="utf-8"):
            raise Failure(f"a kernel or a record has changed; run `{sys.argv[0]} write`, and commit {PAGE.name}")
        else:
            repeat_runs(load_all())
    except (Failure, OSError, ValueError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
