"""Gives a run's metrics to the real client of Weights & Biases, in its offline mode.

    scripts/test.sh wandb
"""

import json
import os
import runpy
import sys
import tempfile
from pathlib import Path
from unittest import mock

import wandb

from program import ROOT, neuroshard

with tempfile.TemporaryDirectory() as work:
    os.environ.update(WANDB_MODE="offline", WANDB_ERROR_REPORTING="false", WANDB_DIR=work, HOME=work)
    neuroshard("train", ROOT / "LICENSE", "--out", f"{work}/run", "--steps=3", "--seq-len=16")
    metrics = Path(work, "run/metrics.jsonl")
    sys.argv[1:] = [str(metrics)]
    with mock.patch.object(wandb.Run, "log", autospec=True, side_effect=wandb.Run.log) as log:
        runpy.run_path(ROOT / "scripts/to_wandb.py")
    wandb.teardown()

    logged = [call.args[1] for call in log.call_args_list]
    records = [json.loads(line) for line in metrics.read_text().splitlines()]
    [stored] = Path(work).glob("wandb/offline-run-*/*.wandb")
    for kind, name in [("step", "train/loss"), ("eval", "eval/loss")]:
        expected = [(record["step"], record["loss"]) for record in records if record["kind"] == kind]
        assert expected and [(row["step"], row[name]) for row in logged if name in row] == expected, logged
        assert name.encode() in stored.read_bytes()
print("Weights & Biases has stored both losses")
