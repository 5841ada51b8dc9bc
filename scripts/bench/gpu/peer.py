"""Runs a peer in a process of its own, so that all can compile at once, and a crash ends only one."""

import contextlib
import multiprocessing
import os
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Self

from comparisons.timing import Side

from .machine import Machine

# Compiles what a peer needs, and returns its measurement. It must be picklable.
WarmUp = Callable[[], Side]
WARM_UP_LIMIT_S = 270
TURN_LIMIT_S = 60


class Peer:
    """Calling it measures one turn."""

    def __init__(self, machine: Machine, name: str, warm_up: WarmUp) -> None:
        self.machine = machine
        self.name = name
        context = multiprocessing.get_context("spawn")
        self.pipe, its_pipe = context.Pipe()
        self.process = context.Process(target=serve, args=(its_pipe, machine.log(name), machine.kind, warm_up))
        self.process.start()
        its_pipe.close()
        self.deadline = time.monotonic() + WARM_UP_LIMIT_S
        self.is_ready = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def __call__(self) -> float:
        value = None
        if self.is_ready:
            self.pipe.send(None)
            value = self.receive(TURN_LIMIT_S)
        if value is None:
            raise self.machine.failure(self.name, "the peer has failed")
        return value

    def wait(self) -> None:
        """Until it has warmed up, or has failed to."""
        self.is_ready = self.receive(max(0, self.deadline - time.monotonic())) is not None
        if not self.is_ready:
            self.stop()

    def receive(self, limit_s: float) -> float | None:
        with contextlib.suppress(EOFError):
            if self.pipe.poll(limit_s):
                return float(self.pipe.recv())
        return None

    def stop(self) -> None:
        self.process.kill()
        self.process.join()


def serve(pipe: Connection, log: Path, device: str, warm_up: WarmUp) -> None:
    with log.open("w") as file:
        for descriptor in 1, 2:
            os.dup2(file.fileno(), descriptor)
    import torch
    import torch._dynamo

    torch.manual_seed(1)
    # Otherwise a compiled function would silently run eager.
    torch._dynamo.config.fail_on_recompile_limit_hit = True
    measure = warm_up()
    value = 0.0
    while True:
        if device == "cuda":
            torch.cuda.empty_cache()
        pipe.send(value)
        pipe.recv()
        value = measure()
