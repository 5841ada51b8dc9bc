#!/usr/bin/env python3
"""Writes archive, lora-version-3 and private-run in tests/golden: scripts/golden/make_version_1.py PROGRAM

They show what release 1.0.0 wrote, so a later release adds its own files instead of replacing them. This takes a minute.
Timing and throwaway keys decide what the archive contains, so no two runs write the same bytes.
"""

import json
import pathlib
import shutil
import subprocess
import sys
import tempfile

GOLDEN = pathlib.Path(__file__).resolve().parents[2] / "tests/golden"
PROGRAM = str(pathlib.Path(sys.argv[1]).resolve())
TRANSIENT = shutil.ignore_patterns(".lock-*", ".reader-*")
SETTINGS = """
data.dir = "data"
model = { width = 8, layers = 1, heads = 2, kv_heads = 1, ffn = 8, tied = true }
numerics.profile = "grid"
optim = { kind = "muon", schedule = "wsd" }
train = { steps = 36, seq_len = 32, batch_sequences = 2, eval_sequences = 2 }
"""
FEDERATION = """
outer.inner_steps = 2

[federation]
name = "archive"
span_steps = 4
snapshot_rounds = 6
audit_percent = 100
draw_window_s = 3
audit_window_s = 600
"""


def run(work, line, code=0):
    ran = subprocess.run([PROGRAM, *line.split()], cwd=work, stdout=subprocess.PIPE, text=True)
    if ran.returncode != code:
        sys.exit(f"{ran.stdout}\n`{line}` exited with {ran.returncode}")
    return ran.stdout


def replace(source, target):
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target, ignore=TRANSIENT)


def print_final_hash(work, name):
    printed = run(work, f"train {name} --resume --set train.stop_after=0")
    print(name, *(line for line in printed.splitlines() if line.startswith("state hash")))


def prepare_chats(work):
    """Packed chats, which have both a loss mask and document masking."""
    with open(work / "chats.jsonl", "w") as file:
        for number in range(100):
            turns = [("user", f"{number}+{number % 7}"), ("assistant", str(number + number % 7))]
            print(json.dumps({"messages": [{"role": role, "content": text} for role, text in turns]}), file=file)
    shutil.copytree(GOLDEN / "chat", work / "chat")
    run(work, "data prepare chats.jsonl --tokenizer chat/tokenizer.json --end-token <|eos|> "
        "--chat-template chat/brackets.jinja --seq-len 32 --out data")


def write_lora_run(work):
    """An adapter of an imported model, stopped after step 4 of 8."""
    (work / "base.toml").write_text(SETTINGS)
    run(work, "train base --config base.toml")
    run(work, "export base --hf hf")
    run(work, "import --hf hf --out imported")
    run(work, "train run --from imported --receipts --set data.dir=data --set model.lora_rank=2 --set train.steps=8 "
        "--set train.stop_after=4 --set train.receipt_every=2 --set train.batch_sequences=2 --set train.eval_sequences=2")
    target = GOLDEN / "lora-version-3"
    replace(work / "run", target)
    for name in "data", "imported":
        replace(work / name, target / name)
    print_final_hash(work, "run")


def write_private_run(work):
    """DP-SGD on synthetic text, stopped after step 4 of 8."""
    run(work, "train private --set model.width=8 --set model.layers=1 --set model.heads=2 --set model.kv_heads=1 --set model.ffn=8 "
        "--set model.vocab=32 --set privacy.epsilon=8 --set train.steps=8 --set train.stop_after=4 --set train.seq_len=8 "
        "--set train.batch_sequences=4 --set train.eval_sequences=2")
    replace(work / "private", GOLDEN / "private-run")
    print_final_hash(work, "private")


def write_archive(work):
    """A whole run with a growth, a volunteer and a lost dispute, and the verdicts of its audit."""
    (work / "federation.toml").write_text(SETTINGS + FEDERATION)
    run(work, "localnet --dir net --config federation.toml --archive --grow --volunteers 1 --liars 1 --lie forged_trace")
    target = GOLDEN / "archive"
    replace(work / "net/anna/spool/history", target)
    shutil.copyfile(work / "net/anna/genesis.toml", target / "genesis.toml")
    run(work, "ledger export --dir net/anna --out chain")
    shutil.copyfile(work / "chain", target / "chain")
    print(run(target, "ledger verify chain --genesis genesis.toml"))
    print(run(target, "audit federation . --all", code=1))


with tempfile.TemporaryDirectory() as temporary:
    prepare_chats(pathlib.Path(temporary))
    write_lora_run(pathlib.Path(temporary))
    write_private_run(pathlib.Path(temporary))
    write_archive(pathlib.Path(temporary))
