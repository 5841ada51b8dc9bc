"""Whole training steps from random weights, against transformers' Llama."""

import itertools
import json
import shutil
from collections.abc import Iterator
from statistics import median

from peers import Shape, llama

from .pytorch import Mode, in_every_mode, optimizer_step, summed_loss
from .timing import OURS, Side, Sides
from .workspace import ON_CPU, Workspace, neuroshard, seconds

STEPS_ONLY = ["--set=train.eval_sequences=0", "--set=train.checkpoint_every=0", "--set=parallel.compare_every=0"]


def our_steps(space: Workspace, steps: int, *job: object) -> Side:
    """Real tokens per second in a new run, whose first step is its warm-up."""
    seeds = itertools.count(1)

    def measure() -> float:
        run = space.temp / "run"
        neuroshard("train", *job, "--out", run, "--steps", 1 + steps, f"--set=run.seed={next(seeds)}",
                   "--set=optim.kind=adamw", "--set=parallel.shards=1", *STEPS_ONLY, *ON_CPU)
        records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
        rates: list[float] = [record["tokens_per_s"] for record in records if record["kind"] == "step"]
        shutil.rmtree(run)
        return median(rates[1:])

    return measure


def pytorch_steps(shape: Shape, steps: int, mode: Mode) -> Side:
    import torch

    net = llama(shape)
    update = optimizer_step(net)
    loss = mode.compile(lambda x, y: summed_loss(net, net.model(x).last_hidden_state.flatten(0, 1), y.flatten()))

    def step() -> None:
        inputs, targets = torch.randint(shape.vocab, (2, shape.sequences, shape.seq_len))
        with torch.autocast("cpu", torch.bfloat16, enabled=mode.is_bf16):
            total = loss(inputs, targets)
        (total / targets.numel()).backward()
        update()

    step()
    return lambda: shape.sequences * shape.seq_len / median(seconds(step) for _ in range(steps))


def train(space: Workspace, shape: Shape, steps: int) -> Iterator[Sides]:
    data = space.temp / "data"
    neuroshard("prepare", space.books[0], "--out", data, "--vocab-size", 1024, "--seq-len", shape.seq_len)
    ours = our_steps(space, steps, data, *shape.settings(), f"--set=train.micro_batch_sequences={shape.sequences}")
    yield {OURS: ours} | in_every_mode("PyTorch", lambda mode: pytorch_steps(shape, steps, mode))
