#!/usr/bin/env python3
"""Peak resident memory of one LoRA step (rank 16, 1,024 tokens) on random weights with the shapes of the `1b` preset.

    python3 scripts/bench/lora_memory.py PROGRAM TEXT [ARGUMENT_OF_TRAIN...]

It needs torch and transformers, and 5 GB of temporary disk space.
"""

import multiprocessing
import os
import subprocess
import sys
import tempfile
from pathlib import Path


def write_model(folder):
    import torch
    from transformers import AutoModelForCausalLM, LlamaConfig

    config = LlamaConfig(hidden_size=1920, num_hidden_layers=24, num_attention_heads=15, num_key_value_heads=5,
                         intermediate_size=5120, vocab_size=32000)
    AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).save_pretrained(folder)


def main(work, program, text, *more):
    # A child's peak starts at its parent's, so this process must stay small.
    writer = multiprocessing.Process(target=write_model, args=[work / "model"])
    writer.start()
    writer.join()
    subprocess.run([program, "prepare", text, "--out", work / "data", "--vocab-size=2000"], check=True)
    os.link(work / "data/tokenizer.json", work / "model/tokenizer.json")
    job = f"model.lora_rank=16 data.dir={work / 'data'} train.seq_len=1024 train.batch_sequences=1 train.steps=1 train.eval_sequences=1"
    trainer = subprocess.Popen([program, "train", "--out", work / "run", "--from", work / "model", *[f"--set={it}" for it in job.split()], *more])
    _, status, usage = os.wait4(trainer.pid, 0)
    if status:
        sys.exit("training failed")
    print(f"peak resident memory: {usage.ru_maxrss / 2**20:.2f} GiB")


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory() as temp:
        main(Path(temp), *sys.argv[1:])
