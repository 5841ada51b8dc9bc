"""Runs the checks and benchmarks of a part, and puts each outcome into the record at once."""

import contextlib
import importlib.util
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from comparisons.page import format_value
from comparisons.timing import OURS, Result, Side, Sides
from comparisons.workspace import Failure

from .machine import Machine
from .peer import Peer, WarmUp
from .record import PASSED, Record


class Skipped(Exception):
    """This machine lacks what a check needs. Its message says what."""


@dataclass(frozen=True)
class Benchmark:
    label: str
    unit: str
    ours: Side
    # With its name and mode, as in "PyTorch, compiled bf16".
    peer: tuple[str, WarmUp] | None = None


@dataclass
class Session:
    machine: Machine
    record: Record
    path: Path
    rounds: int

    def check(self, name: str, work: Callable[[], object]) -> bool:
        """Records how `work` ends, and returns whether it has passed. Until it ends, it counts as failed."""
        self.record.checks[name] = "FAILED: it did not end"
        self.record.save(self.path)
        started = time.monotonic()
        outcome = PASSED
        try:
            work()
        except Skipped as reason:
            outcome = f"skipped: {reason}"
        except Failure as failure:
            outcome = f"FAILED: {failure}"
        except Exception as error:  # noqa: BLE001 - the other checks must still run
            traceback.print_exc()
            outcome = f"FAILED: {type(error).__name__}"
        self.record.checks[name] = outcome
        self.record.save(self.path)
        print(f"  {name:<22}{time.monotonic() - started:5.0f} s  {outcome}", flush=True)
        return outcome == PASSED

    @contextlib.contextmanager
    def measuring(self, benchmarks: Mapping[str, Benchmark]) -> Iterator[None]:
        """All peers compile while the block runs. After it, each side has the GPU to itself in turn."""
        peers: dict[str, dict[str, Peer]] = {name: {} for name in benchmarks}
        with contextlib.ExitStack() as stack:
            for name, benchmark in benchmarks.items():
                if benchmark.peer and importlib.util.find_spec("torch"):
                    side, warm_up = benchmark.peer
                    peers[name][side] = stack.enter_context(Peer(self.machine, f"{name}-peer", warm_up))
            yield
            for peer in (peer for sides in peers.values() for peer in sides.values()):
                peer.wait()
            for name, benchmark in benchmarks.items():
                self.check(f"time {name}", partial(self.take_turns, name, benchmark, peers[name]))
                for peer in peers[name].values():
                    peer.stop()

    def take_turns(self, name: str, benchmark: Benchmark, peers: Mapping[str, Peer]) -> None:
        """Our time is recorded even if the peer's is not."""
        result = Result(benchmark.label, benchmark.unit, self.record.gpu, time.strftime("%Y-%m-%d"))
        self.record.timings.pop(name, None)
        sides: Sides = {OURS: benchmark.ours, **peers}
        for _ in range(self.rounds):
            for side, measure in sides.items():
                value = float(f"{measure():.4g}")
                result.samples.setdefault(side, []).append(value)
                self.record.timings[name] = result
                print(f"    {side}: {format_value(value)} {result.unit}", flush=True)
        if benchmark.peer and not peers:
            raise Skipped("the peer needs PyTorch")
