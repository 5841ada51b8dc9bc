"""Checks that a GPU computes the bits of a CPU, also after a kill, from PTX and on several ranks."""

import json
import re
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from comparisons.workspace import THREADS, Failure

from .machine import COMMAND_LIMIT_S, ONLY_STEPS, Machine
from .session import Session, Skipped
from .sizes import README_RUN, layer_of

DOCTOR_LIMIT_S = 200
SANITIZERS = ["memcheck", "racecheck", "synccheck", "initcheck"]
# The checks share the cores, so none may bind itself to some.
SHARING = [f"--set=device.threads={max(1, THREADS // 4)}", "--set=parallel.bind=false",
           "--set=parallel.oversubscribe=true"]


def state_hash(machine: Machine, name: str, output: str) -> str:
    if found := re.search(r"^state hash +([0-9a-f]{64})$", output, re.MULTILINE):
        return found[1]
    raise machine.failure(name, "the run has printed no state hash")


def train(machine: Machine, name: str, arguments: str, *more: object, under: Sequence[str] = (),
          variables: Mapping[str, str] | None = None, limit_s: float = COMMAND_LIMIT_S) -> str:
    """The state hash of a new run, on the GPU unless `more` names another device."""
    run = machine.fresh(name)
    output = machine.run(name, "train", *arguments.split(), "--out", run, *ONLY_STEPS, *SHARING, machine.device, *more,
                         under=under, variables=variables, limit_s=limit_s)
    shutil.rmtree(run)
    return state_hash(machine, name, output)


def train_on_cpu(machine: Machine, name: str, arguments: str, *more: object) -> str:
    return train(machine, f"{name}-cpu", arguments, *more, "--set=device.kind=cpu")


def expect_equal(found: str, expected: str, other: str) -> None:
    if found != expected:
        raise Failure(f"the state hash is {found[:16]}, and {expected[:16]} {other}")


def short_run(session: Session, name: str) -> None:
    machine = session.machine
    arguments = machine.sizes.short_runs[name]
    found = train(machine, name, arguments)
    session.record.runs[name] = {"arguments": arguments, "state_hash": found}
    expect_equal(found, train_on_cpu(machine, name, arguments), "on the CPU")


def needs_gpu(machine: Machine) -> None:
    if machine.is_dry:
        raise Skipped("it needs a GPU")


def doctor(machine: Machine) -> None:
    """The self-test in both profiles, packed documents, decoding, and a run on each GPU and on all."""
    needs_gpu(machine)
    output = machine.run("doctor", "doctor", "--gpu", under=["env", "-C", str(machine.logs)], limit_s=DOCTOR_LIMIT_S)
    if "FALLBACK" in output:
        raise machine.failure("doctor", "a kernel has failed the self-test")


def kernels(machine: Machine) -> None:
    """Each kernel on ragged shapes, against the CPU and against itself."""
    only = ["--op", "rope"] if machine.is_dry else []
    machine.run("kernels", "bench", "--check", 3, *only, machine.device, SHARING[0])


def resume(machine: Machine) -> None:
    arguments = f"{layer_of(128, 2, 1, 256)} --steps 200 --batch 2 --seq-len 64"
    run = machine.fresh("killed")
    deadline = time.monotonic() + COMMAND_LIMIT_S
    with machine.start("killed", "train", *arguments.split(), "--out", run, *SHARING, machine.device,
                       "--set=train.eval_sequences=0", "--set=train.checkpoint_every=5") as process:
        while not any(run.glob("checkpoints/[0-9]*[0-9]/manifest.json")) and time.monotonic() < deadline:
            if process.poll() is not None:
                raise machine.failure("killed", "the run has ended without a checkpoint")
            time.sleep(0.005)
    if "state hash" in machine.log("killed").read_text():
        raise machine.failure("killed", "the run has ended before it could be killed")
    resumed = state_hash(machine, "resumed", machine.run("resumed", "train", "--resume", run))
    expect_equal(resumed, train_on_cpu(machine, "whole", arguments), "without the kill, on the CPU")


def ptx(machine: Machine) -> None:
    """What a GPU runs for which the program has no machine code. The other cache repeats the self-test."""
    needs_gpu(machine)
    variables = {"CUDA_FORCE_PTX_JIT": "1", "XDG_CACHE_HOME": str(machine.fresh("ptx-cache"))}
    found = train(machine, "ptx", README_RUN, variables=variables)
    expect_equal(found, train_on_cpu(machine, "ptx", README_RUN), "on the CPU")


def ranks(machine: Machine) -> None:
    """Two ranks in each layout that has collectives of its own. They share the GPU if there is only one."""
    arguments = "--size 4m --steps 4 --batch 4 --seq-len 128 --set=optim.kind=muon --set=parallel.shards=2"
    components = json.loads(machine.run("gpus", "doctor", "--json").partition("\n")[2])["components"]
    has_two = any(component["name"] == "GPU 1" for component in components)
    shared = [] if has_two or machine.is_dry else ["--set=device.index=0"]
    expected = train_on_cpu(machine, "ranks", arguments)
    for layout in ["zero=1", "zero=3", "stages=2"][:1 if machine.is_dry else None]:
        found = train(machine, f"ranks-{layout}", arguments, "--ranks", 2, f"--set=parallel.{layout}", *shared)
        expect_equal(found, expected, f"on one CPU, with {layout}")


def demo(machine: Machine) -> None:
    """Four members train on the GPU, and convict the cheater with a proof that they check on the CPU."""
    needs_gpu(machine)
    output = machine.run("demo", "demo", "--dir", machine.fresh("demo"), "--json", machine.device)
    outcome = json.loads(output[output.rindex("\n{"):].splitlines()[1])
    if not outcome["agree"] or [bool(cheater["fraud_proof"]) for cheater in outcome["caught"]] != [True]:
        raise machine.failure("demo", "the members disagree, or have not convicted exactly one by a proof")


def sanitizer(machine: Machine, tool: str) -> None:
    needs_gpu(machine)
    if not shutil.which("compute-sanitizer"):
        raise Skipped("compute-sanitizer is not installed")
    # The heads have 128 elements in one run and 64 in the other.
    for heads in 2, 4:
        arguments = f"{layer_of(256, heads, 1, 704)} --steps 1 --batch 1 --seq-len 300 --set=optim.kind=muon"
        name = f"{tool}-{heads}"
        try:
            train(machine, name, arguments, "--set=device.self_test=false", limit_s=COMMAND_LIMIT_S / 2,
                  under=["compute-sanitizer", "--tool", tool, "--error-exitcode", "9"])
        except Failure:
            if "Device not supported" in machine.output(name):
                raise Skipped("compute-sanitizer cannot use this device") from None
            raise


def check_bits(session: Session) -> None:
    machine = session.machine
    first, *others = machine.sizes.short_runs
    checks: dict[str, Callable[[], None]] = {check.__name__: partial(check, machine)
                                             for check in (doctor, ptx, demo, kernels, ranks, resume)}
    checks |= {f"run {name}": partial(short_run, session, name) for name in others}
    checks |= {tool: partial(sanitizer, machine, tool) for tool in SANITIZERS}
    # The first run takes the self-test for all.
    session.check(f"run {first}", partial(short_run, session, first))
    with ThreadPoolExecutor(THREADS) as pool:
        list(pool.map(session.check, checks, checks.values()))
