"""The user's llama.cpp: its modes, and the check that it is a fair peer."""

import re
from pathlib import Path

from peers import cpu

from .server import HOST, Command, serving
from .workspace import THREADS, Failure, Workspace

# From the flags in /proc/cpuinfo to the features in llama.cpp's log.
SIMD = {"avx2": "AVX2", "fma": "FMA", "f16c": "F16C", "avx512f": "AVX512", "avx512_vnni": "AVX512_VNNI",
        "avx512_bf16": "AVX512_BF16", "amx_int8": "AMX_INT8", "asimd": "NEON", "asimddp": "DOTPROD",
        "i8mm": "MATMUL_INT8"}
NO_FLASH = ["--flash-attn", "off"]
DRAFTS = ["--spec-type", "ngram-simple", "--spec-draft-n-max", "48"]


def missing_simd(log: str, flags: frozenset[str]) -> list[str]:
    """What a CPU with these flags has, but the llama.cpp that wrote this log does not use."""
    used = re.findall(r"(\w+) = 1\b", " ".join(line for line in log.splitlines() if "system_info" in line))
    return [feature for flag, feature in SIMD.items() if flag in flags and feature not in used]


def server_command(directory: Path, gguf: Path, *flags: object) -> Command:
    return lambda port: [directory / "llama-server", "--model", gguf, "--host", HOST, "--port", port, "--threads",
                         THREADS, "--gpu-layers", 0, "--fit", "off", "--no-warmup", *flags]


def checked_directory(space: Workspace) -> Path:
    """The directory of llama.cpp's programs, if they use this CPU's SIMD."""
    if space.llama_dir is None:
        raise Failure("this needs llama.cpp; pass --llama")
    with serving(server_command(space.llama_dir, space.gguf("q8_0"), "--ctx-size", 256, "--verbose")) as server:
        missing = missing_simd(server.log(), cpu().flags)
    if missing:
        raise Failure(f"the llama.cpp in {space.llama_dir} does not use this CPU's {', '.join(missing)}, so the "
                      "comparison would be unfair; compile it on this machine")
    return space.llama_dir


def modes(space: Workspace, clients: int, context: int, with_drafts: bool) -> dict[str, Command]:
    directory = checked_directory(space)
    half = "bf16" if "avx512_bf16" in cpu().flags else "f16"
    found = {"Q8_0": ("q8_0", []), "Q8_0 without flash attention": ("q8_0", NO_FLASH), half: (half, [])}
    if with_drafts:
        found |= {f"{name} with n-gram drafts": (dtype, flags + DRAFTS) for name, (dtype, flags) in found.items()}
    slots = ["--parallel", clients, "--ctx-size", clients * context]
    return {f"llama.cpp, {name}": server_command(directory, space.gguf(dtype), *slots, *flags)
            for name, (dtype, flags) in found.items()}
