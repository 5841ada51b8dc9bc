#!/usr/bin/env python3
"""Compares the start-up time and the peak memory of `neuroshard chat` with llama.cpp's in f16.

    cargo build --release && cargo xtask require llama-cpp
    scripts/bench/first_token.py FOLDER --llama path/to/llama-completion

FOLDER is a Hugging Face model. Both sides continue the same prompt greedily, in alternating rounds, with the
model's file in the page cache. The time runs from the start of the process to the first generated character. Peak
memory is the largest resident set, which includes the pages of a mapped file. llama.cpp gets a context that is just
long enough and skips its warm-up, which both favor it. conda-forge's build has no AVX, so its pass over the prompt is
slow, which favors us; build it for this machine before you quote the ratio of the times.
"""

import argparse
import os
import pathlib
import statistics
import subprocess
import tempfile
import time

PROMPT = "It was a bright cold day in April, and the"


def measure(command):
    """The seconds until `command` prints more than the prompt, its CPU-seconds, and its peak memory in MiB."""
    with tempfile.TemporaryFile() as log:
        started = time.perf_counter()
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log)
        printed = b""
        seconds = None
        while piece := process.stdout.read1():
            printed += piece
            if seconds is None and len(printed.strip()) > len(PROMPT):
                seconds = time.perf_counter() - started
        _, status, usage = os.wait4(process.pid, 0)
        if status != 0 or seconds is None:
            log.seek(0)
            raise SystemExit(f"{command[0]} failed or generated nothing:\n{log.read().decode(errors='replace')}")
    return seconds, usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", metavar="FOLDER", type=pathlib.Path)
    parser.add_argument("--neuroshard", default=f"{os.environ.get('CARGO_TARGET_DIR', 'target')}/release/neuroshard")
    parser.add_argument("--llama", default="llama-completion")
    parser.add_argument("--threads", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--tokens", type=int, default=16)
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as temp:
        gguf = pathlib.Path(temp) / "f16.gguf"
        subprocess.run([args.neuroshard, "export", args.model, gguf, "--dtype", "f16"], check=True,
                       stdout=subprocess.DEVNULL)
        commands = {
            "NeuroShard": [args.neuroshard, "chat", args.model, PROMPT, "--raw", "--temperature=0",
                           f"--tokens={args.tokens}", "--set=device.kind=cpu", f"--set=device.threads={args.threads}"],
            "llama.cpp": [args.llama, "-m", gguf, "-p", PROMPT, "-no-cnv", "--temp", "0", "-n", str(args.tokens),
                          "-c", str(args.tokens + 64), "--no-warmup", "-t", str(args.threads)],
        }
        rounds = {side: [] for side in commands}
        for _ in range(1 + args.rounds):
            for side, command in commands.items():
                rounds[side].append(measure(command))
    # The first round fills the page cache.
    medians = {side: [statistics.median(column) for column in zip(*found[1:])] for side, found in rounds.items()}
    print(f"{args.model.name}, {args.threads} threads, medians of {args.rounds} alternating rounds\n")
    print(f"| | first token, s | CPU-seconds for {args.tokens} tokens | peak memory, MiB |\n|---|--:|--:|--:|")
    for side, (seconds, cpu_seconds, memory) in medians.items():
        print(f"| {side} | {seconds:.2f} | {cpu_seconds:.2f} | {memory:.0f} |")
    print("| ratio |", " | ".join(f"{ours / theirs:.2f}" for ours, theirs in zip(*medians.values())), "|")


main()
