"""The rows of the table, and the benchmarks that fill them."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from peers import MODELS

from .federation import simulated_round
from .files import export_gguf, export_hf, prepare
from .lora import lora
from .scoring import choices, text
from .serving import clients, memory, start, stream
from .timing import Sides
from .training import train
from .workspace import Workspace

NANO = MODELS["nano"]
QUARTER = MODELS["125m"]._replace(layers=3, vocab=8000, sequences=1, seq_len=2048)


@dataclass(frozen=True)
class Benchmark:
    """`sides` sets up, yields once, and cleans up. A slow benchmark has only one round with --quick."""

    label: str
    sides: Callable[[Workspace], Iterator[Sides]]
    is_slow: bool = False


@dataclass(frozen=True)
class Row:
    """The labels of the benchmarks, from small to large, take the place of the braces in `task`."""

    task: str
    unit: str
    benchmarks: dict[str, Benchmark]


ROWS = [
    Row("Train {} parameters", "tokens/s", {"train-4m": Benchmark("4M", partial(train, shape=NANO, steps=10))}),
    Row("Train a quarter of 125M, context {}", "tokens/s", {
        "train-2k": Benchmark("2k", partial(train, shape=QUARTER, steps=1)),
        "train-8k": Benchmark("8k", partial(train, shape=QUARTER._replace(seq_len=8192), steps=1), is_slow=True)}),
    Row("LoRA, chats of {} turns", "tokens/s", {
        "lora": Benchmark("2", partial(lora, turns=2, seq_len=1024)),
        "lora-large": Benchmark("5", partial(lora, turns=5, seq_len=2048), is_slow=True)}),
    Row("`prepare` {}", "MB/s", {
        "prepare-small": Benchmark("one book", partial(prepare, count=1)),
        "prepare": Benchmark("all books", partial(prepare, count=None))}),
    Row("`eval` {} tokens", "tokens/s", {
        "eval-small": Benchmark("1k", partial(text, sequences=1, seq_len=1024)),
        "eval": Benchmark("3k", partial(text, sequences=3, seq_len=1024))}),
    Row("Multiple choice, context {}", "items/s", {
        "choices-small": Benchmark("64", partial(choices, count=16, context_tokens=64)),
        "choices": Benchmark("1k", partial(choices, count=2, context_tokens=1000))}),
    Row("Serve a quote, context {}", "tokens/s", {
        "quote": Benchmark("128", partial(stream, prompt_tokens=128, is_quoting=True)),
        "quote-large": Benchmark("1k", partial(stream, prompt_tokens=1000, is_quoting=True))}),
    Row("Serve free text, context {}", "tokens/s", {
        "free": Benchmark("128", partial(stream, prompt_tokens=128, is_quoting=False)),
        "free-large": Benchmark("1k", partial(stream, prompt_tokens=1000, is_quoting=False))}),
    Row("Serve {} clients", "tokens/s", {
        "clients-small": Benchmark("4", partial(clients, count=4)),
        "clients": Benchmark("16", partial(clients, count=16))}),
    Row("Start and answer, context {}", "s", {
        "start": Benchmark("16", partial(start, prompt_tokens=16)),
        "start-large": Benchmark("1k", partial(start, prompt_tokens=1000))}),
    Row("Memory to serve", "MiB", {"memory": Benchmark("", memory)}),
    Row("`export` to {}", "s", {
        "export-gguf": Benchmark("Q8_0", export_gguf),
        "export-hf": Benchmark("f32", export_hf)}),
    Row("Simulate a round, {} parameters", "s", {
        "round": Benchmark("4M", partial(simulated_round, model=NANO, rounds=8)),
        "round-large": Benchmark("31M", partial(simulated_round, model=QUARTER, rounds=2), is_slow=True)}),
]
ROW_OF = {name: row for row in ROWS for name in row.benchmarks}

# One input of every row comes first, so that a run that is cut short has the most to show.
FIRST = ["train-2k", "train-4m", "lora", "quote", "free", "clients", "eval", "choices", "prepare", "start", "memory",
         "export-gguf", "round"]
LAST = ["round-large", "lora-large"]
ORDER = FIRST + [name for name in ROW_OF if name not in FIRST + LAST] + LAST
