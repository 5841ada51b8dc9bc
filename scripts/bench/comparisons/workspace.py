"""The inputs of one benchmark, and how it runs programs."""

import itertools
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from peers import BINARY

ROOT = Path(__file__).resolve().parents[3]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
THREADS = len(os.sched_getaffinity(0))
ON_CPU = ["--set=device.kind=cpu", f"--set=device.threads={THREADS}"]
TIMEOUT_S = 600


class Failure(Exception):
    """A benchmark cannot give a fair number. Its message says why."""


def run(*command: object) -> str:
    """Runs a command, and returns its output."""
    words = list(map(str, command))
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace",
                          timeout=TIMEOUT_S, check=False)
    if done.returncode:
        raise Failure(f"{' '.join(words)} failed:\n{done.stderr[-2000:]}")
    return done.stdout


def neuroshard(*arguments: object) -> str:
    return run(BINARY, *arguments)


def seconds(work: Callable[..., object], *arguments: object) -> float:
    """The time of one call on the clock."""
    started = time.perf_counter()
    work(*arguments)
    return time.perf_counter() - started


@dataclass
class Workspace:
    temp: Path
    books: list[Path]
    llama_dir: Path | None
    model_dir: Path | None

    @cached_property
    def model(self) -> Path:
        from huggingface_hub import snapshot_download

        return self.model_dir or Path(snapshot_download(MODEL, allow_patterns=["*.json", "model.safetensors"]))

    @cached_property
    def tokenizer(self) -> Any:
        from transformers import AutoTokenizer

        return AutoTokenizer.from_pretrained(self.model)

    @cached_property
    def paragraphs(self) -> Iterator[str]:
        """The books' paragraphs of a usual length. Each is read only once, so that no cache gains from repetition."""
        texts = (text for book in self.books for text in book.read_text(encoding="utf-8").split("\n\n"))
        usual = (text for text in (" ".join(it.split()) for it in texts) if 100 < len(text) < 900)
        # A book begins with its licence and its table of contents.
        yield from itertools.islice(usual, 50, None)
        raise Failure("the books have too few paragraphs")

    def passage(self, tokens: int) -> str:
        """New text of this length."""
        ids: list[int] = []
        while len(ids) < tokens:
            ids += self.tokenizer.encode(" " + next(self.paragraphs))
        return str(self.tokenizer.decode(ids[:tokens]))

    def gguf(self, dtype: str) -> Path:
        path = self.temp / f"{dtype}.gguf"
        if not path.exists():
            neuroshard("export", self.model, path, "--dtype", dtype)
        return path
