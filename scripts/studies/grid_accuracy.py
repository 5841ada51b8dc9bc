#!/usr/bin/env python3
"""Checks the determinism and the loss of the grid profile (docs/evidence/benchmarks.md).

    grid_accuracy.py PROGRAM WORK bits DATASET
    grid_accuracy.py PROGRAM WORK loss DATASET

The defaults are the full sizes. WORK keeps finished runs and checkpoints, so the same command
resumes; use a new WORK for other data or a changed arithmetic. Exits with 1 if a limit is missed.
"""
import argparse
import json
import os
import re
import statistics
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FULL_SIZES = {"steps": 100, "seq_len": 300, "tokens": 20_000_000, "seeds": 5}
LEVELS = ["portable", "avx2", "avx512", "amx", "neon", "bfmmla"]
# Emulated by the stand-in driver (scripts/cuda/build-standin.sh).
GPUS = ["a100", "h100"]
MAX_GAP_NATS = 0.005


def run(args, name, *command, sets=(), env=None):
    """The output of the program, from WORK/NAME.out if it has succeeded before."""
    kept = args.work / f"{name}.out"
    if not kept.exists():
        words = [args.program, *command, *(f"--set={setting}" for setting in sets)]
        done = subprocess.run(words, capture_output=True, text=True, check=True, env=env)
        kept.write_text(done.stdout)
    return kept.read_text()


def train(args, name, sets, env=None):
    """Trains `nano` in WORK/NAME."""
    shared = [f"data.dir={args.dataset}", "model.preset=nano", "device.kind=cpu",
              "train.eval_every=0", "train.keep_checkpoints=1"]
    return run(args, name, "train", "--out", args.work / name, "--resume-or-start", sets=shared + sets,
               env=env)


def bits(args):
    """One state hash over the levels of this CPU, GPUs, threads and micro-batches."""
    hashes = []
    for level in LEVELS + GPUS:
        threads, micro_batch = [(1, 4), (2, 1), (3, 2)][len(hashes) % 3]
        sets = ["numerics.profile=grid", f"train.steps={args.steps}", f"train.seq_len={args.seq_len}",
                "train.batch_sequences=4", "parallel.shards=1", "train.eval_sequences=0",
                f"device.threads={threads}", f"train.micro_batch_sequences={micro_batch}"]
        env = dict(os.environ)
        if level in GPUS:
            sets += ["device.kind=cuda", "device.self_test=false"]
            env.update(STANDIN_GPU=level, LD_LIBRARY_PATH=str(ROOT / "target/emulator/standin"))
        else:
            sets.append(f"device.level={level}")
        if args.width:
            sets += [f"model.width={args.width}", f"model.ffn={2 * args.width}", "model.layers=1",
                     "model.heads=2", "model.kv_heads=1", "model.head_dim=16"]
        try:
            out = train(args, f"bits-{args.steps}-{args.seq_len}-{args.width}-{level}", sets, env)
        except subprocess.CalledProcessError as error:
            if "device.level" not in error.stderr:
                raise
            print(f"{level}: not on this CPU")
            continue
        hashes.append(re.search(r"state hash +(\w+)", out)[1])
        print(f"{level}, {threads} threads, micro-batch {micro_batch}: {hashes[-1]}")
    return len(hashes) > 1 and len(set(hashes)) == 1


def compare_losses(args, held_out_loss):
    """Whether the mean excess of `held_out_loss(profile, seed)` over f32 is within the limit."""
    gaps = []
    for seed in range(args.first_seed, args.seeds + 1):
        grid = held_out_loss("grid", seed)
        f32 = held_out_loss("f32", seed)
        gaps.append(grid - f32)
        print(f"seed {seed}: f32 {f32:.4f}, grid {grid:.4f}, gap {gaps[-1]:+.4f}", flush=True)
    error = statistics.stdev(gaps) / len(gaps) ** 0.5 if len(gaps) > 1 else float("nan")
    print(f"mean gap {statistics.mean(gaps):+.4f} nats, standard error {error:.4f}")
    return statistics.mean(gaps) < MAX_GAP_NATS


def loss(args):
    """`nano` from scratch, with Muon."""
    def held_out_loss(profile, seed):
        name = f"loss-{args.tokens}-{profile}-{seed}"
        train(args, name, [f"train.tokens={args.tokens}", f"run.seed={seed}",
                           f"numerics.profile={profile}", f"device.threads={args.threads}",
                           "train.eval_sequences=256"])
        records = map(json.loads, (args.work / name / "metrics.jsonl").read_text().splitlines())
        return [record for record in records if record["kind"] == "eval"][-1]["loss"]

    return compare_losses(args, held_out_loss)


def main():
    checks = {check.__name__: check for check in (bits, loss)}
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("program")
    parser.add_argument("work", type=lambda path: Path(path).resolve())
    parser.add_argument("check", choices=checks)
    parser.add_argument("dataset", type=lambda path: Path(path).resolve())
    for size, full in FULL_SIZES.items():
        parser.add_argument("--" + size.replace("_", "-"), type=int, default=full,
                            help=f"default: {full}")
    parser.add_argument("--first-seed", type=int, default=1, help="skip the seeds before it")
    parser.add_argument("--width", type=int, default=0, help="bits: one layer of this width")
    parser.add_argument("--threads", type=int, default=0, help="default: one per core")
    args = parser.parse_args()
    if args.first_seed > args.seeds:
        parser.error("--first-seed must be at most --seeds")
    args.work.mkdir(parents=True, exist_ok=True)
    try:
        is_within = checks[args.check](args)
    except subprocess.CalledProcessError as error:
        sys.exit(f"{' '.join(map(str, error.cmd))} failed:\n{error.stderr}")
    print("within the limits" if is_within else "OUTSIDE the limits")
    is_smaller = any(getattr(args, size) < full for size, full in FULL_SIZES.items())
    if args.width or args.first_seed > 1 or is_smaller:
        print("This run was reduced, so it says less than one of full size.")
    sys.exit(0 if is_within else 1)


if __name__ == "__main__":
    main()
