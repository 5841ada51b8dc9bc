"""The main job: `train` with default settings from its start to its exit, and the same in `bf16`."""

import json
import shutil
import time
from statistics import median

from comparisons.workspace import Failure

from .bits import state_hash, train
from .machine import metrics
from .session import Session
from .sizes import layer_of

# Runs that differ only in their rounding drift apart, by about as much as two seeds do.
MAX_LOSS_RATIO = 1.02
CURVE_POINTS = 8
LIMIT_S = 220


def train_job(session: Session, profile: str) -> None:
    machine = session.machine
    name = f"job-{profile}"
    run = machine.fresh(name)
    settings = [machine.device] if machine.is_dry else []
    if profile != "grid":
        settings.append(f"--set=numerics.profile={'f32' if machine.is_dry else profile}")
    arguments = [machine.dataset(), "--size", machine.sizes.job_size, "--tokens", machine.sizes.job_tokens, *settings]
    session.record.jobs.pop(profile, None)
    # Only a machine's first run waits for the self-test, so that is not timed.
    train(machine, f"{name}-self-test", f"{layer_of(128, 2, 1, 256)} --steps 1 --batch 1 --seq-len 64", *settings)
    started = time.perf_counter()
    output = machine.run(name, "train", *arguments, "--out", run, limit_s=LIMIT_S)
    seconds = time.perf_counter() - started
    found = state_hash(machine, name, output)
    if not json.loads((run / "device.json").read_text())["device"].startswith(machine.kind):
        raise machine.failure(name, "default settings have not chosen the GPU")
    steps = metrics(run, "step")
    evaluations = metrics(run, "eval")
    curve = evaluations[::-max(1, len(evaluations) // CURVE_POINTS)][::-1]
    session.record.jobs[profile] = {
        "size": machine.sizes.job_size,
        "tokens": steps[-1]["tokens"],
        "steps": len(steps),
        "seconds": round(seconds, 1),
        "seconds_in_steps": round(sum(step["step_ms"] for step in steps) / 1e3, 1),
        "step_tokens_per_s": round(median(step["tokens_per_s"] for step in steps)),
        "heldout_steps": [it["step"] for it in curve],
        "heldout_losses": [round(it["loss"], 4) for it in curve],
        "state_hash": found,
    }
    for file in "config.toml", "metrics.jsonl":
        shutil.copy(run / file, machine.logs / f"{name}-{file}")
    shutil.rmtree(run)


def compare_losses(session: Session) -> None:
    if set(session.record.jobs) != {"grid", "bf16"}:
        raise Failure("a run is missing")
    exact, inexact = (session.record.jobs[profile]["heldout_losses"][-1] for profile in ("grid", "bf16"))
    if not exact <= MAX_LOSS_RATIO * inexact:
        raise Failure(f"the held-out loss is {exact}, and {inexact} in bf16")
