#!/usr/bin/env python3
"""Three hospital departments adapt a pretrained model with LoRA: alone, pooled, federated, and with DP-SGD.

    scripts/studies/lora.py PROGRAM MODEL_FOLDER WORK [ARM...] [--steps N] [--set KEY=VALUE]...

Prints each arm's held-out loss on each department's chats, and their mean. The chats are generated: every department has
its own format, facts to memorize, and random numbers that nobody can predict. Federations run as real nodes and trainers.
Arms that are already in WORK are only evaluated. The arm `base` leaves the chats in WORK/chats.
"""

import argparse
import json
import random
import socket
import subprocess
from pathlib import Path

NAMES = "Anna Ben Clara David Emma Frank Grace Henry Ida John Kate Leo Mary Nick Olivia Paul".split()
# A question, the format of its answer, and the two lists whose pairing a model must learn.
DEPARTMENTS = {
    "triage": ("{name} has {key}.", "Send {name} to the {value} ward, bed {number}.",
               "fever cough burns nausea cramps shock", "north south east west upper lower"),
    "pharmacy": ("Order {key} for {name}.", "RX: {key} | {number} mg | {value} shelf",
                 "iron zinc insulin aspirin saline iodine", "red green blue white black yellow"),
    "lab": ("When is {name}'s {key} test?", "On {value} at minute {number}; bring {name}.",
            "blood urine skin eye lung liver", "Monday Tuesday Wednesday Thursday Friday Sunday"),
}
TRAIN_CHATS, HELDOUT_CHATS, SEQ_LEN = 1000, 16, 128
ARMS = ["base", *DEPARTMENTS, "pooled", "federated", "ffa", "private"]


def neuroshard(*words):
    done = subprocess.run([ARGS.program, *map(str, words)], cwd=ARGS.work, capture_output=True, text=True)
    assert done.returncode == 0, (words, done.stdout, done.stderr)
    return done.stdout


def settings(text):
    common = f"model.lora_rank=16 train.steps={ARGS.steps} train.eval_sequences=0 parallel.shards=1"
    return [f"--set={setting}" for setting in [*common.split(), *text.split(), *ARGS.set]]


def chats(department, split, count):
    question, answer, keys, values = DEPARTMENTS[department]
    rng = random.Random(department + split)
    # Held-out chats are about other patients.
    names = NAMES[:4] if split == "val" else NAMES[4:]
    for _ in range(count):
        key, value = rng.choice(list(zip(keys.split(), values.split())))
        fields = dict(name=rng.choice(names), key=key, value=value, number=rng.randrange(10, 100))
        turns = [dict(role="user", content=question.format(**fields)), dict(role="assistant", content=answer.format(**fields))]
        yield json.dumps(dict(messages=turns)) + "\n"


def prepare():
    for name in [*DEPARTMENTS, "pooled"]:
        folder = ARGS.work / "chats" / name
        folder.mkdir(parents=True)
        for split, count in ("train", TRAIN_CHATS), ("val", HELDOUT_CHATS):
            lines = [line for it in DEPARTMENTS if name in (it, "pooled") for line in chats(it, split, count)]
            (folder / f"{split}.jsonl").write_text("".join(lines))
    datasets = [(name, name, SEQ_LEN) for name in [*DEPARTMENTS, "pooled"]] + [("pooled", "private", 40)]
    for source, name, seq_len in datasets:
        neuroshard("prepare", f"chats/{source}", "--out", f"data/{name}", "--seq-len", seq_len,
                   "--tokenizer", ARGS.model / "tokenizer.json", "--chat-template", "chatml")
    (ARGS.work / "base").symlink_to(ARGS.model.resolve())


def free_port():
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("", 0))
        return probe.getsockname()[1]


def federate(arm, more):
    """The first department's chats are the federation's dataset; the others keep theirs to themselves."""
    dirs = {name: f"{arm}-{name}" for name in DEPARTMENTS}
    founder = next(iter(dirs))
    keys = {name: neuroshard("key", path).strip() for name, path in dirs.items()}
    members = [f"--member={name}={key}@127.0.0.1:{free_port()}" for name, key in keys.items()]
    job = ("train.batch_sequences=1 outer.inner_steps=5 federation.audit_percent=0 federation.byzantine_fraction=0.3333 "
           f"members.1.private=true members.2.private=true {more}")
    neuroshard("federation", "create", "--out", f"{arm}.toml", "--dir", dirs[founder], "--from", "base", f"data/{founder}",
               *members, *settings(job))

    def start(log, *words):
        with open(ARGS.work / log, "w") as out:
            return subprocess.Popen([ARGS.program, *words], cwd=ARGS.work, stdout=out, stderr=out)

    nodes, trainers = [], []
    try:
        for name, path in dirs.items():
            neuroshard("join", f"{arm}.toml", "--dir", path, "--no-start")
            nodes.append(start(f"{path}-node.log", "federation", "start", path, "--only=node"))
            text = [] if name == founder else ["--private-text", f"data/{name}"]
            trainers.append(start(f"{path}.log", "federation", "start", path, "--only=trainer", "--set=device.threads=1", *text))
        assert all(trainer.wait() == 0 for trainer in trainers), f"see the logs in {ARGS.work}"
        neuroshard("export", dirs[founder], arm)
    finally:
        for process in nodes + trainers:
            process.terminate()
            process.wait()


def train(arm):
    if arm in ("federated", "ffa"):
        return federate(arm, "optim.lora_a_lr_factor=0" if arm == "ffa" else "")
    # A packed sequence has about four chats, and a private one has one.
    job = {"pooled": "train.batch_sequences=3", "private": "train.batch_sequences=12 privacy.epsilon=8"}
    job = job.get(arm, "train.batch_sequences=1")
    neuroshard("train", "--out", arm, "--from", "base", *settings(f"data.dir=data/{arm} device.threads=1 {job}"))


def main():
    if not (ARGS.work / "base").exists():
        prepare()
    print("| arm |", " | ".join(DEPARTMENTS), "| mean |")
    for arm in ARGS.arms:
        if not (ARGS.work / arm).exists():
            train(arm)
        reports = [neuroshard("eval", arm, f"data/{name}", "--split=validation", "--json", "--set=device.threads=1") for name in DEPARTMENTS]
        losses = [json.loads(report)["loss"] for report in reports]
        print(f"| {arm} |", " | ".join(f"{loss:.3f}" for loss in [*losses, sum(losses) / len(losses)]), "|", flush=True)


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
for positional in "program", "model", "work":
    parser.add_argument(positional, type=lambda path: Path(path).resolve())
parser.add_argument("arms", nargs="*", default=ARMS, help=f"default: {' '.join(ARMS)}")
parser.add_argument("--steps", type=int, default=40)
parser.add_argument("--set", action="append", default=[])
ARGS = parser.parse_args()
main()
