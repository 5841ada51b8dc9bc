#!/usr/bin/env python3
"""Prints the exact values of crates/train/tests/trainer/privacy.rs and crates/train/src/privacy/moments.rs, by integration.

Needs mpmath and numpy (pip install mpmath numpy). Takes some minutes.
"""

import numpy as np
from mpmath import erfc, exp, inf, linspace, log, mp, mpf, pi, quad, sqrt

mp.dps = 30
MOMENTS = [".01 1 2", ".01 1 8", ".1 5 32", ".001 .5 2.9", ".01 1 1.1", "1e-6 1 2.5", ".5 2 17.3", ".9 .6 3.7", ".01 .3 12.5"]
ONE_STEP = ["1 1 1e-5", ".5 1 1e-5", ".01 1 1e-5", ".9 3 1e-3", ".01 .1 1e-5"]
# Rate, noise, steps, delta, and the line of integration, which must not be far above the best order.
MANY_STEPS = [(256 / 60000, 1.1, 14040, 1e-5, 4), (0.001, 0.8, 10000, 1e-6, 4), (0.1, 5, 1000, 1e-10, 8),
              (0.0002048, 0.632, 5000, 1e-9, 4), (0.0001, 1, 1000000, 1e-9, 8)]


def ratio(x, q, s):
    """Density of a step's result x with the sequence, divided by the one without it."""
    return 1 - q + q * exp((2 * x - 1) / (2 * s * s))


def normal(x, mean, s):
    return exp(-((x - mean) ** 2) / (2 * s * s)) / (s * sqrt(2 * pi))


def divergence(q, s, order):
    """Renyi divergence of a step with the sequence from one without it."""
    points = linspace(-16 * s, order + 16 * s, int((order + 32 * s) / s) + 2)
    return log(quad(lambda x: ratio(x, q, s) ** order * normal(x, 0, s), points)) / (order - 1)


def deltas(q, s, epsilon):
    """Delta of one step if the sequence is removed, and if it is added."""
    def above(x, mean):
        return erfc((x - mean) / (s * sqrt(2))) / 2

    def result(r):
        return s * s * log((r - 1 + q) / q) + mpf(1) / 2 if r > 1 - q else -inf

    x = result(exp(epsilon))
    removed = (1 - q) * above(x, 0) + q * above(x, 1) - exp(epsilon) * above(x, 0)
    x = result(exp(-epsilon))
    added = above(-x, 0) - exp(epsilon) * ((1 - q) * above(-x, 0) + q * above(-x, -1))
    return removed, added


def delta_of_many(q, s, steps, epsilon, line):
    """Delta of many steps if the sequence is removed, by an inverse Laplace transform of the moments."""
    spacing = min(s, s * s) / 80
    x = np.arange(-13 * s, line + 2 + 13 * s, spacing)
    loss = np.logaddexp(np.log1p(-q), np.log(q) + (2 * x - 1) / (2 * s * s))
    weight = np.exp(loss - x * x / (2 * s * s)) * spacing / (s * np.sqrt(2 * np.pi))
    total = 0
    for k in range(400 * 12):
        order = line + 1j * k / 12
        # The real part of exp(order loss) - 1 without cancellation.
        size, turn = np.exp(line * loss), loss * k / 12
        real = np.sum(weight * (np.expm1(line * loss) - 2 * size * np.sin(turn / 2) ** 2))
        imaginary = np.sum(weight * size * np.sin(turn))
        log = 0.5 * np.log1p(2 * real + real**2 + imaginary**2) + 1j * np.arctan2(imaginary, 1 + real)
        term = np.exp(steps * log - order * epsilon) / (order * (order + 1))
        total += term.real / (2 if k == 0 else 1)
        if abs(term) < 1e-16 * abs(total):
            break
    return total / 12 / np.pi


def largest_epsilon(delta, wanted, high, digits):
    """The epsilon where the falling function `delta` is `wanted`."""
    low = 0 * high
    while high - low > 10**-digits:
        middle = (low + high) / 2
        low, high = (middle, high) if delta(middle) > wanted else (low, middle)
    return high


for line in MOMENTS:
    q, s, order = map(mpf, line.split())
    print("moment", line, mp.nstr(divergence(q, s, order), 17), flush=True)
for line in ONE_STEP:
    q, s, wanted = map(mpf, line.split())
    print("one step", line, mp.nstr(largest_epsilon(lambda e: max(deltas(q, s, e)), wanted, mpf(100), 13), 13), flush=True)
for q, s, steps, wanted, line in MANY_STEPS:
    found = largest_epsilon(lambda e: delta_of_many(q, s, steps, e, line), wanted, 8.0, 9)
    print("many steps", q, s, steps, wanted, f"{found:.8f}", flush=True)
