"""Trains a NeuroShard model again from its seed, and says whether every weight is identical.

    pip install "numpy>=2" blake3 safetensors
    python reference/replay.py reference/example/export reference/example/dataset

This is a second implementation of `neuroshard train book.txt`. It shares no code with the
program, and was written from the specification alone. "Arithmetic 5" is section 5 of
docs/internals/arithmetic.md, and "Datasets 5" that of docs/internals/datasets.md.

The exit code is 0 if the weights are identical, 1 if anything differs, and 2 if there is no
verdict, for example because the run uses a setting that this file does not implement.
`neuroshard audit` covers all settings.
"""

# The parts build on each other: rounding, elementary functions, the grid, layers, the model, the
# optimizer, random numbers, the data, the export. To read from the top down, begin at `replay`.
#
# B sequences of T tokens, model width C, feed-forward width F, vocabulary V,
# H query heads and K key/value heads of D elements.

import argparse
import hashlib
import itertools
import json
import math
import struct
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import safetensors.numpy
from blake3 import blake3

f32, f64, i32, u32, u64 = np.float32, np.float64, np.int32, np.uint32, np.uint64


# ---------------------------------------------------------------------------------------------
# Rounding. Arrays are f32, and NumPy rounds + - * / and sqrt as IEEE 754 says. A bf16 value is
# an f32 whose low 16 bits are zero. Python's floats are f64, until f32(...) rounds them.


def bits(x):
    """The bits of f32 values, as integers."""
    return x.view(u32)


def exponent(x):
    """floor(log2(x)), or -127 if x is zero or subnormal."""
    return (bits(x) >> 23 & 0xFF).view(i32) - 127


def power_of_two(n):
    """2^n, for integers from -126 to 127."""
    return ((n.astype(i32) + 127) << 23).view(f32)


def bf(x):
    """Arithmetic 16.1: rounds to bf16, to nearest with ties to even."""
    is_odd = bits(x) >> 16 & 1
    return ((bits(x) + 0x7FFF + is_odd) & 0xFFFF0000).view(f32)


def fma(a, b, c):
    """Arithmetic 1: a * b + c, rounded once. NumPy has no such function."""
    product = np.multiply(a, b, dtype=f64)  # exact, since it has only 48 bits
    total = product + c
    result = total.astype(f32)
    # That has rounded twice, which matters only if the first rounding has landed halfway between
    # two f32 values. The low 28 bits are then zero. Move such totals toward the true sum.
    halfway = (total.view(u64) << 36 == 0) & (total != result)
    if halfway.any():
        total, product, c = total[halfway], product[halfway], np.broadcast_to(c, halfway.shape)
        rest = total - product
        error = (product - (total - rest)) + (c[halfway] - rest)  # Knuth's TwoSum
        result[halfway] = total + np.sign(error) * np.spacing(abs(total))
    return result


def tiles(length, size):
    """Cuts range(length) into slices of `size`. The last may be shorter."""
    return [slice(start, min(start + size, length)) for start in range(0, length, size)]


def partial_sums(a, b, count):
    """Arithmetic 2: adds a[..., i] * b[..., i] to partial sum i mod count. Gives (count, ...)."""
    a, b = (np.ascontiguousarray(np.rollaxis(x, -1)) for x in (a, b))  # the last axis goes first
    partials = np.zeros((count, *a.shape[1:]), f32)
    products = a * b
    # Products of bf16 values are usually exact in f32. Then + does what fma does, but faster.
    are_exact = np.array_equal(products, np.multiply(a, b, dtype=f64))
    for i in tiles(len(a), count):
        used = partials[: i.stop - i.start]
        used[:] = products[i] + used if are_exact else fma(a[i], b[i], used)
    return partials


def butterfly(partials):
    """Arithmetic 2: adds the upper half to the lower half, until one sum is left."""
    while len(partials) > 1:
        half = len(partials) // 2
        partials = partials[:half] + partials[half:]
    return partials[0]


def row_sum(a, b, count):
    """Arithmetic 2 and 16.3: sums a * b along the last axis, which is kept with length 1."""
    return butterfly(partial_sums(a, b, count))[..., None]


# ---------------------------------------------------------------------------------------------
# Elementary functions. Every library has its own, so the specification spells them out.

LOG2_E = math.log2(math.e)
LN_2_HIGH, LN_2_LOW = f32(0.693359375), f32(-2.12194440e-4)  # their sum is ln(2)
ROUNDER = f32(1.5 * 2**23)  # adding this rounds to an integer


def polynomial(x, coefficients):
    """Horner's rule, from the highest power down."""
    p = f32(coefficients[0])
    for coefficient in coefficients[1:]:
        p = fma(p, x, f32(coefficient))
    return p


def exp(x):
    """Arithmetic 3: e^x = 2^n * e^r, with an integer n and a small r."""
    clamped = np.clip(x, -87, 88)
    n = fma(f32(LOG2_E), clamped, ROUNDER) - ROUNDER
    r = fma(n, -LN_2_LOW, fma(n, -LN_2_HIGH, clamped))
    p = polynomial(r, [1.9875691500e-4, 1.3981999507e-3, 8.3334519073e-3,
                       4.1665795894e-2, 1.6666665459e-1, 5.0000001201e-1])
    y = (fma(p, r * r, r) + 1) * power_of_two(n)
    return np.where(x < -87, 0, np.where(x > 88, np.inf, y))


def exp2(x):
    """Arithmetic 16.7: 2^x. It is cheaper and less precise than exp, and only attention uses it."""
    x = np.maximum(x, -125)
    n = (x + ROUNDER) - ROUNDER
    p = polynomial(x - n, [9.582852944731712e-3, 5.5906426161527634e-2,
                           2.4024099111557007e-1, 6.931241750717163e-1, 1])
    return p * power_of_two(n)


def log(x):
    """Arithmetic 3: ln(x), from x = (1 + m) * 2^e with a small m."""
    fraction, e = np.frexp(x)  # the fraction is in [1/2, 1)
    is_low = fraction < f32(math.sqrt(0.5))
    m = np.where(is_low, 2 * fraction, fraction) - 1
    e = (e - is_low).astype(f32)
    z = m * m
    p = polynomial(m, [7.0376836292e-2, -1.1514610310e-1, 1.1676998740e-1,
                       -1.2420140846e-1, 1.4249322787e-1, -1.6668057665e-1,
                       2.0000714765e-1, -2.4999993993e-1, 3.3333331174e-1])
    y = fma(z, f32(-0.5), fma(e, LN_2_LOW, (p * m) * z))
    return fma(e, LN_2_HIGH, m + y)


# ---------------------------------------------------------------------------------------------
# The grid. This is the central idea: round the inputs of a matmul so that its sums need no
# rounding. An exact sum is the same in any order, so any library or device may compute it.


def to_grid(x, dither=False):
    """Arithmetic 21.1: rounds each row to multiples of a step, which is a power of two.

    The step leaves the row shorter than 2^12 steps. So by Cauchy-Schwarz, every partial sum of a
    dot product of two such rows is an integer below 2^24 (in steps), which f32 holds exactly.
    """
    squares = row_sum(x, x, 8)
    step = power_of_two(np.maximum(exponent(squares * f32(65 / 64)) // 2 - 11, -60))
    steps = x / step
    if dither:  # noise in [-1/2, 1/2] from a hash of the row, so that small values still count
        noise = (bits(squares) + np.arange(x.shape[-1], dtype=u32)) * 0x9E3779B9
        steps = steps + noise.view(i32).astype(f32) * f32(2**-32)
    return bf(np.rint(steps)) * step


device = "cpu"  # --device chooses


def exact_dots(a, b):
    """Arithmetic 21.2: a (n, M, k) @ b (n, N, k).T for rows on the grid, summed in any order."""
    if device == "cpu":
        return a @ b.mT
    import torch

    # Values on the grid are bf16 values, so tensor cores can take them as they are.
    a, b = (torch.tensor(x, dtype=torch.bfloat16, device=device) for x in (a, b))
    return torch.bmm(a, b.mT, out_dtype=torch.float32).cpu().numpy()


def matmul(a, b, start=0, group=256, dither=False):
    """Arithmetic 21.3: start + a @ b.T, for a (M, k) and b (N, k).

    The sum over each group of k is exact. Only the totals of the groups are rounded, in order.
    """
    size = min(group, a.shape[1])
    total = start
    for dots in exact_dots(to_grid(in_groups(a, size), dither), to_grid(in_groups(b, size))):
        total = total + dots
    return total


def in_groups(x, size):
    """Cuts the rows of x (M, k) into (groups, M, size). Zeros fill the last group."""
    padding = np.zeros((len(x), -x.shape[1] % size), f32)
    return np.hstack([x, padding]).reshape(len(x), -1, size).swapaxes(0, 1)


# ---------------------------------------------------------------------------------------------
# The layers. Each takes one sequence, and returns its output and a function `backward`. That
# takes the output's gradient, adds to the gradient of the layer's weight, and returns the
# input's gradient. The gradient of x is called dx.


class Parameter:
    """A tensor of f32 master weights, with its gradient and the optimizer's two moments."""

    def __init__(self, value, parts):
        self.value = value
        self.parts = parts  # the names and shapes of what it stacks, such as q, k and v
        self.grad = np.zeros_like(value)
        self.m = np.zeros_like(value)
        self.v = np.zeros_like(value)

    def split(self, x):
        """Cuts an array of this tensor's shape into its parts, as (name, rows)."""
        ends = np.cumsum([shape[0] for shape in self.parts.values()])
        return zip(self.parts, np.split(x, ends[:-1]))


def embedding(tokens, table):
    """Arithmetic 10 and 21.6: looks up a row of the table (V, C) for each token."""

    def backward(dout):
        for token, row in zip(tokens, dout):
            table.grad[token] += row

    return bf(table.value[tokens]), backward  # (T, C)


def linear(x, weight):
    """Arithmetic 4, 21.3 and 21.4: x (T, I) times the transpose of the weight (O, I)."""
    w = bf(weight.value)

    def backward(dout):
        weight.grad = matmul(dout.T, x.T, start=weight.grad)
        return bf(matmul(dout, w.T, dither=True))

    return bf(matmul(x, w)), backward  # (T, O)


def rmsnorm(x, weight, eps):
    """Arithmetic 5, 16.5 and 21.6: scales each row of x (T, C) to a mean square of 1."""
    T, C = x.shape
    rstd = 1 / np.sqrt(row_sum(x, x, 256) / C + f32(eps))  # (T, 1)
    normed = x * rstd

    def backward(dout):
        weight.grad += sum(row_sum(dout[t].T, normed[t].T, 8)[:, 0] for t in tiles(T, 64))
        g = dout * weight.value
        scale = ((rstd * rstd) * rstd) * (row_sum(g, x, 256) / C)
        return fma(g, rstd, -(x * scale))

    return bf(normed * weight.value), backward


def swiglu(x):
    """Arithmetic 8 and 16.6: silu(gate) * up, which are the halves of x (T, 2F)."""
    gate, up = np.split(x, 2, axis=1)
    sigmoid = 1 / (1 + exp(-gate))

    def backward(dout):
        dgate = (dout * up) * (sigmoid * fma(gate, 1 - sigmoid, f32(1)))
        dup = dout * (gate * sigmoid)
        return bf(np.hstack([dgate, dup]))

    return bf((gate * sigmoid) * up), backward  # (T, F)


def rope(x, base):
    """Arithmetic 6 and 16.6: rotates the pairs (i, i + D/2) of x (heads, T, D) by position."""
    _, T, D = x.shape
    angles = np.outer(np.arange(T), [base ** (-2 * i / D) for i in range(D // 2)])  # in f64
    cos, sin = np.cos(angles).astype(f32), np.sin(angles).astype(f32)

    def rotate(x, sin):
        a, b = np.split(x, 2, axis=2)
        return bf(np.concatenate([fma(a, cos, -(b * sin)), fma(b, cos, a * sin)], axis=2))

    return rotate(x, sin), lambda dout: rotate(dout, -sin)


def attention(q, k, v):
    """Arithmetic 7, 16.7 and 21.5: causal attention of q (H, T, D) on k and v (K, T, D)."""
    H, T, D = q.shape
    kv_head = np.arange(H) // (H // len(k))  # several query heads share a key and value head
    c = f32(LOG2_E / math.sqrt(D))  # scales the scores, and turns exp into exp2
    scores = exact_dots(to_grid(q), to_grid(k)[kv_head])  # (H, T, T)
    causal = np.tri(T, dtype=bool)  # query t sees the keys up to t

    # A grid along the keys would let later tokens change how earlier ones are rounded. So each
    # value becomes integers n times a step w of its own, and w moves into the probabilities.
    largest = abs(v).max(axis=2, keepdims=True)
    w = power_of_two(np.maximum(exponent(largest * f32(23 / 32)) - 7, -60))[kv_head]  # (H, T, 1)
    n = np.rint(v[kv_head] / w)  # (H, T, D)

    # The online softmax of FlashAttention, which visits the keys tile by tile.
    top = scores[:, :, :1].copy()  # (H, T, 1): the largest score so far
    sums = np.zeros((8, H, T), f32)  # the partial sums of p
    out = np.zeros((H, T, D), f32)
    for keys in tiles(T, 128):
        t = slice(keys.start, T)  # the queries that see some of these keys
        mask, s = causal[t, keys], scores[:, t, keys]
        new_top = np.maximum(top[:, t], np.where(mask, s, -np.inf).max(axis=2, keepdims=True))
        p = exp2(np.where(mask, fma(s, c, -(new_top * c)), 0)) * mask
        alpha = exp2(fma(top[:, t], c, -(new_top * c)))  # rescales what earlier tiles have added
        sums[:, :, t] = fma(sums[:, :, t], alpha[..., 0], partial_sums(p, np.ones_like(p), 8))
        values = exact_dots(to_grid(p * w[:, keys].mT), n[:, keys].mT)
        out[:, t] = fma(out[:, t], alpha, values)
        top[:, t] = new_top
    total = butterfly(sums)[..., None]
    out = bf(out * (1 / total) + 0)  # + 0 turns -0 into +0
    lse = fma(log(total), f32(LOG2_E), top * c)  # (H, T, 1): log2 of the softmax's denominator

    def backward(dout):
        rounded = to_grid(dout)
        delta = (rounded * to_grid(out)).sum(axis=2, keepdims=True)  # this sum is exact, too
        dp = exact_dots(rounded, to_grid(n * w))  # (H, T, T)
        dq, dk, dv = np.zeros_like(q), np.zeros_like(k), np.zeros_like(v)
        for h, g in enumerate(kv_head):
            for t in reversed(tiles(T, 64)):
                keys = slice(0, t.stop)  # the keys that some of these queries see
                mask = causal[t, keys]
                p = exp2(np.where(mask, fma(scores[h, t, keys], c, -lse[h, t]), 0)) * mask
                ds = p * (dp[h, t, keys] - delta[h, t])
                dq[h, t] = matmul(ds, k[g, keys].T, group=64)
                dk[g, keys] += matmul(ds.T, q[h, t].T)
                dv[g, keys] += matmul(p.T, dout[h, t].T)
        scale = f32(1 / math.sqrt(D))
        return bf(dq * scale), bf(dk * scale), bf(dv)

    return out, backward  # (H, T, D)


def self_attention(qkv, config):
    """Splits the rows of qkv (T, (H + 2K) * D) into heads, applies RoPE, and attends."""
    H, K = config.heads, config.kv_heads
    heads = in_groups(qkv, config.head_dim)  # (H + 2K, T, D)
    qk, back_rope = rope(heads[: H + K], config.rope_base)
    out, back_attention = attention(qk[:H], qk[H:], heads[H + K :])

    def backward(dout):
        dq, dk, dv = back_attention(in_groups(dout, config.head_dim))
        dqk = back_rope(np.concatenate([dq, dk]))
        return np.hstack([*dqk, *dv])

    return np.hstack([*out]), backward  # (T, H * D)


def packed_attention(qkv, documents, config):
    """Arithmetic 7: treats each document, which is a range of rows, as a sequence of its own."""
    outs, backwards = zip(*(self_attention(qkv[rows], config) for rows in documents))

    def backward(dout):
        return np.vstack([back(dout[rows]) for back, rows in zip(backwards, documents)])

    return np.vstack(outs), backward


def cross_entropy(logits, targets, weight):
    """Arithmetic 9 and 16.6: the losses (T), and `weight` times their gradient (T, V)."""
    at_target = np.arange(len(targets)), targets
    top = logits.max(axis=1, keepdims=True)
    e = exp(logits - top)
    total = row_sum(e, np.ones_like(e), 2048)
    losses = (top + log(total))[:, 0] - logits[at_target]
    dlogits = e * (weight / total)
    dlogits[at_target] -= weight
    return losses, bf(dlogits)


# ---------------------------------------------------------------------------------------------
# The model, which is a Llama, and the gradient of a batch.


def block(x, documents, params, name, config):
    """Arithmetic 21.6: one transformer block. Only the residual stream x (T, C) stays in f32."""
    y, back_attn_norm = rmsnorm(x, params[f"{name}.attn_norm"], config.norm_eps)
    y, back_qkv = linear(y, params[f"{name}.qkv"])
    y, back_attention = packed_attention(y, documents, config)
    y, back_attn_out = linear(y, params[f"{name}.attn_out"])
    x = x + y
    y, back_ffn_norm = rmsnorm(x, params[f"{name}.ffn_norm"], config.norm_eps)
    y, back_ffn_in = linear(y, params[f"{name}.ffn_in"])
    y, back_swiglu = swiglu(y)
    y, back_ffn_out = linear(y, params[f"{name}.ffn_out"])
    x = x + y

    def backward(dx):
        dx = dx + back_ffn_norm(back_ffn_in(back_swiglu(back_ffn_out(bf(dx)))))
        return dx + back_attn_norm(back_qkv(back_attention(back_attn_out(bf(dx)))))

    return x, backward


def forward_and_backward(tokens, params, config):
    """Adds the gradient of one sequence of T + 1 tokens to `params`, and returns its T losses."""
    inputs, targets = tokens[:-1], tokens[1:]
    documents = find_documents(inputs, config.separator)
    x, back_embedding = embedding(inputs, params["embedding"])
    back_blocks = []
    for layer in range(config.layers):
        x, back_block = block(x, documents, params, f"blocks.{layer}", config)
        back_blocks.append(back_block)
    x, back_norm = rmsnorm(x, params["final_norm"], config.norm_eps)
    logits, back_head = linear(x, params["lm_head"])  # (T, V)
    weight = f32(1 / (config.batch_sequences * config.seq_len))
    losses, dlogits = cross_entropy(logits, targets, weight)

    dx = back_norm(back_head(dlogits))
    for back_block in reversed(back_blocks):
        dx = back_block(dx)
    back_embedding(dx)
    return losses


def tree_sum(values):
    """Arithmetic 15: adds neighbors in pairs, until one sum is left."""
    while len(values) > 1:
        pairs = [a + b for a, b in zip(values[::2], values[1::2])]
        values = pairs + values[2 * len(pairs) :]
    return values[0]


def chain_sum(values):
    """Arithmetic 1: adds in order, in f64. (`sum` and `np.sum` each have an order of their own.)"""
    return float(np.cumsum(values, dtype=f64)[-1])


def compute_gradient(batch, params, config):
    """Arithmetic 15: sets the gradients for a batch (B, T + 1), and returns its mean loss.

    Each batch shard is summed by itself, so the result is the same on any number of machines.
    """
    shard_losses, shard_grads = [], []
    for shard in np.split(batch, config.shards or math.gcd(len(batch), 8)):  # 0 means up to 8
        for p in params.values():
            p.grad = np.zeros_like(p.value)
        shard_losses.append(chain_sum([forward_and_backward(s, params, config) for s in shard]))
        shard_grads.append({name: p.grad for name, p in params.items()})
    for name, p in params.items():
        p.grad = tree_sum([grads[name] for grads in shard_grads])
    return tree_sum(shard_losses) / (config.batch_sequences * config.seq_len)


# ---------------------------------------------------------------------------------------------
# The optimizer. Its scalars are computed in f64, and rounded once.

# The coefficients (a, b, c) of each Newton-Schulz step, by the number of steps.
NEWTON_SCHULZ = {
    5: [(3.4445, -4.7750, 2.0315)] * 5,
    2: [(6.9295, -18.4579, 12.9008), (2.6844, -1.9320, 0.4213)],
}


def norm(tensors):
    """Arithmetic 11: the Euclidean norm of all these tensors together."""
    blocks = np.vstack([in_groups(x.reshape(1, -1), 4096) for x in tensors])
    return math.sqrt(chain_sum(row_sum(blocks, blocks, 128)))


def adamw(p, grad_scale, lr, step_scale, t, config):
    """Arithmetic 11: step t of AdamW, counted from 1."""
    beta1, beta2 = config.betas
    step_size = f32(float(f32(lr / (1 - beta1**t))) * step_scale)
    inv_sqrt_bias2 = f32(1 / math.sqrt(1 - beta2**t))
    decay = f32(1 - lr * config.weight_decay if p.value.ndim == 2 else 1)
    g = p.grad * grad_scale
    p.m = fma(f32(beta1), p.m, f32(1 - beta1) * g)
    p.v = fma(f32(beta2), p.v, (f32(1 - beta2) * g) * g)
    direction = p.m / (np.sqrt(p.v) * inv_sqrt_bias2 + f32(config.eps))
    p.value = fma(-step_size, direction, p.value * decay)


def muon(p, grad_scale, lr, config):
    """Arithmetic 11.1: a step of Muon, which orthogonalizes the momentum of each matrix."""
    mu = config.muon_momentum
    p.m = fma(f32(mu), p.m, f32(1 - mu) * (p.grad * grad_scale))
    x = fma(f32(mu), p.m, p.grad * f32((1 - mu) * float(grad_scale)))  # Nesterov's look ahead
    matrices = []
    for name, matrix in p.split(x):
        lr_factor = config.query_key_lr_factor if name.endswith(("q_proj", "k_proj")) else 1
        matrices.append(orthogonalize(matrix, lr_factor, config))
    direction = np.vstack(matrices) + 0 * p.grad
    p.value = fma(f32(-lr), direction, p.value * f32(1 - lr * config.weight_decay))


def orthogonalize(x, lr_factor, config):
    """Arithmetic 11.1: moves the singular values of x toward 1, and scales it like AdamW's step.

    Each step is x = (a + b A + c A^2) x with A = x x^T, computed by completing the square.
    """
    is_wide = x.shape[0] <= x.shape[1]
    identity = np.eye(min(x.shape), dtype=f32)
    steps = NEWTON_SCHULZ[config.newton_schulz_steps]
    first_scale, last_scale = 1 / (norm([x]) + 1e-7), 0.2 * math.sqrt(max(x.shape)) * lr_factor
    x = bf(x)
    for i, (a, b, c) in enumerate(steps):
        s = first_scale if i == 0 else 1
        t = last_scale if i == len(steps) - 1 else 1
        A = bf(matmul(x, x)) if is_wide else matmul(x.T, x.T)
        A = bf(fma(f32(b / (2 * c)), identity, A * f32(s * s)))
        F = bf(matmul(A, A))
        F = bf(fma(f32(s * t * (a - b * b / (4 * c))), identity, F * f32(s * t * c)))
        x = bf(matmul(F, x.T, dither=True) if is_wide else matmul(x, F))
    return x


def learning_rate(step, config):
    """Arithmetic 11.2: a linear warm-up, and then a linear decay. Steps count from 0."""
    warmup = config.warmup_steps
    if step < warmup:
        return config.lr * (step + 1) / warmup
    return config.lr + (config.min_lr - config.lr) * ((step - warmup) / (config.steps - warmup))


def update(params, step, config):
    """Arithmetic 11: clips the gradient, and takes one step of the optimizer."""
    grad_norm = norm(p.grad for p in params.values())
    grad_scale = f32(config.clip / grad_norm if 0 < config.clip < grad_norm else 1)
    lr = learning_rate(step, config)
    for name, p in params.items():
        if not (name.startswith("blocks.") and p.value.ndim == 2):
            scale = config.embedding_scale if name == "embedding" else 1
            adamw(p, grad_scale, lr * config.embedding_lr_factor, scale, step + 1, config)
        elif config.kind == "adamw":
            adamw(p, grad_scale, lr, 1, step + 1, config)
        else:
            muon(p, grad_scale, lr, config)


# ---------------------------------------------------------------------------------------------
# Random numbers, and the initial weights. A random number has no hidden state: it is a function
# of the seed, a purpose, a step and an index.

INIT, PERMUTATION, HELD_OUT = 1, 2, 3  # the purposes
LOW = 0xFFFFFFFF  # the low half of 64 bits


def philox(seed, purpose, step, index, attempt=0):
    """Arithmetic 12: two 64-bit numbers from Philox 4x32-10. The index may be an array of u64."""
    key0, key1 = seed & LOW, seed >> 32
    w0, w1, w2 = index & LOW, index >> 32, step & LOW
    w3 = (purpose << 24) + (attempt << 16) + (step >> 32)
    for _ in range(10):
        p, q = 0xD2511F53 * w0, 0xCD9E8D57 * w2
        w0, w1, w2, w3 = (q >> 32) ^ w1 ^ key0, q & LOW, (p >> 32) ^ w3 ^ key1, p & LOW
        key0, key1 = (key0 + 0x9E3779B9) & LOW, (key1 + 0xBB67AE85) & LOW
    return w0 + (w1 << 32), w2 + (w3 << 32)


def number_below(n, seed, purpose, index):
    """Arithmetic 12: a number from 0 to n - 1. Rejecting a few candidates makes all as likely."""
    for attempt in itertools.count():
        for candidate in philox(seed, purpose, 0, index, attempt):
            number, rest = divmod(candidate * n, 2**64)
            if rest >= 2**64 % n:
                return number


def normal(shape, seed, stream):
    """Arithmetic 12: standard normal numbers in f64, two at a time, by Box-Muller."""
    count = math.prod(shape)
    a, b = philox(seed, INIT, stream, np.arange((count + 1) // 2, dtype=u64))
    radius = np.sqrt(-2 * np.log(1 - (a >> 11) * 2.0**-53))
    angle = 2 * math.pi * ((b >> 11) * 2.0**-53)
    pairs = np.stack([radius * np.cos(angle), radius * np.sin(angle)], axis=1)
    return pairs.ravel()[:count].reshape(shape)


def layout(config):
    """Arithmetic 11: the tensors in canonical order, as (name, parts).

    The parts are stacked by rows. Each has its name in an export, and its shape.
    """
    C, F, V = config.width, config.ffn, config.vocab
    H, K, D = config.heads, config.kv_heads, config.head_dim
    yield "embedding", {"model.embed_tokens": (V, C)}
    for i in range(config.layers):
        layer = f"model.layers.{i}"
        attn, mlp = f"{layer}.self_attn", f"{layer}.mlp"
        yield f"blocks.{i}.attn_norm", {f"{layer}.input_layernorm": (C,)}
        yield f"blocks.{i}.qkv", {f"{attn}.q_proj": (H * D, C),
                                  f"{attn}.k_proj": (K * D, C),
                                  f"{attn}.v_proj": (K * D, C)}
        yield f"blocks.{i}.attn_out", {f"{attn}.o_proj": (C, H * D)}
        yield f"blocks.{i}.ffn_norm", {f"{layer}.post_attention_layernorm": (C,)}
        yield f"blocks.{i}.ffn_in", {f"{mlp}.gate_proj": (F, C), f"{mlp}.up_proj": (F, C)}
        yield f"blocks.{i}.ffn_out", {f"{mlp}.down_proj": (C, F)}
    yield "final_norm", {"model.norm": (C,)}
    yield "lm_head", {"lm_head": (V, C)}


def initialize(config):
    """Arithmetic 12: the parameters before the first step, by name."""
    params = {}
    for stream, (name, parts) in enumerate(layout(config)):
        value = np.concatenate([np.ones(shape, f32) for shape in parts.values()])
        if not name.endswith("norm"):
            std = 0.02
            if name == "embedding":
                std *= config.embedding_scale
            if name.endswith(("attn_out", "ffn_out")):  # these add to the residual stream
                std /= math.sqrt(2 * config.layers)
            value = (std * normal(value.shape, config.seed, stream)).astype(f32)
        params[name] = Parameter(value, parts)
    return params


# ---------------------------------------------------------------------------------------------
# The data. A dataset is one stream of tokens, in which an end-of-text token follows each document.


def digest(domain, data):
    """Datasets 3: BLAKE3, with a different key for each kind of thing that is hashed."""
    return blake3(data, derive_key_context=f"neuroshard 2025 v1 {domain}").digest()


def pack(*numbers):
    """Integers as they are hashed: little-endian, with 64 bits each."""
    return struct.pack(f"<{len(numbers)}Q", *numbers)


def load_dataset(directory, expected_hash):
    """Datasets 3 and 4: reads the tokens that the export names, up to the held-out stream."""
    manifest = json.loads((directory / "manifest.json").read_bytes())
    require("the dataset's version", manifest["version"], [3, 4])
    require("the dataset's token_bytes (4 is for chats)", manifest["token_bytes"], [2])
    dataset = SimpleNamespace(**manifest["split"], separator=manifest.get("separator"))
    untrained = [manifest["split"].get(key, 0) for key in ["validation_tokens", "test_tokens"]]

    facts = b"prepared" + bytes.fromhex(manifest["tokenizer"])
    facts += pack(manifest["vocab_size"], manifest["tokens"])
    facts += pack(dataset.block_tokens, dataset.heldout_one_in, dataset.seed)
    shards = []
    for i, shard in enumerate(manifest["shards"]):
        path = directory / f"shard-{i:06}.tokens"
        shards.append(np.fromfile(path, "<u2", count=shard["tokens"], offset=64))
        facts += pack(len(shards[-1])) + digest("token shard", shards[-1].tobytes())
    if any(untrained):
        facts += pack(*untrained)
    if dataset.separator is not None:
        facts += struct.pack("<I", dataset.separator)
    if digest("dataset", facts).hex() != expected_hash:
        raise Different("this is not the dataset that the export names")
    dataset.tokens = np.concatenate(shards)[: manifest["tokens"] - sum(untrained)]
    dataset.holds_out_blocks = dataset.heldout_one_in > 0 and untrained[0] == 0
    return dataset


def training_sequences(dataset, T):
    """Datasets 5: where each sequence starts."""
    size, one_in = dataset.block_tokens, dataset.heldout_one_in
    if size == 0:
        return range(0, len(dataset.tokens) - T, T)
    # Version 3 has blocks, and may hold out one in each group of them.
    blocks = len(dataset.tokens) // size  # a shorter tail follows them, and is never held out
    held_out = set()
    for group, first in enumerate(range(0, blocks, one_in)):
        place = number_below(min(one_in, blocks), dataset.seed, HELD_OUT, group)
        if dataset.holds_out_blocks and first + place < blocks:
            held_out.add(first + place)
    starts = []
    for i, tokens in enumerate(tiles(len(dataset.tokens), size)):
        if i not in held_out:
            starts += range(tokens.start, tokens.stop - T, T)
    return starts


def shuffle(position, n, seed, epoch):
    """Datasets 5: the number at this position of a random permutation of range(n)."""
    radix = math.isqrt(n - 1) + 1
    while True:  # a Feistel network permutes range(radix^2), so repeat it until the number fits
        left, right = divmod(position, radix)
        for k in range(8):
            random, _ = philox(seed, PERMUTATION, epoch, (k << 32) + right)
            left, right = right, (left + (random * radix >> 64)) % radix
        position = left * radix + right
        if position < n:
            return position


def load_batch(step, tokens, starts, config):
    """Datasets 5: the tokens (B, T + 1) of a step. Each epoch reads every sequence once."""
    B, T = config.batch_sequences, config.seq_len
    rows = []
    for row in range(B):
        epoch, position = divmod(step * B + row, len(starts))
        start = starts[shuffle(position, len(starts), config.seed, epoch)]
        rows.append(tokens[start : start + T + 1])
    return np.stack(rows)


def find_documents(tokens, separator):
    """Datasets 11: the ranges of a sequence within which tokens attend to each other."""
    starts = [t for t, token in enumerate(tokens) if t == 0 or token == separator]
    return [slice(*ends) for ends in itertools.pairwise([*starts, len(tokens)])]


# ---------------------------------------------------------------------------------------------
# The export, and what it claims.

# Every setting that affects results is in an export's manifest. These may have any value:
SETTINGS = """
    run.seed  parallel.shards  train.steps  train.seq_len  train.batch_sequences
    model.width  model.layers  model.heads  model.kv_heads  model.head_dim  model.ffn  model.vocab
    model.norm_eps  model.rope_base
    optim.lr  optim.min_lr  optim.warmup_steps  optim.betas  optim.eps  optim.weight_decay
    optim.clip  optim.embedding_lr_factor  optim.embedding_scale
    optim.muon_momentum  optim.query_key_lr_factor
""".split()
# These matter only to features that the next table rules out, or name sizes that are spelled out:
WITHOUT_EFFECT = [
    "train.guard_after",
    "train.micro_batch_sequences",
    "optim.decay_steps",
    "model.preset",
]
# These must have one of the given values. Any other setting is refused.
CHOICES = {
    "numerics.profile": ["grid"],
    "optim.kind": ["muon", "adamw"],
    "optim.newton_schulz_steps": [2, 5],
    "optim.schedule": ["linear"],
    "train.accumulation_steps": [1],
    "train.guard_deviations": [0],
    "model.tied": [False],
    "model.qk_norm": [False],
    "model.qkv_bias": [False],
    "model.cut_every": [0],
    "model.lora_rank": [0],
}


class Different(Exception):
    """The export is not what training on this dataset gives. The exit code is 1."""


class NoVerdict(Exception):
    """The weights cannot be compared. The exit code is 2."""


def require(name, value, choices):
    """Refuses, by name, whatever this file does not implement."""
    if value not in choices:
        known = " and ".join(json.dumps(choice) for choice in choices)
        raise NoVerdict(f"{name} is {json.dumps(value)}, but this file implements only {known}")


def read_settings(settings):
    """Turns {"model.width": "96", ...} into an object with config.width, and so on."""
    config = SimpleNamespace()
    for key, text in settings.items():
        if key not in [*SETTINGS, *WITHOUT_EFFECT, *CHOICES]:
            raise NoVerdict(f"this file does not implement the setting {key}")
        value = json.loads(text)
        if key in CHOICES:
            require(key, value, CHOICES[key])
        setattr(config, key.split(".")[1], value)
    return config


def load_export(directory):
    """Reads the manifest's account of the run (docs/internals/provenance.md), and the weights."""
    require("the export", "a file" if directory.is_file() else "a directory", ["a directory"])
    manifest = json.loads((directory / "provenance.json").read_bytes())
    require("the manifest's version", manifest["version"], [3, 4, 5])
    require("the version of the arithmetic", manifest["arithmetic"], [4])
    require("the export's origin", *manifest["origin"], ["run"])
    require("the export's format", *manifest["export"], ["hugging_face"])
    require("--dtype", manifest["export"]["hugging_face"]["weights"], [{"rounded": "f32"}])
    run = manifest["origin"]["run"]
    require("the run's parent", run["parent"], [None])
    require("the step at which the run starts (train --from)", run["log"]["head"]["step"], [0])
    require("the number of earlier stages (train --from)", len(run.get("earlier_stages", [])), [0])
    require("the number of datasets (data.mixture)", len(run["datasets"]), [1])
    weight_files = [name for name in manifest["files"] if name.endswith(".safetensors")]
    require("the list of weight files", weight_files, [["model.safetensors"]])

    data = (directory / "model.safetensors").read_bytes()
    if hashlib.sha256(data).hexdigest() != manifest["files"]["model.safetensors"]["sha256"]:
        raise Different("model.safetensors is not the file that the manifest names")
    return run, safetensors.numpy.load(data)


def merkle_root(records):
    """Datasets 4: the hash of a list. The left subtree has a power of two of the leaves."""
    if len(records) == 1:
        return digest("merkle leaf", records[0])
    left = 2 ** ((len(records) - 1).bit_length() - 1)
    return digest("merkle node", merkle_root(records[:left]) + merkle_root(records[left:]))


def hash_tensors(tensors):
    """Arithmetic 23: the hash of the names, shapes and values of these tensors."""
    records = []
    for name, x in tensors.items():
        values = digest("checkpoint data", x.astype("<f4").tobytes())
        records.append(pack(len(name)) + name.encode() + pack(x.ndim, *x.shape) + values)
    return merkle_root(records).hex()


def compare_with_log(params, receipt):
    """Arithmetic 23: a receipt has the hashes of the master weights and of both moments."""
    ours = {
        "weights": hash_tensors({name: p.value for name, p in params.items()}),
        "first_moments": hash_tensors({name: p.m for name, p in params.items()}),
        "second_moments": hash_tensors({name: p.v for name, p in params.items()}),
    }
    for kind, root in ours.items():
        if root != receipt["state"][kind]:
            raise Different(f"after step {receipt['step']}, the log has other {kind}")
    print(f"step {receipt['step']}: the state equals the log's (weights {ours['weights'][:16]})")


def compare_with_export(params, exported):
    """Arithmetic 23: an export has the parts of each tensor, with matrices rounded to bf16."""
    ours = {}
    for p in params.values():
        for part, x in p.split(bf(p.value) if p.value.ndim == 2 else p.value):
            ours[f"{part}.weight"] = x
    if ours.keys() != exported.keys():
        raise Different(f"the export lacks or adds {sorted(ours.keys() ^ exported.keys())}")
    for name, x in ours.items():
        if exported[name].dtype != f32 or not np.array_equal(bits(x), bits(exported[name])):
            raise Different(f"the export has other values in {name}")


# ---------------------------------------------------------------------------------------------
# The replay.


def replay(export_directory, dataset_directory, segments=None):
    """Trains from the seed, and returns the number of weights if all equal the export's."""
    run, exported = load_export(export_directory)
    config = read_settings(run["settings"])
    dataset = load_dataset(dataset_directory, run["datasets"][0]["hash"])
    starts = training_sequences(dataset, config.seq_len)
    config.separator = dataset.separator
    last_step = run["step"]
    receipts = {receipt["step"]: receipt for receipt in run["log"]["segments"]}
    stop_after = list(receipts)[segments - 1] if segments and segments < len(receipts) else None

    params = initialize(config)
    compare_with_log(params, run["log"]["head"])
    started = time.monotonic()
    for step in range(last_step):
        batch = load_batch(step, dataset.tokens, starts, config)
        loss = compute_gradient(batch, params, config)
        update(params, step, config)

        done = step + 1
        seconds_left = (time.monotonic() - started) / done * ((stop_after or last_step) - done)
        print(f"step {done} of {last_step}: loss {loss:.4f}, {seconds_left:.0f} s left", flush=True)
        if done in receipts:
            if loss != receipts[done]["loss"]:
                raise Different(f"in step {done}, the log has another loss")
            compare_with_log(params, receipts[done])
        if done == stop_after:
            raise NoVerdict(f"stopped after step {done}. Up to there, nothing differs.")
    compare_with_export(params, exported)
    return sum(p.value.size for p in params.values())


def use_gpu():
    """Sends all matmuls to the tensor cores."""
    import torch

    global device
    if not torch.cuda.is_available() or torch.cuda.get_device_capability() < (8, 0):
        raise NoVerdict("--device cuda needs tensor cores for bf16: an A100, RTX 30 or newer")
    # Otherwise cuBLAS may split a sum, and round its parts to bf16.
    torch.backends.cuda.matmul.allow_bf16_reduced_precision_reduction = False
    device = "cuda"
    print(f"matmuls run on {torch.cuda.get_device_name()}, with PyTorch {torch.__version__}")


def main(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("export", type=Path, help="a directory that `neuroshard export` wrote")
    parser.add_argument("dataset", type=Path, help="a directory that `neuroshard prepare` wrote")
    parser.add_argument("--segments", type=int, metavar="N",
                        help="stop after the first N segments of the run's log")
    parser.add_argument("--device", choices=["cpu", "cuda"], default="cpu",
                        help="where the matmuls run; cuda needs PyTorch 2.8 or newer")
    args = parser.parse_args(arguments)
    if args.segments is not None and args.segments < 1:
        parser.error("--segments must be 1 or more")
    try:
        if args.device == "cuda":
            use_gpu()
        count = replay(args.export, args.dataset, args.segments)
    except Different as reason:
        print(f"DIFFERENT: {reason}")
        return 1
    except Exception as error:  # of any kind, because Python would exit with 1, which is a verdict
        kind = "" if isinstance(error, NoVerdict) else f"{type(error).__name__}: "
        print(f"NO VERDICT: {kind}{error}")
        return 2
    print(f"IDENTICAL: all {count:,} weights follow from the seed and the dataset")
    return 0


if __name__ == "__main__":
    sys.exit(main())
