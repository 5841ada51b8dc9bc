#!/usr/bin/env python3
"""Compares `neuroshard prepare` with tiktoken, Gigatoken and transformers, in MB per CPU second.

    cargo build --release && pip install tiktoken gigatoken transformers jinja2
    scripts/bench/prepare.py BOOKS MODEL [MODEL...]

BOOKS is a folder of `.txt` files, each of which is read once, so that no cache gains from repetition. A MODEL is a
Hugging Face folder with a byte-level BPE. One more row has Qwen's rule and normalizer, with a vocabulary that
`prepare` learns from the books. The chats consist of the books' paragraphs, and use the first MODEL's template.

Every side runs on one thread, and the best of its rounds counts. NeuroShard's time is that of the whole process and
its workers, which also hash, deduplicate and split the data. A peer's time excludes its imports. Gigatoken's includes
loading the tokenizer, while tiktoken gets its vocabulary ready-made, and transformers a loaded tokenizer.
"""

import argparse
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

GPT2_RULE = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"
# GPT-2's rule after each digit has been split off, as one pattern.
SMOLLM_RULE = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+|\s+(?![^\s\p{N}])|\s+"
QWEN_RULE = (r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}"
             r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+")
END = "<|endoftext|>"
LEARNED_TOKENS = 16384
CHAT_BYTES = 4_000_000


@dataclass(frozen=True)
class Usage:
    cpu_s: float
    peak_mb: float


class Bench:
    """Times both sides, with their outputs in the folder `temp`."""

    def __init__(self, program: str, temp: Path, rounds: int) -> None:
        self.program = program
        self.temp = temp
        self.rounds = rounds
        self.dataset = temp / "dataset"

    def prepare_once(self, *arguments: str | Path) -> Usage:
        shutil.rmtree(self.dataset, ignore_errors=True)
        with tempfile.TemporaryFile() as log:
            command = [self.program, "prepare", *map(str, arguments), "--out", str(self.dataset)]
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            _, status, usage = os.wait4(process.pid, 0)
            if status != 0:
                log.seek(0)
                raise SystemExit(f"{command} failed:\n{log.read().decode(errors='replace')}")
        return Usage(usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1e3)

    def prepare(self, *arguments: str | Path) -> Usage:
        return min((self.prepare_once(*arguments) for _ in range(self.rounds)), key=lambda usage: usage.cpu_s)

    def peer(self, encode: Callable[[], Iterable[Any]]) -> float:
        """The CPU seconds to write the arrays of tokens that `encode` returns."""
        import numpy

        times = []
        for _ in range(self.rounds):
            started = time.process_time()
            with (self.temp / "tokens").open("wb") as file:
                for tokens in encode():
                    file.write(numpy.asarray(tokens, numpy.uint32).tobytes())
            times.append(time.process_time() - started)
        return min(times)


def splitting_rule(tokenizer: dict[str, Any]) -> str:
    """The pre-tokenizer as the one pattern that tiktoken takes."""
    first = tokenizer["pre_tokenizer"].get("pretokenizers", [tokenizer["pre_tokenizer"]])[0]
    if first["type"] == "Split":
        return str(first["pattern"]["Regex"])
    return SMOLLM_RULE if first["type"] == "Digits" else GPT2_RULE


def tiktoken_arguments(path: Path) -> dict[str, Any]:
    """A tokenizer.json as the arguments of `tiktoken.Encoding`."""
    tokenizer = json.loads(path.read_text(encoding="utf-8"))
    printable = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    others = [byte for byte in range(256) if byte not in printable]
    byte_of = {chr(byte): byte for byte in printable} | {chr(0x100 + at): byte for at, byte in enumerate(others)}
    vocab = tokenizer["model"]["vocab"].items()
    ranks = {bytes(map(byte_of.__getitem__, text)): token for text, token in vocab if set(text) <= byte_of.keys()}
    return {"name": "model", "pat_str": splitting_rule(tokenizer), "mergeable_ranks": ranks, "special_tokens": {}}


def time_tiktoken(bench: Bench, files: list[Path], path: Path) -> float:
    import tiktoken

    arguments = tiktoken_arguments(path)

    def encode() -> Iterable[Any]:
        encoding = tiktoken.Encoding(**arguments)
        return (encoding.encode_to_numpy(file.read_text(encoding="utf-8"), disallowed_special=()) for file in files)

    return bench.peer(encode)


def time_gigatoken(bench: Bench, files: list[Path], path: Path | None) -> float | None:
    """Without the `path` of a tokenizer, it learns one first. None if it refuses the tokenizer."""
    import awkward
    import gigatoken

    source = gigatoken.TextFileSource(list(map(str, files)), END)
    # What it learns is no tokenizer.json, so it then encodes with one of the same size.
    used = str(path or bench.temp / "qwen/tokenizer.json")
    try:
        gigatoken.Tokenizer(used)
    except (ValueError, RuntimeError):
        return None

    def encode() -> Iterable[Any]:
        if path is None:
            gigatoken.train_bpe(source, LEARNED_TOKENS, [END])
        return [awkward.flatten(gigatoken.Tokenizer(used).encode_files(source)).to_numpy()]

    return bench.peer(encode)


def time_transformers(bench: Bench, chats: Path, model: Path) -> float:
    """In batches, as TRL prepares chats, but without loss masks."""
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(model)

    def encode() -> Iterable[Any]:
        records = [json.loads(line)["messages"] for line in chats.read_text(encoding="utf-8").splitlines()]
        for start in range(0, len(records), 256):
            yield from tokenizer.apply_chat_template(records[start:start + 256], return_dict=True)["input_ids"]

    return bench.peer(encode)


def write_qwen_tokenizer(learned: Path, path: Path) -> None:
    tokenizer = json.loads(learned.read_text(encoding="utf-8"))
    tokenizer["normalizer"] = {"type": "NFC"}
    tokenizer["pre_tokenizer"]["pretokenizers"][0]["pattern"]["Regex"] = QWEN_RULE
    path.parent.mkdir()
    path.write_text(json.dumps(tokenizer), encoding="utf-8")


def write_chats(files: list[Path], path: Path) -> None:
    """Chats of four messages, in which no paragraph occurs twice."""
    paragraphs = (" ".join(it.split()) for file in files for it in file.read_text(encoding="utf-8").split("\n\n"))
    usual = (text for text in paragraphs if 100 < len(text) < 900)
    with path.open("w", encoding="utf-8") as out:
        for texts in zip(usual, usual, usual, usual, strict=False):
            turns = zip(["user", "assistant"] * 2, texts, strict=True)
            messages = [{"role": role, "content": text} for role, text in turns]
            print(json.dumps({"messages": messages}), file=out)
            if out.tell() > CHAT_BYTES:
                break


def write_copies(files: list[Path], folder: Path, count: int) -> None:
    """Each copy has other line ends, so that none is dropped as a duplicate."""
    folder.mkdir()
    for copy in range(count):
        for file in files:
            (folder / f"{copy}-{file.name}").write_bytes(file.read_bytes().replace(b"\n", b" %d\n" % copy))


def format_row(name: str, files: list[Path], ours: Usage, peers: dict[str, float | None]) -> str:
    mb = sum(file.stat().st_size for file in files) / 1e6
    cells = [f"{peer} refuses it" if cpu_s is None else f"{peer} {mb / cpu_s:.1f}: **{cpu_s / ours.cpu_s:.2f}**"
             for peer, cpu_s in peers.items()]
    return f"| {name} | {mb:.1f} | {mb / ours.cpu_s:.1f} | {ours.peak_mb:.0f} | {'; '.join(cells)} |"


def compare(bench: Bench, books: Path, models: list[Path]) -> None:
    files = sorted(books.glob("*.txt"))
    chats = bench.temp / "chats.jsonl"
    qwen = bench.temp / "qwen/tokenizer.json"
    # A child's peak memory starts at this process's size, so our side runs before the peers are imported.
    learning = bench.prepare(*files, f"--vocab-size={LEARNED_TOKENS}")
    write_qwen_tokenizer(bench.dataset / "tokenizer.json", qwen)
    tokenizers = {model.name: model / "tokenizer.json" for model in models} | {"Qwen's rule": qwen}
    texts = {name: bench.prepare(*files, "--tokenizer", path) for name, path in tokenizers.items()}
    write_copies(files, bench.temp / "copies", 10)
    tenfold = bench.prepare_once(bench.temp / "copies", "--tokenizer", qwen)
    write_chats(files, chats)
    of_chats = bench.prepare(chats, "--tokenizer", models[0] / "tokenizer.json")

    rows = ["| input | MB | MB per CPU second | peak MB | peers' MB per CPU second: our ratio |"]
    rows.append("|---|--:|--:|--:|---|")
    for name, path in tokenizers.items():
        peers = {"tiktoken": time_tiktoken(bench, files, path), "Gigatoken": time_gigatoken(bench, files, path)}
        rows.append(format_row(name, files, texts[name], peers))
    rows.append(format_row("Qwen's rule, ten copies", list((bench.temp / "copies").iterdir()), tenfold, {}))
    rows.append(format_row("a new tokenizer", files, learning, {"Gigatoken": time_gigatoken(bench, files, None)}))
    rows.append(format_row("chats", [chats], of_chats, {"transformers": time_transformers(bench, chats, models[0])}))
    # At the end, because Gigatoken prints its progress.
    print("", *rows, sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("books", metavar="BOOKS", type=Path)
    parser.add_argument("models", metavar="MODEL", type=Path, nargs="+")
    parser.add_argument("--neuroshard", default=f"{os.environ.get('CARGO_TARGET_DIR', 'target')}/release/neuroshard")
    parser.add_argument("--rounds", type=int, default=2)
    args = parser.parse_args()
    # The libraries read these when they start their threads.
    os.environ.update(RAYON_NUM_THREADS="1", TOKENIZERS_PARALLELISM="false", TRANSFORMERS_VERBOSITY="error")
    with tempfile.TemporaryDirectory() as temp:
        compare(Bench(args.neuroshard, Path(temp), args.rounds), args.books, args.models)


if __name__ == "__main__":
    main()
