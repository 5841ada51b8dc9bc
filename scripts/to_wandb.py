#!/usr/bin/env python3
"""Shows a run in Weights & Biases. It needs `pip install wandb` and `wandb login`.

    scripts/to_wandb.py runs/book/metrics.jsonl
    tail -n +1 -F runs/book/metrics.jsonl | scripts/to_wandb.py    # while it trains

The variables WANDB_PROJECT and WANDB_NAME name the project and the run.
"""
import fileinput
import json

import wandb

with wandb.init() as run:
    # W&B's own counter cannot go back, as the steps of a resumed run do.
    run.define_metric("*", step_metric="step")
    for line in fileinput.input():
        record = json.loads(line)
        kind = record["kind"]
        group = {"step": "train", "source_eval": f"eval/{record.get('source')}"}.get(kind, kind)
        numbers = {key: value for key, value in record.items() if isinstance(value, (int, float))}
        step = numbers.pop("step", None)
        if step is not None:
            run.log({"step": step, **{f"{group}/{key}": value for key, value in numbers.items()}})
