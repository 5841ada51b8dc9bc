"""A round of a simulated federation, which has no peer."""

from collections.abc import Iterator

from peers import Shape

from .timing import OURS, Sides
from .workspace import ROOT, THREADS, Failure, Workspace, neuroshard, seconds

GENESIS = ROOT / "docs/scenarios/attack.toml"


def simulated_round(_: Workspace, model: Shape, rounds: int) -> Iterator[Sides]:
    """Seconds for four members to take one step of 16 tokens, encode their updates, and apply the aggregate."""
    def simulate(count: int) -> float:
        settings = [f"train.steps={count}", "outer.inner_steps=1", "train.eval_sequences=1", "optim.warmup_steps=0",
                    "optim.lr=1e-4", f"device.threads={THREADS}"]
        return seconds(neuroshard, "simulate", GENESIS, *model._replace(sequences=1, seq_len=16).settings(),
                       *(f"--set={setting}" for setting in settings))

    def measure() -> float:
        # The difference leaves out the start and the evaluation.
        taken = simulate(1 + rounds) - simulate(1)
        if taken <= 0:
            raise Failure("the machine's speed varies too much to time a round")
        return taken / rounds

    yield {OURS: measure}
