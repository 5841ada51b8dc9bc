"""How much work the checks and benchmarks do on a GPU, and in a dry run."""

from dataclasses import dataclass

from peers import Shape


@dataclass(frozen=True)
class Sizes:
    # The arguments of `train` for the runs that a CPU repeats. Paths are relative to the repository.
    short_runs: dict[str, str]
    # The shapes of the timed steps, by the names in their benchmarks.
    steps: dict[str, Shape]
    # How long each side works in a turn. A GPU lowers its clock only under a sustained load.
    turn_s: float
    text_bytes: int
    # `train` with default settings.
    job_size: str
    job_tokens: str
    # The model that is adapted, scored and served, with the batch of LoRA and of the peer's evaluation.
    model: Shape
    eval_sequences: int
    choice_items: int
    completion_tokens: int
    # The model of private steps and of a federation's rounds.
    small_model: Shape


def layer_of(width: int, heads: int, kv_heads: int, ffn: int) -> str:
    """The flags for a model with one layer of these sizes."""
    return (f"--set=model.width={width} --set=model.layers=1 --set=model.heads={heads} "
            f"--set=model.kv_heads={kv_heads} --set=model.ffn={ffn}")


README_RUN = "--size 1m --steps 5 --seq-len 32 --batch 4"
SMALL = Shape(768, 12, 12, 4, 2048, 32000, 64, 1024)
MEDIUM = Shape(1920, 24, 15, 5, 5120, 32000, 16, 2048)
# A quarter of the layers of Llama 3 8B, and of its vocabulary.
LARGE = Shape(4096, 8, 32, 8, 14336, 32000, 4, 4096)
TOY = Shape(64, 2, 2, 1, 128, 512, 2, 128)

REAL = Sizes(
    short_runs={
        "readme": README_RUN,
        "125m": "LICENSE --size 125m --set=model.vocab=32000 --steps 2 --batch 2 --seq-len 512 "
                "--set=optim.kind=muon --set=optim.newton_schulz_steps=2",
        "1b-layer": f"LICENSE {layer_of(1920, 15, 5, 5120)} --steps 2 --batch 1 --seq-len 1024 --set=optim.kind=adamw",
        "ragged": f"{layer_of(512, 4, 2, 1376)} --steps 3 --batch 1 --seq-len 4133 --set=model.qk_norm=true "
                  "--set=model.tied=true --set=model.recompute=true",
    },
    steps={"125m": SMALL, "1b": MEDIUM, "8b": LARGE},
    turn_s=4, text_bytes=200_000_000, job_size="125m", job_tokens="20M",
    model=MEDIUM._replace(sequences=8), eval_sequences=256, choice_items=1024, completion_tokens=128,
    small_model=SMALL._replace(sequences=32),
)
DRY = Sizes(
    short_runs={"readme": README_RUN, "125m": f"LICENSE {layer_of(64, 2, 1, 128)} --steps 2 --batch 2 --seq-len 37"},
    steps={"125m": TOY},
    turn_s=0, text_bytes=400_000, job_size="1m", job_tokens="40k",
    model=TOY, eval_sequences=2, choice_items=2, completion_tokens=8, small_model=TOY,
)
