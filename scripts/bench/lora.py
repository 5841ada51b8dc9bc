#!/usr/bin/env python3
"""Tokens per second of LoRA (rank 16, all matrices) against Hugging Face's PEFT, in interleaved rounds.

    python3 scripts/bench/lora.py PROGRAM MODEL_FOLDER TEXT [--threads N] [--rounds N] [--peers f32,bf16,f32-compiled]

A step has 2 sequences of 256 tokens. It needs torch, transformers and peft. bf16 is slow on a CPU without instructions for it.
"""

import argparse
import json
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

SEQUENCES, SEQ_LEN, TIMED_STEPS = 2, 256, 2


def neuroshard(*words):
    subprocess.run([ARGS.program, *map(str, words)], check=True, stdout=subprocess.DEVNULL)


def ours(work, profile):
    def rates():
        run = Path(tempfile.mkdtemp(dir=work))
        job = (f"model.lora_rank=16 numerics.profile={profile} data.dir={work / 'data'} train.seq_len={SEQ_LEN} parallel.shards=1 "
               f"train.batch_sequences={SEQUENCES} train.steps={TIMED_STEPS + 1} train.eval_sequences=0 "
               f"parallel.compare_every=0 device.threads={ARGS.threads}")
        neuroshard("train", "--out", run, "--from", ARGS.model, *[f"--set={setting}" for setting in job.split()])
        records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
        return [record["tokens_per_s"] for record in records if record["kind"] == "step"][1:]
    return rates


def peft(kind):
    base = AutoModelForCausalLM.from_pretrained(ARGS.model, dtype=torch.bfloat16 if "bf16" in kind else torch.float32)
    model = get_peft_model(base, LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")).train()
    if "compiled" in kind:
        for layer in base.model.layers:
            layer.compile()
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=1e-4, fused=True)

    def step():
        batch = torch.randint(base.config.vocab_size, (SEQUENCES, SEQ_LEN))
        begun = time.perf_counter()
        model(batch, labels=batch, use_cache=False).loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        return batch.numel() / (time.perf_counter() - begun)

    step()
    return lambda: [step() for _ in range(TIMED_STEPS)]


def main(work):
    torch.set_num_threads(ARGS.threads)
    neuroshard("prepare", ARGS.text, "--out", work / "data", "--tokenizer", ARGS.model / "tokenizer.json")
    programs = {f"neuroshard {profile}": ours(work, profile) for profile in ("f32", "grid")}
    programs |= {f"PEFT {kind}": peft(kind) for kind in ARGS.peers.split(",")}
    rounds = [{name: measure() for name, measure in programs.items()} for _ in range(ARGS.rounds)]
    medians = {name: statistics.median(rate for found in rounds for rate in found[name]) for name in programs}
    best = max(rate for name, rate in medians.items() if name.startswith("PEFT"))
    print(f"torch {torch.__version__}, MKL: {torch.backends.mkl.is_available()}, {ARGS.threads} threads")
    for name, rate in medians.items():
        print(f"{name:20} {rate:7.1f} tokens/s  {rate / best:.2f} times PEFT's best")


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
for positional in "program", "model", "text":
    parser.add_argument(positional, type=lambda path: Path(path).resolve())
parser.add_argument("--threads", type=int, default=torch.get_num_threads())
parser.add_argument("--rounds", type=int, default=3)
parser.add_argument("--peers", default="f32,bf16,f32-compiled")
ARGS = parser.parse_args()
with tempfile.TemporaryDirectory() as temp:
    main(Path(temp))
