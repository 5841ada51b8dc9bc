"""The modes in which PyTorch competes."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from peers import cpu

from .timing import Side, Sides
from .workspace import Failure, Workspace


@dataclass(frozen=True)
class Mode:
    is_compiled: bool
    is_bf16: bool

    def __str__(self) -> str:
        return f"{'compiled' if self.is_compiled else 'eager'} {'bf16' if self.is_bf16 else 'f32'}"

    def load(self, space: Workspace) -> Any:
        """The pretrained model, with weights of this mode's type."""
        import torch
        from transformers import AutoModelForCausalLM

        dtype = torch.bfloat16 if self.is_bf16 else torch.float32
        return AutoModelForCausalLM.from_pretrained(space.model, dtype=dtype)

    def compile(self, work: Callable[..., Any], is_dynamic: bool = False) -> Callable[..., Any]:
        import torch

        compiled: Callable[..., Any] = torch.compile(work, dynamic=is_dynamic) if self.is_compiled else work
        return compiled


def in_every_mode(peer: str, warm_up: Callable[[Mode], Side]) -> Sides:
    """The peer's sides. If one mode fails then so does the benchmark, because that mode might have won."""
    import torch._dynamo

    if "avx2" in cpu().flags and not torch.backends.mkl.is_available():
        raise Failure("this PyTorch lacks MKL, which its usual builds for x86 have; install the one from PyPI")
    # Otherwise a compiled mode would silently run eager.
    torch._dynamo.config.fail_on_recompile_limit_hit = True
    # Without instructions for it, bf16 takes minutes for a training step.
    has_bf16 = bool(cpu().flags & {"avx512_bf16", "amx_bf16", "bf16"})
    modes = [Mode(is_compiled, is_bf16) for is_bf16 in sorted({False, has_bf16}) for is_compiled in (False, True)]
    return {f"{peer}, {mode}": warm_up(mode) for mode in modes}


def summed_loss(net: Any, hidden: Any, targets: Any) -> Any:
    """The head and the cross-entropy, for the rows in `hidden`."""
    import torch

    return torch.nn.functional.cross_entropy(net.lm_head(hidden).float(), targets, reduction="sum")


def optimizer_step(net: Any) -> Callable[[], None]:
    """Clipping and fused AdamW, for the weights that `net` trains."""
    import torch

    weights = [weight for weight in net.parameters() if weight.requires_grad]
    optimizer = torch.optim.AdamW(weights, lr=1e-4, betas=(0.9, 0.95), weight_decay=0.1, fused=True)

    def step() -> None:
        torch.nn.utils.clip_grad_norm_(weights, 1.0)
        optimizer.step()
        optimizer.zero_grad()

    return step
