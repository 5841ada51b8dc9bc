#!/usr/bin/env python3
"""Writes the golden runs, and a server's responses for one of them: scripts/golden/make_runs.py PROGRAM

Each run is stopped after step 4 of 8. Every setting that affects its weights is given here, so its final state hash, which
this prints and tests/cli/golden_runs.rs expects, changes only with the arithmetic. This takes a few seconds.
"""

import json
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import urllib.request

GOLDEN = pathlib.Path(__file__).resolve().parents[2] / "tests/golden"
PROGRAM = str(pathlib.Path(sys.argv[1]).resolve())
TRANSIENT = shutil.ignore_patterns(".lock-*", ".reader-*", "index.html", "samples.json")
MODEL = "--set model.width=8 --set model.layers=1 --set model.heads=2 --set model.kv_heads=1 --set model.ffn=8"
MUON = "--set optim.kind=muon --set optim.query_key_lr_factor=2 --set optim.muon_momentum=0.95 --set optim.newton_schulz_steps=5"
SETTINGS = """
numerics.profile = "grid"
parallel.shards = 2

[train]
steps = 8
stop_after = 4
seq_len = 8
batch_sequences = 4
eval_sequences = 2
guard_deviations = 0
guard_after = 50

[optim]
kind = "adamw"
lr = 0.01
embedding_lr_factor = 1
embedding_scale = 1
query_key_lr_factor = 1
betas = [0.9, 0.95]
eps = 1e-8
weight_decay = 0.1
clip = 1
schedule = "linear"
warmup_steps = 2
min_lr = 0
decay_steps = 0
"""


def run(work, line):
    return subprocess.run([PROGRAM, *line.split()], cwd=work, check=True, stdout=subprocess.PIPE, text=True).stdout


def replace(source, target):
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target, ignore=TRANSIENT)


def write_run(work, name, flags):
    run(work, f"train --out {name} --config settings.toml {flags}")
    save_and_finish(work, name)


def save_and_finish(work, name):
    replace(work / name, GOLDEN / name)
    printed = run(work, f"train --resume {name} --set train.stop_after=0")
    print(name, *(line for line in printed.splitlines() if line.startswith("state hash")))


def write_text_run(work):
    shutil.copytree(GOLDEN / "dataset", work / "dataset")
    write_run(work, "text-run", f"{MODEL} --set model.tied=true --set data.dir=dataset")


def write_private_run(work):
    """DP-SGD on the built-in stories. Its noise and its batches follow from its secret, which is therefore fixed."""
    options = "--set model.cut_every=0 --set model.lora_rank=0 --set model.qk_norm=false --set model.qkv_bias=false"
    privacy = "--set privacy.noise=1 --set privacy.clip=1 --set privacy.delta=1e-6"
    run(work, f"train --out private-run --config settings.toml {MODEL} --set model.vocab=257 {options} {privacy}")
    # A new run always draws its own secret, so this one starts over with the fixed one.
    shutil.rmtree(work / "private-run/checkpoints")
    (work / "private-run/privacy-secret").write_bytes(bytes([7] * 32))
    run(work, "train --out private-run --resume-or-start")
    save_and_finish(work, "private-run")


def write_lora_run(work):
    """An adapter of a Hugging Face model, on packed chats, which have both a loss mask and document masking."""
    with open(work / "chats.jsonl", "w") as file:
        for number in range(100):
            turns = [("user", f"{number}+{number % 7}"), ("assistant", str(number + number % 7))]
            print(json.dumps({"messages": [{"role": role, "content": text} for role, text in turns]}), file=file)
    shutil.copytree(GOLDEN / "chat", work / "chat")
    run(work, "prepare chats.jsonl --tokenizer chat/tokenizer.json --end-token <|eos|> "
        "--chat-template chat/brackets.jinja --seq-len 32 --out data")
    chats = "--set data.dir=data --set train.seq_len=32"
    run(work, f"train --out base --config settings.toml {MODEL} {chats} --set model.tied=true --set train.stop_after=0")
    run(work, "export base hf")
    (work / "hf/README.md").unlink()
    write_run(work, "lora-run", f"--from hf {chats} --set model.lora_rank=2")
    replace(work / "data", GOLDEN / "lora-run/data")


def write_responses(work):
    """The signed answers of text-run to the requests in formats/serve."""
    replace(GOLDEN / "text-run", work / "served")
    (work / "node").mkdir(mode=0o700)
    (work / "node/key").touch(mode=0o600)
    (work / "node/key").write_text(f"neuroshard key 1 {'07' * 32}\n")
    command = [PROGRAM, *"serve served --key node --context 64 --address 127.0.0.1:0".split()]
    with subprocess.Popen(command, cwd=work, stdout=subprocess.PIPE, text=True) as server:
        try:
            address = next(found[0] for line in server.stdout if (found := re.search(r"http://127\.0\.0\.1:\d+", line)))
            client = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            serve = GOLDEN / "formats/serve"
            for route, body, answer in [
                ("completions", "completion-request.json", "completion.json"),
                ("chat/completions", "chat-request.json", "chat.sse"),
            ]:
                request = urllib.request.Request(f"{address}/v1/{route}", (serve / body).read_bytes(), {"Content-Type": "application/json"})
                (serve / answer).write_bytes(client.open(request).read())
        finally:
            server.terminate()


with tempfile.TemporaryDirectory() as temporary:
    directory = pathlib.Path(temporary)
    (directory / "settings.toml").write_text(SETTINGS)
    write_text_run(directory)
    write_run(directory, "muon-run", f"{MODEL} {MUON} --set model.vocab=257")
    write_private_run(directory)
    write_lora_run(directory)
    write_responses(directory)
