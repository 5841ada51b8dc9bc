"""The machine under test: how the program runs on it, and the inputs that the parts share."""

import contextlib
import json
import os
import random
import shutil
import signal
import subprocess
import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from comparisons.workspace import ROOT, Failure
from peers import BINARY

from .sizes import DRY, REAL, Sizes

ONLY_STEPS = ["--set=train.eval_sequences=0", "--set=train.checkpoint_every=0"]
COMMAND_LIMIT_S = 150
FALLBACK = "fail the self-test"
# Larger files are mostly generated tables.
MAX_SOURCE_BYTES = 400_000


@dataclass(frozen=True)
class Machine:
    """`work` keeps the dataset and the model for later parts. `logs` gets the output of every command."""

    work: Path
    logs: Path
    is_dry: bool

    @property
    def sizes(self) -> Sizes:
        return DRY if self.is_dry else REAL

    @property
    def kind(self) -> str:
        return "cpu" if self.is_dry else "cuda"

    @property
    def device(self) -> str:
        return f"--set=device.kind={self.kind}"

    def log(self, name: str) -> Path:
        return self.logs / f"{name}.log"

    def fresh(self, name: str) -> Path:
        """A path in `work` at which there is nothing."""
        shutil.rmtree(self.work / name, ignore_errors=True)
        return self.work / name

    @contextlib.contextmanager
    def start(self, name: str, *arguments: object, under: Sequence[str] = (),
              variables: Mapping[str, str] | None = None) -> Iterator[subprocess.Popen[bytes]]:
        """Starts the program in the repository, and at the end kills it with its children."""
        words = [*under, str(BINARY), *map(str, arguments)]
        with self.log(name).open("w") as log:
            print("$", *words, file=log, flush=True)
            with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=ROOT,
                                  env={**os.environ, **(variables or {})}, process_group=0) as process:
                try:
                    yield process
                finally:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)

    def run(self, name: str, *arguments: object, under: Sequence[str] = (),
            variables: Mapping[str, str] | None = None, limit_s: float = COMMAND_LIMIT_S) -> str:
        """Runs the program, and returns all that it has printed."""
        with self.start(name, *arguments, under=under, variables=variables) as process:
            try:
                process.wait(limit_s)
            except subprocess.TimeoutExpired:
                raise self.failure(name, f"no end within {limit_s} s") from None
        if process.returncode:
            raise self.failure(name, f"exit code {process.returncode}")
        return self.output(name)

    def output(self, name: str) -> str:
        """What a command has printed. Neither its bits nor its speed count if it has avoided the fastest kernels."""
        text = self.log(name).read_text(errors="replace")
        if FALLBACK in text:
            raise self.failure(name, "it fell back to simpler kernels")
        return text

    def failure(self, name: str, what: str) -> Failure:
        return Failure(f"{what}; see {self.log(name).name}")

    def text(self) -> Path:
        """The sources of this Python's packages, as JSON Lines: much real text that needs no download."""
        path = self.work / "text.jsonl"
        if not path.exists():
            roots = {Path(sysconfig.get_path(name)) for name in ("purelib", "stdlib")}
            sources = sorted({source for root in roots for source in root.rglob("*.py")})
            random.Random(1).shuffle(sources)
            with path.with_suffix(".part").open("w") as file:
                for source in filter(Path.is_file, sources):
                    if file.tell() >= self.sizes.text_bytes:
                        break
                    if 0 < source.stat().st_size < MAX_SOURCE_BYTES:
                        print(json.dumps({"text": source.read_text("utf-8", errors="replace")}), file=file)
            path.with_suffix(".part").rename(path)
        return path

    def dataset(self) -> Path:
        path = self.work / "dataset"
        if not (path / "manifest.json").exists():
            vocab = self.sizes.model.vocab
            self.run("prepare", "prepare", self.text(), "--out", self.fresh(path.name), "--vocab-size", vocab)
        return path

    def model(self) -> Path:
        """A Hugging Face model in bf16, with the dataset's tokenizer and nearly random weights."""
        path = self.work / "model"
        if not path.exists():
            run = self.fresh("model-run")
            self.run("model", "train", self.dataset(), *self.sizes.model.settings(), "--steps", 1, "--out", run,
                     *ONLY_STEPS, self.device)
            self.run("model-export", "export", run, path, "--dtype", "bf16")
            shutil.rmtree(run)
        return path


def metrics(run: Path, kind: str) -> list[dict[str, Any]]:
    """The complete lines of this kind in the metrics of a run, which may still be writing."""
    path = run / "metrics.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [record for record in map(json.loads, lines) if record["kind"] == kind]
