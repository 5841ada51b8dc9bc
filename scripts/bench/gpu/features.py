"""Times the commands besides plain training, through the command line and HTTP."""

import contextlib
import itertools
import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from comparisons.federation import simulated_round
from comparisons.server import HOST, Server, serving
from comparisons.serving import FREE_TEMPERATURE
from comparisons.timing import OURS
from comparisons.workspace import Workspace, seconds
from peers import BINARY

from . import torch_features
from .machine import Machine
from .session import Benchmark
from .steps import sustained
from .torch_steps import Device

STREAMS = [1, 16, 64]
PROMPT_WORDS = 8
# About as many as those words have.
PROMPT_TOKENS = 16
QUESTION_WORDS = 32
CHOICE_WORDS = 4
PRIVATE_RECORDS = 2000


def passages(machine: Machine, words: int) -> Iterator[str]:
    """Pieces of the text. None repeats, so that no cache gains."""
    with machine.text().open() as file:
        ordinary = (word for line in file for word in json.loads(line)["text"].split() if word.isalpha())
        while piece := list(itertools.islice(ordinary, words)):
            yield " ".join(piece)


def write_task(machine: Machine) -> Path:
    """A multiple-choice task with the columns of ARC."""
    choices = passages(machine, CHOICE_WORDS)
    questions = itertools.islice(passages(machine, QUESTION_WORDS), machine.sizes.choice_items)
    items = ({"question": question, "answerKey": "A",
              "choices": {"text": list(itertools.islice(choices, 4)), "label": list("ABCD")}} for question in questions)
    path = machine.work / "task.jsonl"
    path.write_text("".join(json.dumps(item) + "\n" for item in items))
    return path


def lora(machine: Machine) -> float:
    shape = machine.sizes.model
    return sustained(machine, "lora", machine.dataset(), "--from", machine.model(), "--lora", torch_features.LORA_RANK,
                     "--batch", shape.sequences, "--seq-len", shape.seq_len)["tokens_per_s"]


def private_steps(machine: Machine) -> float:
    text = machine.work / "private.jsonl"
    with machine.text().open() as file:
        text.write_text("".join(itertools.islice(file, PRIVATE_RECORDS)))
    settings = machine.sizes.small_model.settings()
    return sustained(machine, "private", text, *settings, "--set=privacy.epsilon=8")["tokens_per_s"]


def score_text(machine: Machine) -> float:
    sequences = machine.sizes.eval_sequences
    seq_len = machine.sizes.model.seq_len
    command = ["eval", machine.model(), machine.dataset(), "--split", "train", "--seq-len", seq_len]
    return sequences * seq_len / seconds(machine.run, "eval", *command, "--sequences", sequences, machine.device)


def score_choices(machine: Machine, task: Path) -> float:
    return machine.sizes.choice_items / seconds(machine.run, "choices", "eval", machine.model(), task, machine.device)


def server(machine: Machine) -> contextlib.AbstractContextManager[Server]:
    return serving(lambda port: [BINARY, "serve", machine.model(), "--address", f"{HOST}:{port}", machine.device])


def serve_streams(machine: Machine, streams: int) -> float:
    """Generated tokens per second of simultaneous requests, from the first request to the last token."""
    prompts = passages(machine, PROMPT_WORDS)
    tokens = machine.sizes.completion_tokens
    with server(machine) as running, ThreadPoolExecutor(streams) as pool:
        def complete_all() -> None:
            complete = partial(running.complete, tokens=tokens, temperature=FREE_TEMPERATURE)
            list(pool.map(complete, itertools.islice(prompts, streams)))

        complete_all()
        return streams * tokens / seconds(complete_all)


def start_and_answer(machine: Machine) -> float:
    prompt = next(passages(machine, PROMPT_WORDS))
    started = time.perf_counter()
    with server(machine) as running:
        return time.perf_counter() - started + running.complete(prompt, 8, FREE_TEMPERATURE).first_s


def round_seconds(machine: Machine) -> float:
    space = Workspace(machine.work, [], None, None)
    return next(simulated_round(space, machine.sizes.small_model, rounds=40 if machine.is_dry else 2))[OURS]()


def feature_benchmarks(machine: Machine) -> dict[str, Benchmark]:
    sizes = machine.sizes
    device = Device(machine.kind, sizes.turn_s)
    model = machine.model()
    inputs = model, machine.dataset(), sizes.model, device
    task = write_task(machine)
    compiled = "transformers, compiled bf16"
    benchmarks = {
        "lora": Benchmark("1b", "tokens/s", partial(lora, machine),
                          ("PEFT, compiled bf16", partial(torch_features.peft_steps, *inputs))),
        "eval": Benchmark("1b", "tokens/s", partial(score_text, machine),
                          (compiled, partial(torch_features.transformers_text, *inputs))),
        "choices": Benchmark("1b", "items/s", partial(score_choices, machine, task), (
            "transformers, eager bf16", partial(torch_features.transformers_choices, model, task, device))),
    }
    for streams in STREAMS[:1 if machine.is_dry else None]:
        peer = partial(torch_features.transformers_generate, model, streams, PROMPT_TOKENS, sizes.completion_tokens,
                       device)
        benchmarks[f"serve-{streams}"] = Benchmark(str(streams), "tokens/s", partial(serve_streams, machine, streams),
                                                   (compiled, peer))
    return benchmarks | {
        "start": Benchmark("1b", "s", partial(start_and_answer, machine)),
        "private": Benchmark("125m", "tokens/s", partial(private_steps, machine)),
        "round": Benchmark("125m", "s", partial(round_seconds, machine)),
    }
