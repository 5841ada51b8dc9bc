#!/usr/bin/env python3
"""Checks and measures the first NVIDIA GPU of this machine, and writes what it finds to OUT/record.json.

It needs neither Rust nor a network. The peers need PyTorch, and those of `features` also transformers and PEFT.
Nothing else should use the GPU meanwhile. A check that fails does not stop the others, and a part is stopped after
eight minutes. A later call adds to the record. docs/start/test-a-gpu.md has the rest.
"""

import argparse
import contextlib
import importlib.metadata
import multiprocessing
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

from comparisons.workspace import ROOT, Failure, neuroshard
from gpu.machine import Machine
from gpu.parts import PARTS
from gpu.record import Record, new_record
from gpu.session import Session
from gpu.table import tables
from peers import BINARY

PART_LIMIT_S = 480


def run_part(name: str, session: Session) -> None:
    os.setsid()
    PARTS[name](session)


def kill_all_of(leader: int) -> None:
    """Kills every process in the Unix session of `leader`."""
    for entry in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # The process has ended.
            if os.getsid(int(entry.name)) == leader:
                os.kill(int(entry.name), signal.SIGKILL)


def run_in_child(name: str, machine: Machine, path: Path, rounds: int) -> None:
    print(f"{name}: {PARTS[name].__doc__}", flush=True)
    started = time.monotonic()
    session = Session(machine, Record.load(path), path, rounds)
    child = multiprocessing.get_context("fork").Process(target=run_part, args=(name, session))
    child.start()
    try:
        child.join(PART_LIMIT_S)
        code = child.exitcode
    finally:
        child.kill()
        if child.pid:
            kill_all_of(child.pid)
        child.join()
    record = Record.load(path)
    record.parts[name] = {"date": time.strftime("%Y-%m-%d"), "program": program(), "peers": peer_versions(),
                          "took": f"{time.monotonic() - started:.0f} s"}
    record.checks.pop(f"part {name}", None)
    if code != 0:
        record.checks[f"part {name}"] = "FAILED: its time ran out" if code is None else "FAILED: it crashed"
    record.save(path)
    print(f"  {name} took {record.parts[name]['took']}", flush=True)


def program() -> str:
    """Its version, and in a bundle its commit."""
    commit = ROOT / "COMMIT"
    return neuroshard("--version").strip() + (f", commit {commit.read_text().strip()}" if commit.exists() else "")


def peer_versions() -> str:
    versions = []
    for package in "torch", "transformers", "peft":
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            versions.append(f"{package} {importlib.metadata.version(package)}")
    return ", ".join(versions)


def parse_arguments() -> argparse.Namespace:
    parts = "\n".join(f"  {name:<10}{part.__doc__}" for name, part in PARTS.items())
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"parts:\n{parts}",
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="default: all, in the order below")
    parser.add_argument("--out", type=Path, default=Path("gpu-check"), help="default: gpu-check")
    parser.add_argument("--work", type=Path, metavar="DIR",
                        help="keeps the dataset and the model for later calls, and needs 20 GB; default: temporary")
    parser.add_argument("--rounds", type=int, choices=range(1, 4), default=1, help="the turns of each side")
    parser.add_argument("--dry-run", action="store_true", help="at toy sizes on the CPU, which measures nothing")
    args = parser.parse_args()
    if unknown := set(args.parts) - set(PARTS):
        parser.error(f"there is no part {min(unknown)}; choose from {', '.join(PARTS)}")
    if not BINARY.is_file():
        parser.error(f"there is no {BINARY}; run `cargo build --release`, or set NEUROSHARD_BIN")
    for variable in "NEUROSHARD_KERNELS", "CUDA_FORCE_PTX_JIT":
        if os.environ.get(variable):
            parser.error(f"a record is about the program's own machine code; unset {variable}")
    return args


def check(args: argparse.Namespace, work: Path) -> Record:
    machine = Machine(work.absolute(), args.out.absolute() / "logs", args.dry_run)
    path = args.out.absolute() / "record.json"
    record = new_record(args.dry_run)
    if path.exists() and not Record.load(path).has_subject_of(record):
        raise Failure(f"{path} is about another GPU, driver or kernels; choose another --out")
    for directory in machine.work, machine.logs:
        directory.mkdir(parents=True, exist_ok=True)
    if not path.exists():
        record.save(path)
    # The self-test must not rely on an earlier pass.
    os.environ.update(XDG_CACHE_HOME=str(machine.fresh("cache")), HF_HUB_OFFLINE="1", HF_HUB_DISABLE_PROGRESS_BARS="1")
    if args.dry_run:
        # On busy cores, PyTorch's threads would mostly wait for each other.
        os.environ["OMP_NUM_THREADS"] = "1"
    for name in args.parts or PARTS:
        run_in_child(name, machine, path, args.rounds)
    return Record.load(path)


def main() -> None:
    args = parse_arguments()
    for number in signal.SIGTERM, signal.SIGHUP:
        # Under nohup, SIGHUP stays ignored.
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
            record = check(args, args.work or Path(temporary))
    except (Failure, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
    print(f"\n{tables(record)}\nThe record is {args.out / 'record.json'}.")
    if failures := record.checks_that("FAILED"):
        sys.exit(f"FAILED: {', '.join(failures)}; the logs are in {args.out / 'logs'}")


if __name__ == "__main__":
    main()
