"""Compares `neuroshard eval` on a text file with what Hugging Face's transformers computes from the export.

    python3 scripts/hf_eval.py PROGRAM RUN HF_FOLDER TEXT

Called by scripts/test-hf.sh. RUN has the profile f32.
"""

import json
import math
import subprocess
import sys

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

program, run, folder, path = sys.argv[1:]
ours = json.loads(subprocess.check_output([program, "eval", run, path, "--json"]))
with open(path, encoding="utf-8", newline="") as file:
    text = file.read()
tokenizer = AutoTokenizer.from_pretrained(folder)
model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).eval()
tokens = torch.tensor([tokenizer.eos_token_id, *tokenizer(text).input_ids, tokenizer.eos_token_id])
count, nats = len(tokens) - 1, 0.0
for start in range(0, count, ours["seq_len"]):
    window = tokens[start : start + ours["seq_len"] + 1]
    with torch.no_grad():
        logits = model(input_ids=window[None, :-1]).logits[0]
    nats += torch.nn.functional.cross_entropy(logits.double(), window[1:], reduction="sum").item()
theirs = {"tokens": count, "loss": nats / count, "bits_per_byte": nats / math.log(2) / len(text.encode())}
for key, value in theirs.items():
    print(f"  eval {key}: {ours[key]:.8g}, in transformers {value:.8g}")
sys.exit(0 if all(abs(ours[key] - value) < 1e-5 for key, value in theirs.items()) else 1)
