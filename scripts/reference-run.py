#!/usr/bin/env python3
"""The reference run: a federation trains a new model on books, and is compared with one member alone.

Four members train the model, as processes on this machine. A fifth joins, cheats and is convicted, and her
work is rolled back. Two volunteers help for a while, and the model grows once. The result is exported and
audited. Then one member trains the same model alone, until it is as good.

The run takes hours on a small machine. Stop it with Ctrl-C at any time; the same command continues.
DIR keeps every log, and gets results.json and picture.svg. docs/evidence/benchmarks.md describes a result.
"""

import argparse
import contextlib
import hashlib
import json
import math
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path


@dataclass
class Recipe:
    vocab: int
    tokens: int
    # What the federation and the member alone have in common.
    job: str
    # The federation chooses the larger model by itself, and the member alone must match it.
    grown_layers: int


# Muon's two Newton-Schulz steps, instead of five, suit a narrow model with a small batch.
REAL = Recipe(vocab=640, tokens=12_000_000, grown_layers=6, job="""
    model.width=256 model.layers=4 model.heads=4 model.kv_heads=2 model.ffn=544 train.seq_len=256
    train.batch_sequences=8 parallel.shards=2 optim.kind=muon optim.newton_schulz_steps=2 optim.schedule=wsd""")
TOY = Recipe(vocab=320, tokens=1_000_000, grown_layers=4, job="""
    model.width=32 model.layers=2 model.heads=2 model.kv_heads=1 model.ffn=64 train.seq_len=32
    train.batch_sequences=2 train.eval_sequences=2 parallel.shards=1 optim.schedule=wsd""")
# The defaults are meant for runs of days. This one needs shorter rounds and spans to have enough of them.
FEDERATION = """federation.name=reference-run federation.max_growths=1 outer.inner_steps=15
    federation.span_steps=180 federation.snapshot_rounds=3 federation.draw_window_s=15"""

MEMBERS = ["anna", "ben", "clara", "david"]
# She hosts the volunteers and keeps the archive.
HOST = MEMBERS[0]
# Each volunteer's name and code, and the part of the run after which it arrives.
VOLUNTEERS = [("vera", "vera", 0.25), ("victor", "public", 0.4)]
VOLUNTEER_UPDATES = 8
GROWTH_PROGRESS = 0.6
DEFAULT_AUDIT_PERCENT = 2
ONE_THREAD = "--set=device.threads=1"
# The member alone trains for these multiples of a member's steps, until it has reached the federation's loss.
BUDGETS = [1, 1.7, 2.6, 4]
# A gap of this many nats is extrapolated instead. The curve flattens, so that understates the speedup.
SMALL_GAP = 0.03
PROMPTS = ["It was a cold morning, and", "“I do not know,” said", "The captain"]
# How long the federation may go without closing a round or adding a block.
PATIENCE_S = 1800


def neuroshard(*arguments, accept=(0,)):
    """Runs a command, appends its output to commands.log, and returns its standard output."""
    words = [str(argument) for argument in arguments]
    with open("commands.log", "a") as log:
        print("$ neuroshard", *words, file=log, flush=True)
        result = subprocess.run([ARGS.program, *words], stdout=subprocess.PIPE, stderr=log, text=True)
        log.write(result.stdout)
    if result.returncode not in accept:
        sys.exit(f"neuroshard {' '.join(words)} has failed; see {Path('commands.log').resolve()}")
    return result.stdout.strip()


def sets(settings):
    return [f"--set={setting}" for setting in settings.split()]


def remove(path):
    """Removes what an interrupted step has left."""
    shutil.rmtree(path, ignore_errors=True)


class Results:
    """The result of every finished step. A resumed run skips those steps."""

    PATH = Path("results.json")

    def __init__(self):
        self.steps = json.loads(self.PATH.read_text()) if self.PATH.exists() else {}

    def once(self, name, step, *arguments):
        if name not in self.steps:
            self.steps[name] = step(*arguments)
            Path("results.new").write_text(json.dumps(self.steps, indent=2, ensure_ascii=False))
            os.replace("results.new", self.PATH)
            print(time.strftime("%H:%M:%S"), name, json.dumps(self.steps[name], ensure_ascii=False), flush=True)
        return self.steps[name]


@contextlib.contextmanager
def background(name, *arguments):
    """Runs a command until the block is left. Ctrl-C reaches only this script, which stops the commands in order."""
    with open(f"{name}.log", "a") as log:
        process = subprocess.Popen([ARGS.program, *arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                   start_new_session=True)
    try:
        yield process
    finally:
        process.terminate()
        try:
            process.wait(60)
        except subprocess.TimeoutExpired:
            process.kill()


def start_member(name, *flags):
    # The operators roll back all of the cheater's work, and not only the span that is proven false.
    return background(name, "federation", "start", name, "--dashboard=off", "--no-rollback", *flags)


def status(member=HOST):
    return json.loads(Path(member, "status.json").read_text())


def member_status(name):
    return next((member for member in status()["members"] if member["name"] == name), None)


def rounds_with(key, field="counted"):
    """The recent rounds that list this key in `field`."""
    return [closed["round"] for closed in status()["rounds"] if key in closed.get(field, [])]


def rollback_changes(round_number):
    """Every amendment discards a round, so this one also opens a place for volunteers."""
    return [f"--rollback={round_number}", f"--grant={HOST}.places=1"]


class Federation:
    """The four running members, and what their operators do. Every step can be repeated after an interruption."""

    def __init__(self, stack):
        self.stacks = {name: stack.enter_context(contextlib.ExitStack()) for name in MEMBERS}
        self.processes = {}
        for name in MEMBERS:
            self.restart(name, ONE_THREAD)

    def restart(self, name, *flags):
        self.stacks[name].close()
        started = int(time.time())
        archive = ["--archive"] if name == HOST else []
        self.processes[name] = self.stacks[name].enter_context(start_member(name, *archive, *flags))
        while not Path(name, "status.json").exists() or status(name)["started"] < started:
            self.pause()

    def pause(self):
        time.sleep(0.5)
        for name, process in self.processes.items():
            if process.poll() is not None:
                sys.exit(f"{name} has exited with code {process.returncode}; see {Path(name).resolve()}.log")

    def wait_until(self, what, find):
        """Returns the first result of `find` that is true."""
        height = None
        while not (found := find()):
            now = status()
            if now["height"] != height:
                height = now["height"]
                deadline = time.monotonic() + PATIENCE_S
            if time.monotonic() > deadline:
                sys.exit(f"nothing happens while waiting until {what}; run `neuroshard status {Path(HOST).resolve()}`")
            if now["phase"] == "finished" and what != "the run ends":
                sys.exit(f"the run has ended before {what}; start it again in a new directory")
            self.pause()
        return found

    def wait_for_progress(self, part):
        self.wait_until(f"{part:.0%} is trained", lambda: status()["counted_tokens"] >= part * RECIPE.tokens)

    def amend(self, *changes, voters=MEMBERS[:3]):
        """Three of the four votes are enough."""
        before = status()["amendments"]
        for name in voters:
            neuroshard("federation", "propose", name, *changes, "--yes")
        self.wait_until("the vote has passed", lambda: status()["amendments"] > before)

    def set_audit_percent(self, percent):
        in_force = json.loads(neuroshard("federation", "vote", HOST, "--json"))["settings"]
        if f"federation.audit_percent = {percent}" not in in_force:
            self.amend(f"--set=federation.audit_percent={percent}")

    def admit_cheater(self):
        self.wait_until("there is a snapshot to roll back to", lambda: status()["round"] >= 3)
        key = neuroshard("key", "mallory")
        if not Path("invitation.txt").exists():
            Path("invitation.txt").write_text(neuroshard("federation", "invite", HOST, key, "--yes"))
        with background("mallory", "join", "invitation.txt", "--dir=mallory", "--name=mallory", "--no-start") as join:
            if not member_status("mallory"):
                proposal = self.wait_until("Mallory asks to join", lambda: status()["proposals"])[0]
                for name in MEMBERS[1:3]:
                    neuroshard("federation", "vote", name, proposal["id"], "--yes")
            self.wait_until("Mallory has joined", lambda: join.poll() is not None)
        if join.returncode != 0:
            sys.exit(f"Mallory could not join; see {Path('mallory.log').resolve()}")
        return {"round": status()["round"], "key": key}

    def notice_cheater(self, key):
        self.wait_until("Mallory's updates stand out", lambda: rounds_with(key, "down_weighted"))
        first = rounds_with(key)[0]
        # Two votes do not roll anything back yet, but they keep the restore point from being replaced.
        for name in MEMBERS[:2]:
            neuroshard("federation", "propose", name, *rollback_changes(first), "--yes")
        return {"round": status()["round"], "first_false_round": first}

    def convict_cheater(self, key):
        """At the usual rate, the lottery might spare her for the whole run. So the members raise it for a round."""

        def auditors():
            audits = [audit for audit in status()["audits"]["open"] if audit["span"]["author"] == key]
            return [auditor for audit in audits for auditor in audit["replaying"] + audit["challenging"]]

        def is_audited():
            return auditors() or status()["convictions"]

        while not is_audited():
            self.set_audit_percent(100)
            first = status()["round"]
            self.wait_until("Mallory sends another update", lambda: max(rounds_with(key), default=-1) >= first)
            # An amendment ends all spans, so the lottery decides at once.
            self.set_audit_percent(DEFAULT_AUDIT_PERCENT)
            draws_end = time.monotonic() + 10
            self.wait_until("the lots are drawn", lambda: is_audited() or time.monotonic() > draws_end)
        self.set_audit_percent(DEFAULT_AUDIT_PERCENT)
        # All training until the verdict would be rolled back, so the others stop their trainers.
        bystanders = [name for name in MEMBERS if status(name)["member"] not in auditors()]
        for name in bystanders:
            self.restart(name, "--only=node")
        conviction = self.wait_until("Mallory is convicted", lambda: [it for it in status()["convictions"] if it.get("proof")])[0]
        if conviction["id"] != key:
            sys.exit(f"{conviction['name']} was convicted, and not Mallory")
        self.wait_until("Mallory is removed", lambda: (member_status("mallory") or {}).get("standing") != "suspended")
        for name in bystanders:
            self.restart(name, ONE_THREAD)
        shutil.copy(Path(HOST, "proofs", Path(conviction["proof"]["path"]).name), "fraud.proof")
        return {"round": status()["round"], "caught_by": conviction["caught_by"], "false_round": conviction["round"],
                "proof_bytes": Path("fraud.proof").stat().st_size, "finding": conviction["proof"]["finding"]}

    def roll_back(self, first_false_round):
        if not status().get("hosting"):
            self.amend(*rollback_changes(first_false_round), voters=MEMBERS[2:3])
        return {"round": status()["round"]}

    def host_volunteer(self, name, code, arrival):
        self.wait_for_progress(arrival)
        key = neuroshard("key", name)
        address = neuroshard("federation", "invite", HOST, "--volunteer", code, "--yes").split()[-1].strip("'")
        with background(name, "join", address, f"--dir={name}", "--threads=1"):
            self.wait_until(f"{name} has helped", lambda: len(rounds_with(key)) >= VOLUNTEER_UPDATES)
        return {"rounds": rounds_with(key)}

    def grow(self):
        self.wait_for_progress(GROWTH_PROGRESS)

        def growths():
            return [closed for closed in status()["rounds"] if closed.get("grown_to")]

        if not growths():
            self.amend("--grow")
        growth = self.wait_until("the model has grown", growths)[0]
        return {"round": growth["round"], "parameters": growth["grown_to"], "after_tokens": status()["counted_tokens"]}

    def finish(self):
        self.wait_until("the run ends", lambda: all(status(name)["phase"] == "finished" for name in MEMBERS))
        now = status()
        work = [status(name)["contribution"] for name in MEMBERS]
        return {"rounds": now["round"], "member_tokens": now["counted_tokens"], "work": now["work"],
                "computed_tokens": sum(own["tokens"] for own in work),
                "audited_tokens": sum(own["replayed_tokens"] for own in work) + now["work"]["checked_tokens"],
                "identical_replays": now["audits"]["attestations"], "update_bytes": now["max_update_bytes"]}


def prepare():
    remove("data")
    neuroshard("prepare", *ARGS.books, "--out=data", f"--vocab-size={RECIPE.vocab}")
    return {"books": [book.name for book in ARGS.books]}


def found():
    members = []
    with contextlib.ExitStack() as stack:
        for name in MEMBERS:
            remove(name)
            # All sockets stay open, so the ports differ.
            probe = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            probe.bind(("127.0.0.1", 0))
            members.append(f"--member={name}={neuroshard('key', name)}@127.0.0.1:{probe.getsockname()[1]}")
    Path("federation.toml").unlink(missing_ok=True)
    neuroshard("federation", "create", "data", f"--dir={HOST}", "--out=federation.toml", f"--tokens={RECIPE.tokens}",
               *members, *sets(RECIPE.job), *sets(FEDERATION))
    for name in MEMBERS[1:]:
        neuroshard("join", "federation.toml", f"--dir={name}", "--no-start")
    return {"members": MEMBERS}


def train_together(results):
    with contextlib.ExitStack() as stack:
        federation = Federation(stack)
        key = results.once("admission", federation.admit_cheater)["key"]
        if "conviction" not in results.steps:
            with start_member("mallory", ONE_THREAD, "--cheat=sign_flip", "--listen=127.0.0.1:0"):
                results.once("suspicion", federation.notice_cheater, key)
                results.once("conviction", federation.convict_cheater, key)
        results.once("rollback", federation.roll_back, results.steps["suspicion"]["first_false_round"])
        for volunteer in VOLUNTEERS:
            results.once(volunteer[0], federation.host_volunteer, *volunteer)
        results.once("growth", federation.grow)
        return federation.finish()


def score(model):
    found = json.loads(neuroshard("eval", model, "data", "--split=validation", "--json"))
    return {"loss": found["loss"], "bits_per_byte": found["bits_per_byte"]}


def export():
    """Every member exports its own copy of the model. The host's, `model`, has the whole history in its manifest."""
    hashes = set()
    for name in MEMBERS:
        out = "model" if name == HOST else f"{name}-model"
        remove(out)
        neuroshard("export", name, out)
        hashes.add(hashlib.sha256(Path(out, "model.safetensors").read_bytes()).hexdigest())
    if len(hashes) != 1:
        sys.exit("the members have different weights")
    neuroshard("status", HOST, "--out=picture.svg")
    samples = [neuroshard("chat", "model", prompt, "--tokens=120", "--temperature=0.7") for prompt in PROMPTS]
    return {"sha256": hashes.pop(), **score("model"), "samples": samples}


def audit():
    neuroshard("verify", "fraud.proof", "--trust=federation.toml")
    sample = [f"--sample={ARGS.sample}"] if ARGS.sample else []
    inputs = ["--data", HOST, *ARGS.books, "--trust=federation.toml"]
    report = json.loads(neuroshard("audit", "model", *inputs, "--json", *sample))
    if report["verdict"] != ("spot_check" if report["unsampled_spans"] else "equal"):
        sys.exit(f"the audit has left more open than its sample; see {Path('commands.log').resolve()}")
    tokens = json.loads(Path("model/provenance.json").read_text())["origin"]["federation"]["chain"]["tokens"]
    return {"equal_spans": len(report["spans"]), "unsampled_spans": report["unsampled_spans"], "tokens": tokens}


def train(out, *arguments):
    neuroshard("train", "data", f"--out={out}", "--resume-or-start", *arguments)
    return out


def train_alone(results, member_steps, growth_step, goal):
    """Returns the steps and the loss for each budget. The runs share their steps before the learning rate decays."""

    def schedule(steps, stop):
        return sets(f"train.steps={steps} optim.decay_steps={steps // 5} train.stop_after={stop} train.eval_every=0")

    trunk = results.once("alone, small", train, "alone/small", *sets(RECIPE.job), *schedule(2 * member_steps, growth_step))
    points = []
    for budget in BUDGETS:
        steps = round(budget * member_steps)
        trunk = results.once(f"alone, trunk {budget}", train, f"alone/trunk-{budget}", f"--from={trunk}",
                             f"--set=model.layers={RECIPE.grown_layers}", *schedule(steps, steps - steps // 5))
        run = results.once(f"alone, decay {budget}", train, f"alone/final-{budget}", f"--from={trunk}")
        points.append((steps, results.once(f"alone, score {budget}", score, run)["loss"]))
        if len(points) > 1 and points[-1][1] <= goal + SMALL_GAP:
            break
    return points


def compare(results):
    """The speedup is the steps that one member needs alone for the federation's loss, divided by a member's steps."""
    federation = results.steps["federation"]
    settings = dict(setting.split("=") for setting in RECIPE.job.split())
    tokens_per_step = len(MEMBERS) * int(settings["train.seq_len"]) * int(settings["train.batch_sequences"])
    member_steps = federation["member_tokens"] // tokens_per_step
    audit_steps = federation["audited_tokens"] / tokens_per_step
    growth_step = results.steps["growth"]["after_tokens"] // tokens_per_step
    goal = results.steps["export"]["loss"]
    (fewer, worse), (more, better) = train_alone(results, member_steps, growth_step, goal)[-2:]
    # Between two budgets, the loss is close to linear in the logarithm of the steps.
    alone_steps = fewer * math.pow(more / fewer, (worse - goal) / (worse - better))
    return {"member_steps": member_steps, "audit_steps": round(audit_steps), "alone_steps": round(alone_steps),
            "is_extrapolated": not better <= goal <= worse, "speedup": round(alone_steps / (member_steps + audit_steps), 2)}


def main():
    ARGS.dir.mkdir(parents=True, exist_ok=True)
    os.chdir(ARGS.dir)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results = Results()
    results.once("data", prepare)
    results.once("founding", found)
    results.once("federation", train_together, results)
    results.once("export", export)
    results.once("comparison", compare, results)
    results.once("audit", audit)
    print(f"The results are in {Results.PATH.resolve()}")


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("dir", metavar="DIR", type=Path, help="a new directory, or that of a run to continue")
parser.add_argument("books", metavar="BOOK", nargs="+", type=lambda path: Path(path).resolve(), help="a text file")
parser.add_argument("--sample", metavar="N", type=int, help="audit only N random spans, instead of training it all again")
parser.add_argument("--toy", action="store_true", help="test this script in a few minutes, with a tiny model")
ARGS = parser.parse_args()
ARGS.program = shutil.which(os.environ.get("NEUROSHARD_BIN", "neuroshard"))
if not ARGS.program:
    parser.error("neuroshard is not installed; put it on the PATH, or name it in NEUROSHARD_BIN")
ARGS.program = os.path.abspath(ARGS.program)
RECIPE = TOY if ARGS.toy else REAL
try:
    main()
except KeyboardInterrupt:
    sys.exit("Stopped. The same command continues.")
