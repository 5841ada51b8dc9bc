"""Gives a sweep to the real client of Weights & Biases, in its offline mode.

    scripts/test.sh wandb
"""

import csv
import json
import os
import runpy
import sys
import tempfile
from pathlib import Path
from unittest import mock

import wandb

from program import PROGRAM, ROOT, neuroshard


def send(*paths):
    """Runs the script. Returns the config of each of its runs, and all that they have logged."""
    sys.argv[1:] = map(str, paths)
    with (
        mock.patch.object(wandb.Run, "log", autospec=True, side_effect=wandb.Run.log) as log,
        mock.patch.object(wandb, "init", side_effect=wandb.init) as init,
    ):
        runpy.run_path(ROOT / "scripts/to_wandb.py")
    return [call.kwargs.get("config") for call in init.call_args_list], [call.args[1] for call in log.call_args_list]


with tempfile.TemporaryDirectory() as work:
    os.environ.update(WANDB_MODE="offline", WANDB_ERROR_REPORTING="false", WANDB_DIR=work, HOME=work)
    os.environ.update(NEUROSHARD_BIN=str(PROGRAM))
    rates = [0.001, 0.002]
    runs = [Path(work, f"sweep/{rate}") for rate in rates]
    for run, rate in zip(runs, rates, strict=True):
        neuroshard("train", ROOT / "LICENSE", "--out", run, "--steps=3", "--seq-len=16", f"--lr={rate}")
    configs, logged = send(Path(work, "sweep"))
    wandb.teardown()

    assert [config["optim.lr"] for config in configs] == rates, configs
    records = [json.loads(line) for run in runs for line in Path(run, "metrics.jsonl").read_text().splitlines()]
    stored = [path.read_bytes() for path in Path(work).glob("wandb/offline-run-*/*.wandb")]
    for kind, name in [("step", "train/loss"), ("eval", "eval/loss")]:
        expected = [(record["step"], record["loss"]) for record in records if record["kind"] == kind]
        assert expected and [(row["step"], row[name]) for row in logged if name in row] == expected, logged
        assert len(stored) == 2 and all(name.encode() in it for it in stored)

    neuroshard("status", Path(work, "sweep"), "--out", Path(work, "table.csv"))
    rows = list(csv.DictReader(Path(work, "table.csv").open(newline="")))
    tables = [row["results"] for row in logged if "results" in row]
    assert len(tables) == 2 and tables[0].columns == list(rows[0]), tables[0].columns
    for key in ("loss", "loss_se", "optim.lr"):
        assert tables[0].get_column(key) == [float(row[key]) for row in rows], key
print("Weights & Biases has stored the losses, the settings and the table")
