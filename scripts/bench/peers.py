"""What the comparisons with PyTorch share: the program, the models' shapes, and facts about this machine."""

import os
import platform
from pathlib import Path
from typing import Any, NamedTuple


class Shape(NamedTuple):
    """A model, and the batch of one step."""

    width: int
    layers: int
    heads: int
    kv_heads: int
    ffn: int
    vocab: int
    sequences: int
    seq_len: int

    def settings(self) -> list[str]:
        """The flags that give NeuroShard this shape."""
        model = ["width", "layers", "heads", "kv_heads", "ffn", "vocab"]
        return [*(f"--set=model.{key}={getattr(self, key)}" for key in model),
                f"--set=train.batch_sequences={self.sequences}", f"--set=train.seq_len={self.seq_len}"]


class Cpu(NamedTuple):
    name: str
    flags: frozenset[str]


MODELS = {
    "nano": Shape(192, 6, 6, 2, 512, 4096, 4, 256),
    "tiny": Shape(384, 6, 6, 2, 1024, 8192, 4, 256),
    "125m": Shape(768, 12, 12, 4, 2048, 32000, 2, 512),
}
QUIET = 0.05  # share of the cores that others may take
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", "target"))
BINARY = Path(os.environ.get("NEUROSHARD_BIN", TARGET / "release" / "neuroshard")).absolute()


def llama(model: str | Shape) -> Any:
    """transformers' Llama with this shape or that of a preset, and random weights."""
    from transformers import LlamaConfig, LlamaForCausalLM

    shape = MODELS[model] if isinstance(model, str) else model
    config = LlamaConfig(hidden_size=shape.width, num_hidden_layers=shape.layers, num_attention_heads=shape.heads,
                         num_key_value_heads=shape.kv_heads, intermediate_size=shape.ffn, vocab_size=shape.vocab,
                         max_position_embeddings=shape.seq_len, rms_norm_eps=1e-5, tie_word_embeddings=False,
                         attn_implementation="sdpa", use_cache=False)
    return LlamaForCausalLM(config).train()


def busy_seconds() -> float:
    """Total busy time of our cores, including time stolen by the hypervisor."""
    ours = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    lines = map(str.split, Path("/proc/stat").read_text().splitlines())
    # user, nice, system, idle, iowait, irq, softirq, steal
    ticks = sum(int(fields[i]) for fields in lines if fields[0] in ours for i in (1, 2, 3, 6, 7, 8))
    return ticks / os.sysconf("SC_CLK_TCK")


def cpu() -> Cpu:
    lines = (line.partition(":") for line in Path("/proc/cpuinfo").read_text().splitlines())
    facts = {key.strip(): value.strip() for key, _, value in lines}
    name = facts.get("model name", platform.machine())
    flags = frozenset(facts.get("flags", facts.get("Features", "")).split())
    # Virtual machines give every generation of EPYC the same name.
    generations = {"25": 4 if "avx512f" in flags else 3, "26": 5}
    if name.startswith("AMD") and (generation := generations.get(facts.get("cpu family", ""))):
        name += f" (Zen {generation})"
    return Cpu(name, flags)
