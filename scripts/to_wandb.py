#!/usr/bin/env python3
"""Shows runs in Weights & Biases. It needs `pip install wandb` and `wandb login`.

    scripts/to_wandb.py runs/book             # one run, followed until it ends
    scripts/to_wandb.py sweep                 # every run in a directory, as one group

Each run gets its curves, its settings as the config, its verdict, and the table of results of all runs. They come from
`neuroshard status --json`, and the variable NEUROSHARD_BIN names that program if it is not on the PATH. WANDB_PROJECT
names the project, and WANDB_NAME a single run.
"""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import wandb

Json = dict[str, Any]
PROGRAM = os.environ.get("NEUROSHARD_BIN", "neuroshard")
POLL_S = 10


def status(paths: list[Path]) -> tuple[list[Json], list[Json]]:
    """The runs in `paths`, and the rows of their table of results."""
    command = [PROGRAM, "status", "--json", "--", *map(str, paths)]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != 0:
        sys.exit(done.returncode)
    found = json.loads(done.stdout)
    found = found if isinstance(found, list) else [found]
    entries = [entry for one in found for entry in one.get("entries", [one])]
    return [entry for entry in entries if "settings" in entry], [row for one in found for row in one.get("results", [])]


def table(rows: list[Json]) -> Any:
    """The table with a column for each setting that differs. A column of W&B has one type."""
    flat = [{key: value for key, value in row.items() if key != "settings"} | row["settings"] for row in rows]
    for key in flat[0]:
        kinds = {float if type(row.get(key)) is int else type(row.get(key)) for row in flat} - {type(None)}
        if len(kinds) > 1 or list in kinds:
            for row in flat:
                row[key] = json.dumps(row.get(key))
    return wandb.Table(columns=list(flat[0]), data=[[row.get(key) for key in flat[0]] for row in flat])


def is_running(path: Path) -> bool:
    return bool(status([path])[0][0]["state"] == "running")


def read_lines(path: Path, follow: bool) -> Iterator[str]:
    """The whole lines of a run's metrics. If a rollback truncates them, it goes on after the new end."""
    metrics = path / "metrics.jsonl"
    offset = 0
    while True:
        follow = follow and is_running(path)
        if metrics.exists():
            with metrics.open("rb") as file:
                file.seek(min(offset, metrics.stat().st_size))
                offset = file.tell()
                for line in file:
                    if line.endswith(b"\n"):
                        offset += len(line)
                        yield line.decode(errors="replace")
        if not follow:
            return
        time.sleep(POLL_S)


def send_curves(run: Any, lines: Iterable[str], has_losses: bool = True) -> None:
    # W&B's own counter cannot go back, as the steps of a resumed run do.
    run.define_metric("*", step_metric="step")
    for line in lines:
        try:
            record = json.loads(line)
        except json.JSONDecodeError:
            continue
        kind = record.get("kind")
        of_text = f"eval/{record.get('source')}"
        group = {"step": "train", "source_eval": of_text, "task_eval": of_text}.get(kind, kind)
        numbers = {key: value for key, value in record.items() if isinstance(value, int | float)}
        if not has_losses and kind in ("step", "eval"):
            # An earlier release has logged the losses of a private text.
            numbers = {key: value for key, value in numbers.items() if key in ("step", "lr", "epsilon")}
        step = numbers.pop("step", None)
        if step is not None:
            run.log({"step": step, **{f"{group}/{key}": value for key, value in numbers.items()}})


def send_runs(paths: list[Path]) -> None:
    runs, rows = status(paths)
    if not runs:
        sys.exit(f"there is no run in {', '.join(map(str, paths))}")
    is_alone = len(runs) == 1
    group = paths[0].resolve().name if len(paths) == 1 and not is_alone else None
    for found in runs:
        name = os.environ.get("WANDB_NAME", found["name"]) if is_alone else found["name"]
        with wandb.init(name=name, group=group, config=found["settings"]) as run:
            follow = is_alone and found["state"] == "running"
            is_private = any(key.startswith("privacy.") for key in found["settings"])
            send_curves(run, read_lines(Path(found["path"]), follow), not is_private)
            if follow:
                [found], rows = status(paths)
            run.summary.update({key: found[key] for key in ("state", "verdict")})
            run.log({"results": table(rows)})


def main() -> None:
    paths = [Path(argument) for argument in sys.argv[1:]]
    if not paths:
        sys.exit("name a run, or a directory of runs")
    elif shutil.which(PROGRAM):
        send_runs([path.parent if path.is_file() else path for path in paths])
    else:
        sys.exit(f"cannot find {PROGRAM}; put it on the PATH, or name it in NEUROSHARD_BIN")


main()
