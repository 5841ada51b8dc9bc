"""The commands that write files: `prepare` against tokenizers, and `export` against converters."""

import os
import shutil
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from prepare import END, LEARNED_TOKENS, tiktoken_arguments, write_qwen_tokenizer

from . import llama_cpp
from .timing import OURS, Side, Sides
from .workspace import THREADS, Workspace, neuroshard, run, seconds


def writing(space: Workspace, write: Callable[[Path], object]) -> Side:
    """The seconds until what `write` puts into an empty directory is on the disk, as NeuroShard's files are."""
    directory = space.temp / "written"

    def write_and_sync() -> None:
        write(directory)
        for path in filter(Path.is_file, directory.rglob("*")):
            with path.open("rb") as file:
                os.fsync(file.fileno())

    def measure() -> float:
        directory.mkdir()
        taken = seconds(write_and_sync)
        shutil.rmtree(directory)
        return taken

    measure()
    return measure


def prepare(space: Workspace, count: int | None) -> Iterator[Sides]:
    """MB per second for the first `count` books. The tokenizer has Qwen's rule, since Gigatoken refuses SmolLM2's."""
    import awkward
    import gigatoken
    import tiktoken

    books = space.books[:count]
    mb = sum(book.stat().st_size for book in books) / 1e6
    neuroshard("prepare", *space.books, "--out", space.temp / "learned", "--vocab-size", LEARNED_TOKENS)
    tokenizer = space.temp / "qwen/tokenizer.json"
    write_qwen_tokenizer(space.temp / "learned/tokenizer.json", tokenizer)
    arguments = tiktoken_arguments(tokenizer)

    def save(directory: Path, arrays: Iterable[Any]) -> None:
        with (directory / "tokens").open("wb") as file:
            for tokens in arrays:
                file.write(tokens.astype("uint16").tobytes())

    def with_gigatoken(directory: Path) -> None:
        source = gigatoken.TextFileSource(list(map(str, books)), END)
        save(directory, [awkward.flatten(gigatoken.Tokenizer(str(tokenizer)).encode_files(source)).to_numpy()])

    def with_tiktoken(directory: Path) -> None:
        encoding = tiktoken.Encoding(**arguments)
        texts = (book.read_text(encoding="utf-8") for book in books)
        with ThreadPoolExecutor(THREADS) as pool:
            save(directory, pool.map(lambda text: encoding.encode_to_numpy(text, disallowed_special=()), texts))

    def side(write: Callable[[Path], object]) -> Side:
        measure = writing(space, write)
        return lambda: mb / measure()

    yield {OURS: side(lambda out: neuroshard("prepare", *books, "--out", out / "data", "--tokenizer", tokenizer)),
           "Gigatoken": side(with_gigatoken), "tiktoken": side(with_tiktoken)}


def export_gguf(space: Workspace) -> Iterator[Sides]:
    """llama-quantize starts from a GGUF file in f16, whose conversion is not timed."""
    quantize = [llama_cpp.checked_directory(space) / "llama-quantize", space.gguf("f16")]
    yield {OURS: writing(space, lambda out: neuroshard("export", space.model, out / "q.gguf", "--dtype", "q8_0")),
           "llama.cpp": writing(space, lambda out: run(*quantize, out / "q.gguf", "q8_0", THREADS))}


def export_hf(space: Workspace) -> Iterator[Sides]:
    import torch
    from transformers import AutoModelForCausalLM

    def convert(directory: Path) -> None:
        AutoModelForCausalLM.from_pretrained(space.model, dtype=torch.float32).save_pretrained(directory)

    yield {OURS: writing(space, lambda out: neuroshard("export", space.model, out / "hf", "--dtype", "f32")),
           "transformers": writing(space, convert)}
