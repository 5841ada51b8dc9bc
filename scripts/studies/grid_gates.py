#!/usr/bin/env python3
"""The quality gates of the grid profile (docs/explanation/grid-arithmetic.md).

    grid_gates.py PROGRAM WORK bits DATASET
    grid_gates.py PROGRAM WORK gradients MODEL_FOLDER TEXT_FILE     (needs NumPy)
    grid_gates.py PROGRAM WORK loss DATASET
    grid_gates.py PROGRAM WORK federation DATASET                   (a vocabulary of 512)

The defaults are the full sizes. WORK keeps finished runs and checkpoints, so the same command
resumes; use a new WORK for other data or a changed arithmetic. Exits with 1 if a limit is missed.
"""
import argparse
import json
import re
import shutil
import statistics
import subprocess
import sys
from pathlib import Path

SCENARIO = Path(__file__).resolve().parents[2] / "docs/scenarios/short-rounds.toml"
FULL_SIZES = {"steps": 100, "seq_len": 512, "tokens": 20_000_000, "inner_steps": 1000, "seeds": 5}
LEVELS = ["portable", "avx2", "avx512", "avx512bf16", "amx", "neon"]
MAX_GAP_NATS = 0.005


def run(args, name, *command, sets=()):
    """The output of the program, from WORK/NAME.out if it has succeeded before."""
    kept = args.work / f"{name}.out"
    if not kept.exists():
        words = [args.program, *command, *(f"--set={setting}" for setting in sets)]
        done = subprocess.run(words, capture_output=True, text=True, check=True)
        kept.write_text(done.stdout)
    return kept.read_text()


def train(args, name, sets):
    """Trains `nano` in WORK/NAME."""
    shared = [f"data.dir={args.inputs[0]}", "model.preset=nano", "device.kind=cpu",
              "train.eval_every=0", "train.keep_checkpoints=1"]
    return run(args, name, "train", args.work / name, "--resume-or-start", sets=shared + sets)


def bits(args):
    """Gate 1: one state hash over the levels of this CPU, threads and micro-batch sizes."""
    hashes = []
    for level in LEVELS:
        threads, micro_batch = [(1, 4), (2, 1), (3, 2)][len(hashes) % 3]
        sets = ["numerics.profile=grid", f"train.steps={args.steps}", "train.seq_len=300",
                "train.batch_sequences=4", "parallel.shards=1", "train.eval_sequences=0",
                f"device.level={level}", f"device.threads={threads}",
                f"train.micro_batch_sequences={micro_batch}"]
        if args.width:
            sets += [f"model.width={args.width}", f"model.ffn={2 * args.width}", "model.layers=1",
                     "model.heads=2", "model.kv_heads=1", "model.head_dim=16"]
        try:
            out = train(args, f"bits-{args.steps}-{args.width}-{level}", sets)
        except subprocess.CalledProcessError as error:
            if "device.level" not in error.stderr:
                raise
            print(f"{level}: not on this CPU")
            continue
        hashes.append(re.search(r"state hash +(\w+)", out)[1])
        print(f"{level}, {threads} threads, micro-batch {micro_batch}: {hashes[-1]}")
    return len(hashes) > 1 and len(set(hashes)) == 1


def gradient(args, profile, seed):
    """The block matrices' gradients for one sequence: AdamW's first moments after one step."""
    import numpy as np

    model, text = args.inputs
    data = args.work / f"text-{model.name}"
    run(args, data.name, "data", "prepare", text, "--tokenizer", model / "tokenizer.json",
        "--out", data)
    name = f"gradient-{model.name}-{args.seq_len}-{profile}-{seed}"
    folder = args.work / name
    kept = args.work / f"{name}.npz"
    if not kept.exists():
        sets = [f"data.dir={data}", f"numerics.profile={profile}", f"run.seed={seed}",
                f"train.seq_len={args.seq_len}", "train.batch_sequences=1", "train.steps=1",
                "train.eval_sequences=0", "optim.kind=adamw", "optim.clip=1e9",
                "device.kind=cpu", f"device.threads={args.threads}"]
        run(args, f"{name}-import", "import", "--hf", model, "--out", folder, sets=sets)
        run(args, name, "train", folder, "--resume")
        file = np.memmap(folder / "checkpoints/00000001/optimizer.safetensors", mode="r")
        start = 8 + int(file[:8].view("<u8")[0])
        matrices = {key: file[start:][slice(*tensor["data_offsets"])].view("<f4")
                    for key, tensor in json.loads(bytes(file[8:start])).items()
                    if key.startswith("first_moment.blocks.") and len(tensor["shape"]) == 2}
        np.savez(folder / "gradient.npz", **matrices)
        (folder / "gradient.npz").rename(kept)
        shutil.rmtree(folder)
    return np.load(kept)


def gradient_errors(exact, rounded):
    """The median error, lowest cosine and shared error of the gradients of two sequences."""
    errors, cosines, shared = [], [], []
    for key in exact[0]:
        a, b, rounded_a, rounded_b = (each[key].astype("f8") for each in exact + rounded)
        want = a + b
        got = rounded_a + rounded_b
        errors.append(((got - want) @ (got - want) / (want @ want)) ** 0.5)
        cosines.append(got @ want / ((got @ got) * (want @ want)) ** 0.5)
        shared.append((rounded_a - a) @ (rounded_b - b) / (a @ b))
    return statistics.median(errors), min(cosines), abs(statistics.median(shared)) ** 0.5


def gradients(args):
    """Gate 2: the gradients of a pretrained model, against those in f32."""
    exact = [gradient(args, "f32", seed) for seed in (1, 2)]
    results = {}
    for profile in ["bf16", "grid", *args.also]:
        rounded = [gradient(args, profile, seed) for seed in (1, 2)]
        results[profile] = error, cosine, shared = gradient_errors(exact, rounded)
        print(f"{profile}: median error {error:.2%}, lowest cosine {cosine:.4f}, "
              f"shared error {shared:.1%}", flush=True)
    error, cosine, shared = results["grid"]
    return error <= 2.5 * results["bf16"][0] and cosine > 0.98 and shared < 0.05


def compare_losses(args, held_out_loss):
    """Whether the mean excess of `held_out_loss(profile, seed)` over bf16 is within the limit."""
    gaps = []
    for seed in range(1, args.seeds + 1):
        grid = held_out_loss("grid", seed)
        bf16 = held_out_loss("bf16", seed)
        gaps.append(grid - bf16)
        print(f"seed {seed}: bf16 {bf16:.4f}, grid {grid:.4f}, gap {gaps[-1]:+.4f}", flush=True)
    error = statistics.stdev(gaps) / len(gaps) ** 0.5 if len(gaps) > 1 else float("nan")
    print(f"mean gap {statistics.mean(gaps):+.4f} nats, standard error {error:.4f}")
    return statistics.mean(gaps) < MAX_GAP_NATS


def loss(args):
    """Gate 3: `nano` from scratch, with Muon."""
    def held_out_loss(profile, seed):
        name = f"loss-{args.tokens}-{profile}-{seed}"
        train(args, name, [f"train.tokens={args.tokens}", f"run.seed={seed}",
                           f"numerics.profile={profile}", f"device.threads={args.threads}",
                           "train.eval_sequences=256"])
        records = map(json.loads, (args.work / name / "metrics.jsonl").read_text().splitlines())
        return [record for record in records if record["kind"] == "eval"][-1]["loss"]

    return compare_losses(args, held_out_loss)


def federation(args):
    """Gate 3: four members that exchange the signs of their updates."""
    def held_out_loss(profile, seed):
        sets = [f"data.dir={args.inputs[0]}", f"train.steps={args.inner_steps}",
                f"numerics.profile={profile}"]
        out = run(args, f"federation-{args.inner_steps}-{profile}-{seed}", "simulate", SCENARIO,
                  f"--seeds={seed}", f"--threads={args.threads}", sets=sets)
        return float(re.search(r"held-out loss (\S+)", out)[1])

    return compare_losses(args, held_out_loss)


def main():
    gates = {gate.__name__: gate for gate in (bits, gradients, loss, federation)}
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("program")
    parser.add_argument("work", type=lambda path: Path(path).resolve())
    parser.add_argument("gate", choices=gates)
    parser.add_argument("inputs", type=lambda path: Path(path).resolve(), nargs="+")
    for size, full in FULL_SIZES.items():
        parser.add_argument("--" + size.replace("_", "-"), type=int, default=full,
                            help=f"default: {full}")
    parser.add_argument("--width", type=int, default=0, help="bits: one layer of this width")
    parser.add_argument("--also", action="append", default=[], help="gradients: another profile")
    parser.add_argument("--threads", type=int, default=0, help="default: one per core")
    args = parser.parse_args()
    if len(args.inputs) != (2 if args.gate == "gradients" else 1):
        parser.error("gradients takes a model and a text; the other gates take a dataset")
    args.work.mkdir(parents=True, exist_ok=True)
    try:
        is_within = gates[args.gate](args)
    except subprocess.CalledProcessError as error:
        sys.exit(f"{' '.join(map(str, error.cmd))} failed:\n{error.stderr}")
    print("within the limits" if is_within else "OUTSIDE the limits")
    if args.width or any(getattr(args, size) < full for size, full in FULL_SIZES.items()):
        print("This run was reduced, so it cannot pass the gate.")
    sys.exit(0 if is_within else 1)


if __name__ == "__main__":
    main()
