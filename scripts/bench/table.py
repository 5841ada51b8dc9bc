#!/usr/bin/env python3
"""Times every feature beside its fastest peer, and writes the table in docs/evidence/benchmarks.md.

    cargo build --release && pip install torch transformers peft tiktoken gigatoken
    scripts/bench/table.py --books DIR --llama DIR [--quick] [BENCHMARK...]

Nothing else should run meanwhile. Each result is written as soon as it is measured, and the others stay as they
are. A benchmark that fails does not stop the rest. docs/evidence/benchmarks.md has the method.

NEUROSHARD_BIN names the program; the default is the release build. All sides use every core that this process may
use, so limit them with taskset. torch.compile needs g++. A llama.cpp without this CPU's SIMD is refused, as is a
PyTorch for x86 without MKL: conda-forge's packages can be both.
"""

import argparse
import contextlib
import importlib
import multiprocessing
import os
import sys
import tempfile
import time
from pathlib import Path

from comparisons import page
from comparisons.catalog import ORDER, ROW_OF
from comparisons.timing import Result, interleave
from comparisons.workspace import MODEL, THREADS, Failure, Workspace
from peers import BINARY, cpu

ROUNDS = 5
QUICK_ROUNDS = 3


def measure(name: str, args: argparse.Namespace) -> None:
    row = ROW_OF[name]
    benchmark = row.benchmarks[name]
    rounds = (1 if benchmark.is_slow else QUICK_ROUNDS) if args.quick else ROUNDS
    result = Result(benchmark.label, row.unit, f"{cpu().name}, {THREADS} cores", time.strftime("%Y-%m-%d"))
    with tempfile.TemporaryDirectory() as temp:
        space = Workspace(Path(temp), sorted(args.books.glob("*.txt")), args.llama, args.model)
        try:
            with contextlib.contextmanager(benchmark.sides)(space) as sides:
                interleave(sides, rounds, result)
        except Failure as failure:
            sys.exit(f"{name}: {failure}")
    page.write(name, result)
    for side, samples in result.samples.items():
        print(f"  {side}: {', '.join(map(page.format_value, samples))} {row.unit}")
    print(f"  {page.format_ratios([result]) or 'no peer'}; other work took {result.taken_by_others:.0%} of the cores")


def measure_in_child(name: str, args: argparse.Namespace) -> bool:
    """Whether it succeeded. Neither a crash nor PyTorch's state reaches the next benchmark."""
    print(name, flush=True)
    started = time.perf_counter()
    child = multiprocessing.get_context("fork").Process(target=measure, args=(name, args))
    child.start()
    child.join()
    print(f"  {'FAILED after' if child.exitcode else 'written, in'} {time.perf_counter() - started:.0f} s", flush=True)
    return child.exitcode == 0


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="BENCHMARK", help=f"default: {', '.join(ORDER)}")
    parser.add_argument("--books", type=Path, required=True, metavar="DIR", help="has long texts in .txt files")
    parser.add_argument("--llama", type=Path, metavar="DIR", help="has llama-server and llama-quantize")
    parser.add_argument("--model", type=Path, metavar="DIR", help=f"has {MODEL}; default: download it")
    parser.add_argument("--quick", action="store_true",
                        help=f"run each side {QUICK_ROUNDS} times instead of {ROUNDS}, and the slowest benchmarks once")
    args = parser.parse_args()
    if unknown := set(args.names) - set(ORDER):
        parser.error(f"there is no benchmark {min(unknown)}; choose from {', '.join(ORDER)}")
    if not BINARY.is_file():
        parser.error(f"there is no {BINARY}; run `cargo build --release`, or set NEUROSHARD_BIN")
    if not any(args.books.glob("*.txt")):
        parser.error(f"there is no .txt file in {args.books}")
    if args.llama and not (args.llama / "llama-server").is_file():
        parser.error(f"there is no llama-server in {args.llama}")
    return args


def main() -> None:
    args = parse_arguments()
    # The libraries read these when they are imported.
    os.environ.update(OMP_NUM_THREADS=str(THREADS), MKL_NUM_THREADS=str(THREADS), RAYON_NUM_THREADS=str(THREADS),
                      TRANSFORMERS_VERBOSITY="error", HF_HUB_DISABLE_PROGRESS_BARS="1")
    # This takes seconds, so the children inherit it. A benchmark that needs a missing library says so itself.
    with contextlib.suppress(ImportError):
        importlib.import_module("transformers.models.llama.modeling_llama")
    failed = [name for name in args.names or ORDER if not measure_in_child(name, args)]
    if warning := page.check_readme():
        print(warning, file=sys.stderr)
    if failed:
        sys.exit(f"not measured: {' '.join(failed)}")


if __name__ == "__main__":
    main()
