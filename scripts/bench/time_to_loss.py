"""Compares the time to one held-out loss: NeuroShard with its defaults, and PyTorch tuned. See bench_peers.sh.

All sides train a model of the same size on the same tokens: a Llama, or with nanochat's recipe its own architecture.
The end of each file is held out. The target is the loss that NeuroShard
reaches with --tokens. The learning rate decays to zero, so a run that is cut short says little: each peer trains complete
runs, doubling or halving its tokens until two of them enclose the target, and the time between them is interpolated on
logarithmic axes.

Our time is that of the whole process, with its start and its checkpoint. A peer's is that of its steps only, and its compile
time is listed apart. The peers use torch.compile, fused AdamW, and bf16 autocast where the CPU has bf16 instructions.
Nothing else may run meanwhile. With the defaults, this takes about 45 minutes on two cores.
"""

import argparse
import copy
import json
import math
import os
import pathlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

from peers import BINARY, MODELS, QUIET, TARGET, busy_seconds, cpu, llama

# Tuned for `nano` on novels (docs/evidence/benchmarks.md). `hold` is the share of the steps before the linear decay.
PEERS = {
    "adamw": dict(batch=4, lr=1.2e-3, embedding_lr=0.06, head_lr=3e-3, beta1=0.8, beta2=0.99, warmup=0.1, hold=0.4),
    "muon": dict(batch=8, lr=4.5e-3, embedding_lr=0.08, head_lr=4.5e-3, beta1=0.7, beta2=0.999, warmup=0.02, hold=0.0, momentum=0.9,
                 ns_steps=2),
    "nanochat": dict(batch=8, lr=0.03, embedding_lr=0.3, head_lr=8e-3, scalar_lr=0.05, warmup=0.02, hold=0.35, momentum=0.9,
                     weight_decay=0.1),
}
# docs/internals/arithmetic.md, section 11.1.
TWO_STEPS = [(6.9295, -18.4579, 12.9008), (2.6844, -1.9320, 0.4213)]
NAMES = {"ours": "NeuroShard, defaults", "adamw": "PyTorch, tuned AdamW", "muon": "PyTorch, tuned Muon",
         "nanochat": "PyTorch, nanochat's recipe, tuned"}
HELD_OUT_SHARE = 1 / 64
SEQ_LEN = 256
MOST_RUNS = 5
HAS_BF16 = any(flag in pathlib.Path("/proc/cpuinfo").read_text().split() for flag in ["avx512_bf16", "amx_bf16", "bf16"])


def neuroshard(*words):
    done = subprocess.run([BINARY, *map(str, words)], capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"neuroshard {words[0]} failed:\n{done.stderr}")
    return done.stdout


class Corpus:
    """The texts as a NeuroShard dataset, and as the same tokens for PyTorch."""

    def __init__(self, paths, vocab, work):
        import tokenizers
        import torch

        texts = {"train": [], "validation": []}
        for number, path in enumerate(paths):
            text = path.read_text(encoding="utf-8")
            cut = text.rfind("\n", 0, int(len(text) * (1 - HELD_OUT_SHARE))) + 1
            if cut == 0:
                sys.exit(f"{path}: too few lines to hold some out")
            for split, part in zip(texts, [text[:cut], text[cut:]]):
                (work / "text" / split).mkdir(parents=True, exist_ok=True)
                (work / "text" / split / f"{number:04}.txt").write_text(part, encoding="utf-8")
                texts[split].append(part)
        self.dir = work / "data"
        neuroshard("prepare", work / "text", "--out", self.dir, "--vocab-size", vocab)
        tokenizer = tokenizers.Tokenizer.from_file(str(self.dir / "tokenizer.json"))
        end = tokenizer.token_to_id("<|endoftext|>")
        # Joined as `neuroshard eval` does (docs/internals/datasets.md, section 9).
        self.train, self.held_out = (
            torch.tensor([end] + [token for text in parts for token in tokenizer.encode(text).ids + [end]])
            for parts in texts.values())
        self.held_out_bytes = sum(len(text.encode()) for text in texts["validation"])

    def bits_per_byte(self, net):
        """The loss of a transformers model on the held-out text, in f32."""
        import torch

        with torch.no_grad():
            rows = [self.held_out[at:at + SEQ_LEN + 1] for at in range(0, len(self.held_out) - 1, SEQ_LEN)]
            nats = sum(torch.nn.functional.cross_entropy(net(input_ids=row[None, :-1]).logits[0], row[1:], reduction="sum").item()
                       for row in rows)
        return nats / math.log(2) / self.held_out_bytes


def train_ours(args, corpus, tokens):
    import torch
    import transformers

    run = corpus.dir.with_name(f"run-{tokens}")
    settings = [f"model.preset={args.model}", f"data.dir={corpus.dir}", f"train.tokens={tokens}", f"run.seed={args.seed}",
                f"device.threads={args.threads}", "device.kind=cpu", "train.eval_every=0", "train.checkpoint_every=0", *args.ours]
    start = time.perf_counter()
    neuroshard("train", "--out", run, *(f"--set={setting}" for setting in settings))
    seconds = time.perf_counter() - start
    # One scorer for all sides.
    neuroshard("export", run, run / "hf")
    net = transformers.AutoModelForCausalLM.from_pretrained(run / "hf", dtype=torch.float32)
    return {"seconds": seconds, "bits_per_byte": corpus.bits_per_byte(net)}


def newton_schulz(x, coefficients, steps, eps):
    """Replaces PyTorch's, which lacks our two-step coefficients and computes in bf16 even where that is many times slower."""
    if x.size(0) > x.size(1):
        return newton_schulz(x.T, coefficients, steps, eps).T
    x = x.bfloat16() if HAS_BF16 else x
    x = x / x.norm().clamp(min=eps)
    for a, b, c in TWO_STEPS if steps == 2 else [coefficients] * steps:
        gram = x @ x.T
        x = x.addmm(gram.addmm(gram, gram, beta=b, alpha=c), x, beta=a)
    return x


def optimizers(side, net, settings):
    import torch

    matrices = [weight for weight in net.model.layers.parameters() if weight.dim() == 2]
    groups = [{"params": net.model.embed_tokens.parameters(), "lr": settings["embedding_lr"], "weight_decay": 0},
              {"params": net.lm_head.parameters(), "lr": settings["head_lr"]},
              {"params": [weight for weight in net.parameters() if weight.dim() == 1], "weight_decay": 0}]
    shared = dict(lr=settings["lr"], weight_decay=0.1)
    adamw = dict(shared, betas=(settings["beta1"], settings["beta2"]), fused=True)
    if side == "adamw":
        return [torch.optim.AdamW([*groups, {"params": matrices}], **adamw)]
    sys.modules["torch.optim._muon"]._zeropower_via_newtonschulz = newton_schulz
    return [torch.optim.AdamW(groups, **adamw),
            torch.optim.Muon(matrices, momentum=settings["momentum"], ns_steps=int(settings["ns_steps"]),
                             adjust_lr_fn="match_rms_adamw", **shared)]


def llama_step(side: str, net: Any, steps: int) -> Callable[[], None]:
    """What follows each backward pass of a Llama, in a run of `steps`."""
    import torch

    settings = PEERS[side]
    warmup = max(1, int(steps * settings["warmup"]))
    decay = max(1, min(steps - warmup, steps * (1 - settings["hold"])))
    factor = lambda step: min((step + 1) / warmup, 1, (steps - step) / decay)
    schedules = [torch.optim.lr_scheduler.LambdaLR(optimizer, factor) for optimizer in optimizers(side, net, settings)]

    def step() -> None:
        torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        for schedule in schedules:
            schedule.optimizer.step()
            schedule.step()

    return step


def train_peer(args, corpus, tokens, side):
    import nanochat
    import torch

    torch.set_num_threads(args.threads)
    torch.manual_seed(args.seed)
    settings = PEERS[side]
    net = nanochat.Model(MODELS[args.model]) if side == "nanochat" else llama(args.model)
    batch = int(settings["batch"])
    steps, sequences = math.ceil(tokens / (batch * SEQ_LEN)), corpus.train.unfold(0, SEQ_LEN + 1, SEQ_LEN)
    order = torch.cat([torch.randperm(len(sequences)) for _ in range(math.ceil(steps * batch / len(sequences)))])

    def loss_of(rows):
        with torch.autocast("cpu", torch.bfloat16, enabled=HAS_BF16):
            logits = net(input_ids=rows[:, :-1]).logits
        return torch.nn.functional.cross_entropy(logits.flatten(0, 1).float(), rows[:, 1:].flatten())

    def new_step() -> Callable[[], None]:
        if side == "nanochat":
            return nanochat.Optimizer(net, settings, steps, torch.bfloat16 if HAS_BF16 else torch.float32).step
        return llama_step(side, net, steps)

    # A step that is undone compiles everything.
    initial = copy.deepcopy(net.state_dict())
    start, compiled = time.perf_counter(), torch.compile(loss_of, dynamic=False)
    compiled(sequences[order[:batch]]).backward()
    new_step()()
    net.zero_grad()
    net.load_state_dict(initial)
    compile_seconds = time.perf_counter() - start

    step, start = new_step(), time.perf_counter()
    for rows in order[:steps * batch].split(batch):
        compiled(sequences[rows]).backward()
        step()
        net.zero_grad()
    seconds = time.perf_counter() - start
    return {"seconds": seconds, "compile_seconds": compile_seconds, "bits_per_byte": corpus.bits_per_byte(net)}


def train(args, corpus, tokens, side):
    """One complete run, with the share of the cores that other processes took meanwhile."""
    now = lambda: (time.perf_counter(), busy_seconds(), sum(os.times()[:4]))
    before = now()
    run = train_ours(args, corpus, tokens) if side == "ours" else train_peer(args, corpus, tokens, side)
    wall, busy, own = (after - start for after, start in zip(now(), before))
    spare = wall * max(0, len(os.sched_getaffinity(0)) - args.threads)
    print(f"  {NAMES[side]}: {tokens} tokens in {run['seconds']:.0f} s, {run['bits_per_byte']:.4f} bits per byte", file=sys.stderr)
    return run | {"tokens": tokens, "taken_by_others": max(0.0, busy - own - spare) / (wall * args.threads)}


def enclose(target, tokens, train_on):
    """Runs of a peer, by rising tokens, and the tokens and seconds that it needs for `target`, if two runs enclose it."""
    runs = [train_on(tokens)]
    is_short = runs[0]["bits_per_byte"] > target
    while len(runs) < MOST_RUNS and (runs[-1]["bits_per_byte"] > target) == is_short:
        runs.append(train_on(runs[-1]["tokens"] * 2 if is_short else runs[-1]["tokens"] // 2))
    (a, b), needed = runs[-2:], None
    if (b["bits_per_byte"] > target) != is_short:
        share = math.log(target / a["bits_per_byte"]) / math.log(b["bits_per_byte"] / a["bits_per_byte"])
        needed = {key: a[key] * (b[key] / a[key]) ** share for key in ["tokens", "seconds"]}
    return {"runs": sorted(runs, key=lambda run: run["tokens"]), "needed": needed}


def print_table(result):
    ours = result["sides"]["ours"]["needed"]
    print(f"\n{result['title']}\n\n| side | tokens | seconds | times ours | compile seconds |\n|---|--:|--:|--:|--:|")
    for side, found in result["sides"].items():
        needed, compile_seconds = found["needed"], max(run.get("compile_seconds", 0) for run in found["runs"])
        cells = needed and f"{needed['tokens']:,.0f} | {needed['seconds']:.0f} | {needed['seconds'] / ours['seconds']:.2f}"
        print(f"| {NAMES[side]} | {cells or 'not reached | | '} | {compile_seconds:.0f} |")
    if any(run["taken_by_others"] > QUIET for found in result["sides"].values() for run in found["runs"]):
        print("\nNOT TO BE QUOTED: other processes took a part of the cores; measure again on a quiet machine.")


def plot(result, path):
    from matplotlib import rcParams
    from matplotlib.figure import Figure

    rcParams["svg.fonttype"] = "none"
    figure = Figure(figsize=(7, 3.6), layout="constrained")
    axes = figure.subplots()
    axes.axhline(result["target"], color="gray", linestyle=":")
    for side, found in result["sides"].items():
        seconds, losses = ([run[key] for run in found["runs"]] for key in ["seconds", "bits_per_byte"])
        needed = f": {found['needed']['seconds']:.0f} s" if found["needed"] else ""
        axes.plot(seconds, losses, "o-", label=NAMES[side] + needed)
    axes.set(xscale="log", xlabel="seconds of training (each point is a complete run)", ylabel="held-out bits per byte")
    axes.xaxis.set_major_formatter("{x:.0f}")
    axes.xaxis.set_minor_formatter("{x:.0f}")
    axes.set_title(result["title"], fontsize=10)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, metadata={"Date": None})


def main():
    parser = argparse.ArgumentParser(prog="bench_peers.sh --time-to-loss", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("texts", nargs="+", type=pathlib.Path, metavar="TEXT", help="UTF-8 files, 10 MB or more in all")
    parser.add_argument("--model", default="nano", choices=["nano", "tiny"], help="the peers are tuned for nano only")
    parser.add_argument("--tokens", type=float, default=8e5, help="length of our run that sets the target")
    parser.add_argument("--threads", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--peers", nargs="+", choices=PEERS, default=list(PEERS), help="default: all")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--set", action="append", default=[], metavar="PEER.KEY=VALUE", help="such as adamw.lr=2e-3")
    parser.add_argument("--ours", action="append", default=[], metavar="SECTION.KEY=VALUE", help="for tuning: a setting of ours")
    parser.add_argument("--only", choices=NAMES, help="for tuning: one run of this side with --tokens")
    parser.add_argument("--out", type=pathlib.Path, default=TARGET / "time_to_loss", help="gets the suffixes .json and .svg")
    args = parser.parse_args()
    for setting in args.set:
        try:
            name, value = setting.split("=")
            side, key = name.split(".")
            PEERS[side][key], _ = float(value), PEERS[side][key]
        except (KeyError, ValueError):
            parser.error(f"--set {setting}: expected PEER.KEY=NUMBER, one of {PEERS}")
    if args.ours and args.only != "ours":
        parser.error("--ours needs --only ours: the comparison is that of our defaults")
    if missing := [str(path) for path in args.texts if not path.is_file()]:
        parser.error(f"not a file: {', '.join(missing)}")
    with tempfile.TemporaryDirectory() as work:
        corpus, tokens = Corpus(args.texts, MODELS[args.model][5], pathlib.Path(work)), int(args.tokens)
        if args.only:
            return print(json.dumps(train(args, corpus, tokens, args.only)))
        runs = [train(args, corpus, tokens // part, "ours") for part in (2, 1)]
        target, sides = runs[-1]["bits_per_byte"], {"ours": {"runs": runs, "needed": runs[-1]}}
        for side in args.peers:
            sides[side] = enclose(target, tokens, lambda tokens: train(args, corpus, tokens, side))
    title = f"{args.model} to {target:.3f} bits per byte: {cpu()[0]}, {args.threads} threads, PyTorch in {'bf16' if HAS_BF16 else 'f32'}"
    result = {"title": title, "target": target, "peers": PEERS, "sides": sides}
    print_table(result)
    args.out.parent.mkdir(parents=True, exist_ok=True)
    args.out.with_suffix(".json").write_text(json.dumps(result, indent=1))
    plot(result, args.out.with_suffix(".svg"))
    print(f"\nwrote {args.out}.json and {args.out}.svg")


if __name__ == "__main__":
    main()
