"""The model, optimizer and schedules of nanochat, as a peer of time_to_loss.py.

This implements the recipe of github.com/karpathy/nanochat at commit 92d63d4 anew, for the CPU. Every layer attends to
the whole sequence.
"""

import math
from types import SimpleNamespace

import torch
from peers import Shape
from torch import Tensor, nn
from torch.nn import functional

Settings = dict[str, float]
# Amsel et al. 2025, "The Polar Express", arXiv:2505.16932.
POLAR_EXPRESS = [(8.156555, -22.483293, 15.878770), (4.042930, -2.808917, 0.500018), (3.891668, -2.772484, 0.506065),
                 (3.285754, -2.368129, 0.464490), (2.346541, -1.709783, 0.423236)]
ROPE_BASE = 1e5
LOGIT_CAP = 15
# The gates read only so many leading channels.
VALUE_GATE_CHANNELS = 12
SMEAR_GATE_CHANNELS = 24


def uniform(rows: int, columns: int, deviation: float) -> nn.Parameter:
    return nn.Parameter((2 * torch.rand(rows, columns) - 1) * math.sqrt(3) * deviation)


def unit(x: Tensor) -> Tensor:
    return functional.rms_norm(x, x.shape[-1:])


class Layer(nn.Module):  # type: ignore[misc]
    """Attention with QK-norm and perhaps a gated embedding of values, and a feed-forward with a squared ReLU."""

    def __init__(self, shape: Shape, embeds_values: bool) -> None:
        super().__init__()
        width, fan_in = shape.width, shape.width ** -0.5
        self.head_dim = width // shape.heads
        kv_width = shape.kv_heads * self.head_dim
        self.matrices = nn.ParameterDict({
            "query": uniform(width, width, fan_in), "key": uniform(kv_width, width, fan_in),
            "value": uniform(kv_width, width, fan_in), "mix": uniform(width, width, 0),
            "up": uniform(4 * width, width, 0.4 * fan_in), "down": uniform(width, 4 * width, 0)})
        self.values = uniform(shape.vocab, kv_width, fan_in) if embeds_values else None
        if embeds_values:
            self.matrices["gate"] = nn.Parameter(0.02 * torch.rand(shape.kv_heads, VALUE_GATE_CHANNELS))

    def project(self, name: str, x: Tensor) -> Tensor:
        return functional.linear(x, self.matrices[name])

    def forward(self, x: Tensor, tokens: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        def heads(x: Tensor) -> Tensor:
            return x.unflatten(-1, (-1, self.head_dim))

        def rotated(x: Tensor) -> Tensor:
            low, high = x.chunk(2, -1)
            return (1.2 * unit(torch.cat([low * cos - high * sin, high * cos + low * sin], -1))).to(x.dtype)

        normed = unit(x)
        query, key, value = (heads(self.project(name, normed)) for name in ["query", "key", "value"])
        if self.values is not None:
            gate = 3 * self.project("gate", normed[..., :VALUE_GATE_CHANNELS]).sigmoid()
            value = (value + gate[..., None] * heads(functional.embedding(tokens, self.values))).to(key.dtype)
        operands = (operand.transpose(1, 2) for operand in [rotated(query), rotated(key), value])
        attended = functional.scaled_dot_product_attention(*operands, is_causal=True, enable_gqa=True)
        x = x + self.project("mix", attended.transpose(1, 2).flatten(2))
        return x + self.project("down", self.project("up", unit(x)).relu() ** 2)


class Model(nn.Module):  # type: ignore[misc]
    """It is called as a model of transformers is."""

    def __init__(self, shape: Shape) -> None:
        super().__init__()
        self.embedding = nn.Parameter(0.8 * torch.randn(shape.vocab, shape.width))
        self.head = nn.Parameter(0.001 * torch.randn(shape.vocab, shape.width))
        self.blocks = [Layer(shape, embeds_values=(shape.layers - number) % 2 == 1) for number in range(shape.layers)]
        self.registered_blocks = nn.ModuleList(self.blocks)
        # Before each layer, the stream is scaled and the embedding is added again.
        self.stream_shares = nn.Parameter(torch.linspace(1.15, 1.05, shape.layers))
        self.embedding_shares = nn.Parameter(torch.linspace(0.2, 0.05, shape.layers))
        # A gate mixes each embedding into the next, and the head sees the stream less a share of its middle.
        self.smear_gate = nn.Parameter(0.02 * torch.rand(1, SMEAR_GATE_CHANNELS))
        self.smear_share = nn.Parameter(torch.tensor([0.0]))
        self.middle_share = nn.Parameter(torch.tensor([0.2]))
        pairs = shape.width // shape.heads // 2
        angles = (torch.arange(shape.seq_len)[:, None] * ROPE_BASE ** (-torch.arange(pairs) / pairs))[:, None]
        self.cos, self.sin = angles.cos(), angles.sin()

    def forward(self, input_ids: Tensor) -> SimpleNamespace:
        length = input_ids.shape[1]
        own = unit(functional.embedding(input_ids, self.embedding))
        gate = self.smear_share * functional.linear(own[..., :SMEAR_GATE_CHANNELS], self.smear_gate).sigmoid()
        streams = [own + gate * functional.pad(own[:, :-1], (0, 0, 1, 0))]
        for number, layer in enumerate(self.blocks):
            mixed = self.stream_shares[number] * streams[-1] + self.embedding_shares[number] * streams[0]
            streams.append(layer(mixed, input_ids, self.cos[:length], self.sin[:length]))
        middle = streams[1 + len(self.blocks) // 2]
        logits = functional.linear(unit(streams[-1] - self.middle_share * middle), self.head)
        return SimpleNamespace(logits=LOGIT_CAP * (logits.float() / LOGIT_CAP).tanh())


def rescaled(matrices: Tensor, norm: Tensor | float) -> Tensor:
    return matrices * (norm / (torch.linalg.matrix_norm(matrices, keepdim=True) + 1e-12))


@torch.compile(dynamic=False)  # type: ignore[untyped-decorator]
def muon_step(weights: list[Tensor], gradients: list[Tensor], moments: list[Tensor], rates: Tensor,
              dtype: torch.dtype) -> None:
    """Updates matrices of one shape: equal rows, the Polar Express, NorMuon (arXiv:2510.05491), cautious decay."""
    (lr, momentum, decay), (first, second) = rates, moments
    gradient = torch.stack(gradients)
    first.copy_(torch.lerp(gradient, first, momentum))
    update = functional.normalize(torch.lerp(gradient, first, momentum), dim=-1, eps=1e-6)
    rows, columns = update.shape[1:]
    # From here on, there are at most as many rows as columns.
    update = rescaled(update.mT if rows > columns else update, 1 / 1.01).to(dtype)
    for linear, cubic, quintic in POLAR_EXPRESS:
        gram = update @ update.mT
        update = torch.baddbmm(update, torch.baddbmm(gram, gram, gram, beta=cubic, alpha=quintic), update, beta=linear)
    norm = math.sqrt(min(rows, columns))
    update = rescaled((update.mT if rows > columns else update).float(), norm)
    second.copy_(0.9 * second + 0.1 * (update ** 2).mean(-1 if rows >= columns else -2, keepdim=True))
    update = rescaled(update / second.clamp(min=1e-10).sqrt(), norm)
    for weight, change in zip(weights, update, strict=True):
        decayed = torch.where(change * weight >= 0, decay * weight, 0)
        weight.sub_(lr * math.sqrt(max(1, rows / columns)) * (change + decayed))


class Optimizer:
    """Muon for the layers' matrices and AdamW for the rest, over a run of `steps`. Muon's matmuls are in `dtype`."""

    def __init__(self, model: Model, settings: Settings, steps: int, dtype: torch.dtype) -> None:
        self.settings, self.steps, self.dtype, self.done = settings, steps, dtype, 0
        embedding_lr, scalar_lr = settings["embedding_lr"], settings["scalar_lr"]
        values = [layer.values for layer in model.blocks if layer.values is not None]
        groups = [([model.head], settings["head_lr"], (0.8, 0.96), 0.01),
                  ([model.embedding], embedding_lr, (0.8, 0.995), 0.001),
                  (values, embedding_lr / 2, (0.8, 0.995), 0.01),
                  ([model.stream_shares], scalar_lr / 100, (0.8, 0.95), 0.05),
                  ([model.embedding_shares], scalar_lr, (0.96, 0.95), 0.0),
                  ([model.smear_gate, model.smear_share, model.middle_share], 0.2, (0.8, 0.95), 0.0)]
        self.adamw = torch.optim.AdamW([{"params": weights, "peak": lr, "betas": betas, "weight_decay": decay}
                                        for weights, lr, betas, decay in groups], eps=1e-10, fused=True)
        matrices = [matrix for layer in model.blocks for matrix in layer.matrices.values()]
        self.stacks = []
        for rows, columns in sorted({tuple(matrix.shape) for matrix in matrices}):
            alike = [matrix for matrix in matrices if matrix.shape == (rows, columns)]
            second = torch.zeros(len(alike), *((rows, 1) if rows >= columns else (1, columns)))
            self.stacks.append((alike, [torch.zeros(len(alike), rows, columns), second]))

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def step(self) -> None:
        settings, progress = self.settings, self.done / self.steps
        cooled = max(0.0, progress - settings["hold"]) / (1 - settings["hold"])
        factor = min((self.done + 1) / max(1.0, settings["warmup"] * self.steps), 1 - 0.95 * cooled)
        # The momentum rises over 400 steps, and loses 0.07 while the rate decays.
        momentum = settings["momentum"] - max(0.12 * (1 - self.done / 400), 0.07 * cooled)
        decay = settings["weight_decay"] * math.cos(math.pi / 2 * progress) ** 2
        for group in self.adamw.param_groups:
            group["lr"] = group["peak"] * factor
        self.adamw.step()
        rates = torch.tensor([settings["lr"] * factor, momentum, decay])
        for weights, moments in self.stacks:
            muon_step(weights, [weight.grad for weight in weights], moments, rates, self.dtype)
        self.done += 1
