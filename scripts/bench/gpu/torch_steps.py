"""The peer of a training step: our model in compiled PyTorch, in bf16, with cuDNN's attention.

It has f32 master weights and clips its gradients, as we do. Its residual stream is bf16, where ours is f32.
"""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from comparisons.timing import Side
from peers import Shape

WARM_UP_STEPS = 3
MIN_STEPS = 3
LEARNING_RATE = 1e-4
SHARD_HEADER_BYTES = 64
# The quintic iteration of Jordan et al. 2024, "Muon".
NEWTON_SCHULZ = (3.4445, -4.7750, 2.0315)


@dataclass(frozen=True)
class Device:
    """A CPU stands in for the GPU in a dry run, where nothing is compiled."""

    kind: str
    turn_s: float

    def compile(self, function: Callable[..., Any]) -> Callable[..., Any]:
        import torch

        compiled: Callable[..., Any] = torch.compile(function, dynamic=False, disable=self.kind == "cpu")
        return compiled

    def synchronize(self) -> None:
        import torch

        if self.kind == "cuda":
            torch.cuda.synchronize()

    def seconds(self, work: Callable[[], object]) -> float:
        self.synchronize()
        started = time.perf_counter()
        work()
        self.synchronize()
        return time.perf_counter() - started

    def sustained_s(self, step: Callable[[], object]) -> float:
        """The median time of a step during one turn. The host waits for only every second step."""
        for _ in range(WARM_UP_STEPS):
            step()
        times: list[float] = []
        while len(times) < MIN_STEPS or sum(times) < self.turn_s:
            times.append(self.seconds(lambda: (step(), step())))
        return median(times) / 2


def batches(dataset: Path, shape: Shape, device: Device) -> Iterator[tuple[Any, Any]]:
    """Inputs and targets from the dataset's first shard."""
    import numpy
    import torch

    shard = numpy.fromfile(min(dataset.glob("*.tokens")), numpy.uint16, offset=SHARD_HEADER_BYTES)
    # A shard has more than tokens at its end.
    tokens = torch.from_numpy(shard[:len(shard) // 2].astype(numpy.int64)).to(device.kind)
    rows = tokens.unfold(0, shape.seq_len + 1, shape.seq_len)
    while True:
        batch = rows[torch.randint(len(rows), (shape.sequences,), device=device.kind)]
        yield batch[:, :-1].contiguous(), batch[:, 1:].contiguous()


def norm(x: Any, weight: Any) -> Any:
    import torch

    return torch.nn.functional.rms_norm(x.float(), weight.shape, weight, 1e-5).bfloat16()


def block(x: Any, weights: list[Any], cos: Any, sin: Any, heads: int, kv_heads: int) -> Any:
    import torch
    from torch.nn.functional import linear, scaled_dot_product_attention, silu

    def rotate(y: Any) -> Any:
        first, second = y.float().chunk(2, -1)
        return torch.cat((first * cos - second * sin, second * cos + first * sin), -1).bfloat16()

    attn_norm, ffn_norm, *matrices = weights
    qkv, attn_out, ffn_in, ffn_out = (matrix.bfloat16() for matrix in matrices)
    all_heads = linear(norm(x, attn_norm), qkv).unflatten(-1, (heads + 2 * kv_heads, -1))
    q, k, v = all_heads.split((heads, kv_heads, kv_heads), 2)
    q, k, v = (y.transpose(1, 2) for y in (rotate(q), rotate(k), v))
    attended = scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
    x = x + linear(attended.transpose(1, 2).flatten(2), attn_out)
    gate, up = linear(norm(x, ffn_norm), ffn_in).chunk(2, -1)
    return x + linear(silu(gate) * up, ffn_out)


def head(x: Any, final_norm: Any, lm_head: Any, targets: Any) -> Any:
    from torch.nn.functional import cross_entropy, linear

    return cross_entropy(linear(norm(x, final_norm), lm_head.bfloat16()).flatten(0, 1).float(), targets.flatten())


def muon_updates(gradients: list[Any], momentum: Any, rows: list[int]) -> Any:
    """For one matrix of every layer, in one batch. Each part of `rows` is orthogonalized alone."""
    import torch

    gradient = torch.stack(gradients)
    momentum.lerp_(gradient, 0.05)
    a, b, c = NEWTON_SCHULZ
    parts = []
    for x in gradient.lerp(momentum, 0.95).bfloat16().split(rows, 1):
        is_tall = x.shape[1] > x.shape[2]
        x = x / (x.norm(dim=(1, 2), keepdim=True) + 1e-7)
        for _ in range(5):
            gram = x.mT @ x if is_tall else x @ x.mT
            polynomial = b * gram + c * (gram @ gram)
            x = a * x + (x @ polynomial if is_tall else polynomial @ x)
        parts.append(x)
    return torch.cat(parts, 1).float()


class Trainer:
    def __init__(self, shape: Shape, optimizer: str, device: Device) -> None:
        import torch

        def matrix(*extents: int) -> Any:
            return (0.02 * torch.randn(*extents, device=device.kind)).requires_grad_()

        def ones() -> Any:
            return torch.ones(c, device=device.kind, requires_grad=True)

        c = shape.width
        d = c // shape.heads
        self.shape = shape
        self.device = device
        # The rows of each matrix of a block, in the parts that it fuses.
        self.rows = [[c, shape.kv_heads * d, shape.kv_heads * d], [c], [shape.ffn, shape.ffn], [c]]
        extents = [(sum(rows), columns) for rows, columns in zip(self.rows, [c, c, c, shape.ffn], strict=True)]
        self.blocks = [[ones(), ones(), *(matrix(*it) for it in extents)] for _ in range(shape.layers)]
        self.ends = [matrix(shape.vocab, c), ones(), matrix(shape.vocab, c)]
        self.weights = [*self.ends, *(weight for weights in self.blocks for weight in weights)]
        self.muon = [list(it) for it in zip(*self.blocks, strict=True)][2:] if optimizer == "muon" else []
        self.momenta = [torch.zeros(len(it), *it[0].shape, device=device.kind) for it in self.muon]
        orthogonalized = {id(weight) for weights in self.muon for weight in weights}
        others = [weight for weight in self.weights if id(weight) not in orthogonalized]
        self.adamw = torch.optim.AdamW(others, lr=LEARNING_RATE, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
        positions = torch.arange(shape.seq_len, device=device.kind)[:, None, None]
        angles = positions * 1e4 ** (-torch.arange(0, d, 2, device=device.kind) / d)
        self.rope = angles.cos(), angles.sin()
        self.block = device.compile(block)
        self.head = device.compile(head)
        self.muon_updates = device.compile(muon_updates)

    def backward(self, inputs: Any, targets: Any) -> None:
        from torch.nn.attention import SDPBackend, sdpa_kernel
        from torch.nn.functional import embedding

        table, final_norm, lm_head = self.ends
        with sdpa_kernel(SDPBackend.CUDNN_ATTENTION if self.device.kind == "cuda" else SDPBackend.MATH):
            x = embedding(inputs, table).bfloat16()
            for weights in self.blocks:
                x = self.block(x, weights, *self.rope, self.shape.heads, self.shape.kv_heads)
            self.head(x, final_norm, lm_head, targets).backward()

    def update(self) -> None:
        import torch

        torch.nn.utils.clip_grad_norm_(self.weights, 1.0)
        self.adamw.step()
        with torch.no_grad():
            for weights, momentum, rows in zip(self.muon, self.momenta, self.rows, strict=False):
                updates = self.muon_updates([weight.grad for weight in weights], momentum, rows)
                torch._foreach_mul_(weights, 1 - 0.1 * LEARNING_RATE)
                torch._foreach_add_(weights, updates.unbind(), alpha=-LEARNING_RATE)
        for weight in self.weights:
            weight.grad = None


def pytorch_steps(dataset: Path, shape: Shape, optimizer: str, device: Device) -> Side:
    """Tokens per second. Between its turns, it holds no model."""
    import torch

    made_up = torch.randint(shape.vocab, (2, shape.sequences, shape.seq_len), device=device.kind)
    Trainer(shape._replace(layers=1), "adamw", device).backward(made_up[0].clone(), made_up[1].clone())
    if optimizer == "muon":
        idle = Trainer(shape, optimizer, device)
        for weight in idle.weights:
            weight.grad = torch.randn_like(weight)
        idle.update()

    def measure() -> float:
        trainer = Trainer(shape, optimizer, device)
        data = batches(dataset, shape, device)

        def step() -> None:
            trainer.backward(*next(data))
            trainer.update()

        return shape.sequences * shape.seq_len / device.sustained_s(step)

    return measure
