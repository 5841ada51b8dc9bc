#!/usr/bin/env python3
"""Is a model that grows better than one of a fixed size, for the same FLOPs? Prints a table of held-out losses.

    neuroshard prepare FOLDER --out books512 --vocab-size 512
    scripts/studies/growth.py books512 [--program target/release/neuroshard] [--out runs/growth] [--arms ARM ...]

An ARM is a number of layers, such as 8, or a growth: 4-8@50 has 4 layers for the first 50% of the FLOPs, and then 8.
Each arm gets the learning rate that is best for it with the first seed. Finished runs are not repeated, so the
script can be interrupted and restarted, also with other arms.
"""

import argparse
import concurrent.futures
import json
import pathlib
import re
import shutil
import statistics
import subprocess
import sys

ARMS = ["4-8@50", "8", "4", "2", "6"]
MODEL = ["width=64", "heads=4", "kv_heads=2", "head_dim=16", "ffn=192", "vocab=512"]
SEQUENCES, SEQ_LEN = 4, 64  # of a step
FIRST_RATE = 4e-3


def neuroshard(command, *settings, parent=None):
    words = [word for setting in settings for word in ("--set", setting)]
    words += ["--from", parent] if parent else []
    done = subprocess.run([args.program, command, *words], capture_output=True, text=True)
    return done.stdout if done.returncode == 0 else sys.exit(done.stderr)


def steps_for(flops, layers):
    """As many steps as a model can do with these FLOPs."""
    text = subprocess.check_output([args.program, "plan", "--memory=80GB", "--json", *(f"--set={s}" for s in model(layers))])
    per_token = json.loads(text)["model"]["flops_per_token"]
    return round(flops / per_token / SEQUENCES / SEQ_LEN)


def model(layers):
    return [f"model.{setting}" for setting in MODEL] + [f"model.layers={layers}", f"train.seq_len={SEQ_LEN}"]


def plan(arm):
    """The number of steps, the settings of the first run, and those of the grown run, if there is one."""
    first, last, percent = re.fullmatch(r"(\d+)(?:-(\d+)@(\d+))?", arm).groups()
    decay = steps_for(args.flops / 5, last or first)
    if last:
        before = steps_for(args.flops * int(percent) / 100, first)
        steps = before + steps_for(args.flops * (100 - int(percent)) / 100, last)
        # There is always an evaluation before the growth. This adds one after the next step.
        ending = [f"train.stop_after={before}"]
        growth = [f"model.layers={last}", f"train.eval_every={before + 1}"]
    else:
        steps, ending, growth = steps_for(args.flops, first), [], []
    return steps, [*model(first), *ending, f"train.steps={steps}", f"optim.decay_steps={decay}"], growth


def losses(arm, rate, seed):
    """The held-out losses of a run, in order. Trains, if that was not done before."""
    steps, settings, growth = plan(arm)
    run = args.out / f"{arm}-{rate:g}-{seed}"
    grown = args.out / f"{run.name}-grown"

    def evaluations():
        logs = [it / "metrics.jsonl" for it in (run, grown)]
        lines = [line for log in logs if log.exists() for line in log.read_text().splitlines()]
        return {line["step"]: line["loss"] for line in map(json.loads, lines) if line["kind"] == "eval"}

    if steps not in evaluations():
        for it in (run, grown):
            shutil.rmtree(it, ignore_errors=True)
        neuroshard("train", *settings, f"run.dir={run}", f"run.seed={seed}", f"data.dir={args.data}",
                   f"train.batch_sequences={SEQUENCES}", "train.eval_sequences=512", "train.checkpoint_every=0",
                   f"optim.lr={rate}", "optim.schedule=wsd", "optim.warmup_steps=100", "parallel.shards=1",
                   "train.eval_every=0", "device.threads=1")
        if growth:
            neuroshard("train", *growth, f"run.dir={grown}", parent=run)
    return list(evaluations().values())


def best_rate(arm):
    """Doubles or halves the learning rate for as long as this helps."""
    rate, before = FIRST_RATE, None
    while rate != before:
        rate, before = min((rate, rate / 2, rate * 2), key=lambda one: losses(arm, one, 1)[-1]), rate
    return rate


def row(arm):
    rate = best_rate(arm)
    runs = [losses(arm, rate, seed) for seed in range(1, args.seeds + 1)]
    last = [run[-1] for run in runs]
    growth = ", ".join(f"{run[0]:.3f} {run[1]:.3f}" for run in runs if len(run) > 1)
    return (f"| {arm} | {plan(arm)[0]} | {rate:g} | {statistics.mean(last):.3f} | {min(last):.3f} to {max(last):.3f} "
            f"| {growth} |")


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("data", type=pathlib.Path)
parser.add_argument("--arms", nargs="+", metavar="ARM", default=ARMS)
parser.add_argument("--program", default="target/release/neuroshard")
parser.add_argument("--out", type=pathlib.Path, default="runs/growth")
parser.add_argument("--flops", type=float, default=1e12, help="budget of each run")
parser.add_argument("--seeds", type=int, default=3)
parser.add_argument("--jobs", type=int, default=1, help="arms that train at the same time, each on one core")
args = parser.parse_args()

print("| arm | steps | learning rate | held-out loss, mean | least to greatest | before, after the growth |")
print("|---|--:|--:|--:|--:|---|", flush=True)
with concurrent.futures.ThreadPoolExecutor(args.jobs) as pool:
    for line in pool.map(row, args.arms):
        print(line, flush=True)
