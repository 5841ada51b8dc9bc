"""Writes records as Markdown."""

from comparisons.page import HEADER, format_row

from .record import Record

# The labels of the benchmarks take the place of the braces. A benchmark's name starts with that of its row.
ROWS = {
    "adamw": "A step of one micro-batch with AdamW: {}",
    "muon": "The same with Muon: {}",
    "bf16": "The same with AdamW in `bf16`, which is not exact: {}",
    "lora": "LoRA of {}",
    "eval": "`eval` of {}, with its start",
    "choices": "Multiple choice with {}, likewise",
    "serve": "Serve 1b to {} clients",
    "start": "Start {} and answer",
    "private": "A private step of {}",
    "round": "Simulate a round of {}",
}


def timings_table(record: Record) -> str:
    rows = ((task, [result for name, result in record.timings.items() if name.partition("-")[0] == row])
            for row, task in ROWS.items())
    return HEADER + "".join(format_row(task, results, lambda _: []) for task, results in rows if results)


def jobs_table(record: Record) -> str:
    lines = ["| `train` with default settings | Held-out loss | From start to exit | In its median step |",
             "|---|--:|--:|--:|"]
    for profile, job in record.jobs.items():
        lines.append(f"| `{job['size']}` in `{profile}`, {job['tokens'] / 1e6:.0f}M tokens "
                     f"| {job['heldout_losses'][-1]:.3f} "
                     f"| {job['seconds']:.0f} s, {job['tokens'] / job['seconds']:,.0f} tokens/s "
                     f"| {job['step_tokens_per_s']:,} tokens/s |")
    return "\n".join(lines) + "\n"


def tables(record: Record) -> str:
    """Those for which the record has results."""
    return "\n".join([timings_table(record)] * bool(record.timings) + [jobs_table(record)] * bool(record.jobs))
