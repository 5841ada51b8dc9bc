"""Times the generation of text by NeuroShard, transformers and llama.cpp. See generate.sh.

Each measurement runs in a separate process; rounds alternate between the sides, and the table shows medians of the
rounds' tokens per second, over all sequences. All sides continue the same prompt greedily by the same number of
tokens. Start-up, the prompt and the first token do not count: ours is the rate that `chat` prints, for
transformers the time between the first and the last choice of a token, for llama.cpp that of llama-batched-bench.

llama.cpp computes with weights in f32 or bf16 and its cache in f16; its tokens are random, which does not affect the timing.
The column "taken by others" says which share of the cores other processes had meanwhile.
"""

import argparse
import json
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import time

TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", "target"))
BINARY = pathlib.Path(os.environ.get("NEUROSHARD_BIN", TARGET / "release" / "neuroshard")).absolute()
DTYPES = ("f32", "bf16")
# Our profile for each: `grid` has bf16 weights and activations.
PROFILES = {"f32": "f32", "bf16": "grid"}
PROMPT = "It was a bright cold day in April, and the"
QUIET = 0.05  # share of the cores that others may take


def torch_side(folder, dtype, sequences, tokens, threads):
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer, LogitsProcessor

    class Clock(LogitsProcessor):
        times = []

        def __call__(self, input_ids, scores):
            self.times.append(time.perf_counter())
            return scores

    torch.set_num_threads(threads)
    kind = {"f32": torch.float32, "bf16": torch.bfloat16}[dtype]
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=kind).eval()
    inputs = AutoTokenizer.from_pretrained(folder)([PROMPT] * sequences, return_tensors="pt")
    with torch.inference_mode():
        model.generate(**inputs, do_sample=False, min_new_tokens=tokens, max_new_tokens=tokens,
                       logits_processor=[Clock()])
    return sequences * (tokens - 1) / (Clock.times[-1] - Clock.times[0])


def our_side(folder, dtype, sequences, tokens, threads):
    done = subprocess.run([BINARY, "chat", folder, f"--set=numerics.profile={PROFILES[dtype]}", PROMPT, "--raw", "--verbose", "--temperature=0", "--tokens", str(tokens),
                           "--samples", str(sequences), f"--set=device.threads={threads}"], stdin=subprocess.DEVNULL,
                          check=True, capture_output=True, text=True)
    return float(re.search(r"([\d.]+) tokens/s", done.stderr)[1])


def llama_side(runs, dtype, sequences, tokens, threads):
    done = subprocess.run([pathlib.Path(os.environ["LLAMA_BIN"]) / "llama-batched-bench", "-m", runs / f"{dtype}.gguf",
                           "-c", str(sequences * (tokens + 16)), "-npp", "12", "-ntg", str(tokens), "-npl",
                           str(sequences), "-t", str(threads), "-tb", str(threads), "--output-format", "jsonl"],
                          check=True, capture_output=True, text=True)
    line = next(line for line in done.stdout.splitlines() if line.startswith("{"))
    return float(json.loads(line)["speed_tg"])


def busy_seconds():
    """Total busy time of our cores, including time stolen by the hypervisor."""
    ours = {f"cpu{core}" for core in os.sched_getaffinity(0)}
    lines = [line.split() for line in open("/proc/stat") if line.startswith("cpu")]
    # user, nice, system, idle, iowait, irq, softirq, steal
    ticks = sum(int(fields[i]) for fields in lines if fields[0] in ours for i in (1, 2, 3, 6, 7, 8))
    return ticks / os.sysconf("SC_CLK_TCK")


def measure(side, folder, runs, dtype, sequences, args):
    """Tokens per second, and the share of the cores that other processes took meanwhile."""
    def now():
        return time.perf_counter(), busy_seconds(), sum(os.times()[:4])

    before = now()
    if side == "transformers":
        one = json.dumps([str(folder), dtype, sequences, args.tokens, args.threads])
        done = subprocess.run([sys.executable, __file__, "--one", one], check=True, capture_output=True, text=True,
                              env=dict(os.environ, OMP_NUM_THREADS=str(args.threads)))
        speed = float(done.stdout.strip().splitlines()[-1])
    else:
        run = our_side if side == "ours" else llama_side
        speed = run(folder if side == "ours" else runs, dtype, sequences, args.tokens, args.threads)
    wall, busy, own = (after - start for after, start in zip(now(), before))
    return speed, max(0.0, busy - own) / (wall * len(os.sched_getaffinity(0)))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=pathlib.Path)
    parser.add_argument("--tokens", type=int, default=64)
    parser.add_argument("--sequences", default="1,16")
    parser.add_argument("--threads", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--out", type=pathlib.Path, default="target/bench_generate.json")
    parser.add_argument("--one", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.one:
        print(torch_side(*json.loads(args.one)))
        return
    folder = args.model or pathlib.Path("target/SmolLM2-135M")
    if not (folder / "config.json").exists():
        hf = pathlib.Path(sys.executable).with_name("hf")
        subprocess.run([hf, "download", "HuggingFaceTB/SmolLM2-135M", "--local-dir", folder], check=True)
    sides = ["ours", "transformers"] + ["llama.cpp"] * ("LLAMA_BIN" in os.environ)
    cases = [(side, dtype, int(count)) for count in args.sequences.split(",") for dtype in DTYPES for side in sides]
    found = {case: [] for case in cases}
    with tempfile.TemporaryDirectory() as temp:
        runs = pathlib.Path(temp)
        for dtype in DTYPES:
            if "llama.cpp" in sides:
                subprocess.run([BINARY, "export", folder, runs / f"{dtype}.gguf", "--dtype", dtype],
                               check=True, stdout=subprocess.DEVNULL)
        for _ in range(args.rounds):
            for case in cases:
                side, dtype, count = case
                found[case].append(measure(side, folder, runs, dtype, count, args))
                print(f"  {side} {dtype} {count}: {found[case][-1][0]:.1f} tokens/s", file=sys.stderr)
    rows = []
    print(f"\n{folder.name}, {args.tokens} tokens, {args.threads} threads, {args.rounds} alternating rounds\n")
    print("| sequences | dtype | side | tokens/s, median | fastest | taken by others |\n|--:|---|---|--:|--:|--:|")
    for side, dtype, count in cases:
        speeds, others = zip(*found[side, dtype, count])
        median = statistics.median(speeds)
        rows.append({"side": side, "dtype": dtype, "sequences": count, "tokens_per_s": median, "rounds": speeds,
                     "taken_by_others": max(others)})
        print(f"| {count} | {dtype} | {side} | {median:.1f} | {max(speeds):.1f} | {100 * max(others):.0f} % |")
    if any(row["taken_by_others"] > QUIET for row in rows):
        print("\nNOT TO BE QUOTED: other processes took a part of the cores; measure again on a quiet machine.")
    args.out.parent.mkdir(parents=True, exist_ok=True)
    args.out.write_text(json.dumps({"threads": args.threads, "tokens": args.tokens, "rows": rows}, indent=1))


main()
