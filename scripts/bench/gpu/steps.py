"""Times sustained steps of `train` on real text, and finds out where their time goes."""

import json
import time
from collections import Counter
from functools import partial
from statistics import median

from peers import Shape

from .machine import COMMAND_LIMIT_S, ONLY_STEPS, Machine, metrics
from .session import Benchmark, Session
from .torch_steps import MIN_STEPS, WARM_UP_STEPS, Device, pytorch_steps

# More than fit into a turn.
STEPS = 2000


def sustained(machine: Machine, name: str, *job: object) -> dict[str, float]:
    """The medians of a run's metrics during one turn. The run is then killed, which spares it a checkpoint."""
    run = machine.fresh("timed-run")
    deadline = time.monotonic() + COMMAND_LIMIT_S
    with machine.start(name, "train", *job, "--out", run, "--steps", STEPS, *ONLY_STEPS, machine.device,
                       "--set=parallel.compare_every=0") as process:
        while True:
            steps = metrics(run, "step")[WARM_UP_STEPS:]
            if len(steps) >= MIN_STEPS and sum(step["step_ms"] for step in steps) >= 1e3 * machine.sizes.turn_s:
                machine.output(name)
                return {key: median(step[key] for step in steps) for key in ("tokens_per_s", "gflops")}
            if process.poll() is not None or time.monotonic() > deadline:
                raise machine.failure(name, "the run has not trained for a turn")
            time.sleep(0.2)


def one_micro_batch(machine: Machine, shape: Shape, optimizer: str, profile: str = "grid") -> list[str]:
    """The settings that compute a batch as the peer does."""
    # A CPU has no `bf16`.
    profile = "f32" if machine.is_dry and profile == "bf16" else profile
    return [*shape.settings(), f"--set=train.micro_batch_sequences={shape.sequences}", "--set=parallel.shards=1",
            f"--set=optim.kind={optimizer}", f"--set=numerics.profile={profile}"]


def step_benchmarks(session: Session, optimizer: str, profile: str = "grid") -> dict[str, Benchmark]:
    machine = session.machine

    def ours(name: str, shape: Shape) -> float:
        medians = sustained(machine, name, machine.dataset(), *one_micro_batch(machine, shape, optimizer, profile))
        if optimizer == "adamw":
            rate = float(f"{1e9 * medians['gflops']:.3g}")
            session.record.flops_per_s.setdefault(profile, {})[str(shape.width)] = rate
        return medians["tokens_per_s"]

    benchmarks = {}
    for label, shape in machine.sizes.steps.items():
        name = f"{optimizer if profile == 'grid' else profile}-{label}"
        device = Device(machine.kind, machine.sizes.turn_s)
        peer = partial(pytorch_steps, machine.work / "dataset", shape, optimizer, device)
        benchmarks[name] = Benchmark(label, "tokens/s", partial(ours, name, shape), ("PyTorch, compiled bf16", peer))
    return benchmarks


def profile_step(session: Session, label: str, shape: Shape) -> None:
    """Records the milliseconds of each operation in a step with AdamW, as `bench` finds them."""
    machine = session.machine
    report = machine.logs / f"profile-{label}.json"
    machine.run(f"profile-{label}", "bench", *one_micro_batch(machine, shape, "adamw"), machine.device,
                *(["--quick"] if machine.is_dry else ["--seconds", 1]), "--json", report)
    milliseconds: Counter[str] = Counter()
    for row in json.loads(report.read_text())["rows"]:
        milliseconds[f"{row['op']} {row['pass']}"] += 1e3 * row["seconds"]["value"]
    session.record.profiles_ms[label] = {call: round(ms, 2) for call, ms in milliseconds.most_common()}
