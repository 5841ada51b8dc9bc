"""Interleaves the runs of NeuroShard and of its peers, and takes the ratio of their medians."""

import contextlib
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from peers import busy_seconds

from .workspace import THREADS

OURS = "NeuroShard"
# A mode that is this much slower than the peers' best is not run again.
HOPELESS = 1.15
# The kernel counts CPU time in ticks, and this much would make a short benchmark look disturbed.
ACCOUNTING_ERROR_S = 0.1

# Measures one run, after any warm-up.
Side = Callable[[], float]
# By side: OURS, or a peer and its mode, as in "PyTorch, compiled f32".
Sides = dict[str, Side]


@dataclass
class Result:
    label: str
    unit: str
    machine: str
    date: str
    samples: dict[str, list[float]] = field(default_factory=dict)
    taken_by_others: float = 0.0

    def speed(self, side: str) -> float:
        """The side's median, or its inverse if less is better."""
        value = median(self.samples[side])
        return value if self.unit.endswith("/s") else 1 / value

    def best_peer(self) -> str | None:
        return max((side for side in self.samples if side != OURS), key=self.speed, default=None)

    def ratio(self) -> float | None:
        """Above 1, NeuroShard is ahead."""
        peer = self.best_peer()
        return None if peer is None else self.speed(OURS) / self.speed(peer)

    def is_in_the_race(self, side: str) -> bool:
        best = self.best_peer()
        return side == OURS or best is None or self.speed(side) * HOPELESS > self.speed(best)


def seconds_of_others() -> float:
    """The busy time of our cores, without that of our process group, which has the servers too."""
    ticks = 0
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # The process has ended.
            fields = path.read_text(errors="replace").rpartition(")")[2].split()
            if int(fields[2]) == os.getpgrp():
                ticks += sum(map(int, fields[11:15]))  # utime, stime, cutime, cstime
    return busy_seconds() - ticks / os.sysconf("SC_CLK_TCK")


def interleave(sides: Sides, rounds: int, result: Result) -> None:
    """Adds the samples of all rounds to `result`."""
    started = time.perf_counter()
    others_before = seconds_of_others()
    for _ in range(rounds):
        for name, measure in sides.items():
            result.samples.setdefault(name, []).append(float(f"{measure():.4g}"))
        sides = {name: measure for name, measure in sides.items() if result.is_in_the_race(name)}
    taken = (seconds_of_others() - others_before - ACCOUNTING_ERROR_S) / (THREADS * (time.perf_counter() - started))
    result.taken_by_others = round(max(0.0, taken), 3)
