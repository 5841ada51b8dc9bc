#!/usr/bin/env python3
"""Trains unattended while processes are killed, paused, slowed and corrupted, and files fail.

    soak.py PROGRAM WORK pool
    soak.py PROGRAM WORK federation
    SANDBOX_SECS=9000 tests/lab/slurm-sandbox.sh with WORK/slurm 3 scripts/lab/soak.py PROGRAM WORK cluster

A process that this script kills is started again, as by a service manager (the cluster's by its job
script). Any other exit is a failure. When the time is up, a run gets a last step, and must finish
with the state hash of an undisturbed one. In a federation, every member must still train, and none
may have been slashed. Needs root, to write into processes. See docs/evidence/benchmarks.md.
"""
import argparse
import collections
import contextlib
import errno
import itertools
import os
import random
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.dont_write_bytecode = True
sys.path.insert(0, str(ROOT / "tests/lab"))
from flip_bits import flip_bits  # noqa: E402

MODEL = "model.heads=2 model.kv_heads=1 model.vocab=512 train.seq_len=16 train.batch_sequences=4 train.eval_sequences=2"
SMALL = MODEL + " model.layers=2 model.width=64 model.ffn=128"
RUN = " train.steps=1000000 train.checkpoint_every=20 device.threads=1"


def flags(settings):
    return [f"--set={setting}" for setting in settings.split()]


def output(*command, **options):
    return subprocess.run(command, capture_output=True, text=True, check=True, **options).stdout


def text_of(pattern):
    return "".join(path.read_text(errors="replace") for path in Path().glob(pattern))


class Soak:
    """Processes whose files are below files/, where they fail while the file `fault` exists."""

    def __init__(self, args):
        self.program, self.port, self.processes = args.program, args.port, {}
        Path("files").mkdir()
        output("cc", "-shared", "-fPIC", "-o", "faults.so", ROOT / "tests/lab/file_faults.c", "-ldl")
        paths = {"LD_PRELOAD": "faults.so", "FAULT_FILE": "fault", "FAULT_DIR": "files"}
        self.env = dict(os.environ, **{name: os.path.abspath(path) for name, path in paths.items()})

    def spawn(self, name, *words):
        with open(f"{name}.log", "a") as log:
            self.processes[name] = subprocess.Popen([self.program, *words], stdout=log, stderr=log, env=self.env)

    def victims(self):
        return [process.pid for process in self.processes.values()]

    def trainers(self):
        return self.victims()

    def supervise(self):
        for name, process in self.processes.items():
            if process.poll() == -signal.SIGKILL:
                self.spawn(name, *process.args[1:])
            elif process.returncode:
                sys.exit(f"FAILED: {name} exited with {process.returncode}; see {name}.log")

    def wait_until(self, what, condition, seconds=600):
        end = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > end:
                sys.exit(f"FAILED: waited {seconds} s for {what}")
            time.sleep(0.5)
            self.supervise()

    def kill(self):
        os.kill(random.choice(self.victims()), signal.SIGKILL)

    def pause(self):
        suspend(random.choice(self.victims()), random.uniform(1, 15))

    def slow_down(self):
        pid = random.choice(self.trainers())
        for _ in range(20):
            suspend(pid, 0.45)
            time.sleep(0.05)

    def flip(self):
        if not flip_bits(random.choice(self.trainers())):
            raise LookupError("it holds no weights")

    def fail_files(self):
        Path("fault").write_text(str(random.choice([errno.ESTALE, errno.EIO, errno.ENOSPC])))
        time.sleep(3)
        Path("fault").unlink()


def suspend(pid, seconds):
    os.kill(pid, signal.SIGSTOP)
    time.sleep(seconds)
    os.kill(pid, signal.SIGCONT)


class Run(Soak):
    def progress(self):
        return max(map(int, re.findall(r'"step":(\d+)', text_of("files/run/metrics.jsonl"))), default=0)

    def finish(self):
        last = self.progress() + 200
        Path("run.toml").write_text(f"train.stop_after = {last}\n")
        self.wait_until("a process to restart", self.victims)
        os.kill(self.victims()[0], signal.SIGKILL)
        self.wait_until("the last step", Path(f"files/run/checkpoints/{last:08}").exists)
        output(self.program, "train", "--out", "clean", "--config=run.toml", *flags(self.SETTINGS + " train.checkpoint_every=0"))
        hashes = [re.search("[0-9a-f]{64}", output(self.program, "verify", run))[0]
                  for run in (f"files/run/checkpoints/{last:08}", f"clean/checkpoints/{last:08}")]
        print(f"step {last}: state {hashes[0][:16]}, undisturbed {hashes[1][:16]}")
        return hashes[0] == hashes[1]


class Cluster(Run):
    SETTINGS = SMALL + RUN + " parallel.oversubscribe=true parallel.bind=false"

    def start(self):
        Path("run.toml").touch()
        env = dict(self.env, NEUROSHARD=self.program, SETS=self.SETTINGS, CONFIG="run.toml", LAUNCH="plain")
        output("sbatch", "--ntasks-per-node=1", ROOT / "slurm/train.sbatch", "--out", "files/run", env=env)

    def victims(self):
        found = subprocess.run(["pgrep", "-f", f"^{self.program} train"], capture_output=True)
        return list(map(int, found.stdout.split()))

    def supervise(self):
        if "FAILED" in text_of("neuroshard-*.out"):
            sys.exit("FAILED: the job has ended; see its output")


class Pool(Run):
    # No machine can hold this model alone.
    SETTINGS = MODEL + RUN + " model.layers=6 model.width=128 model.ffn=256 model.cut_every=1"

    def start(self):
        Path("run.toml").touch()
        self.spawn("leader", "pool", "start", "--memory=76MiB", f"--listen=127.0.0.1:{self.port}",
                   "train", "--out", "files/run", "--config=run.toml", "--resume-or-start", *flags(self.SETTINGS))
        invitation = Path("files/run.pool/invitation")
        self.wait_until("the invitation", invitation.exists)
        for name in ("first", "second"):
            self.spawn(name, "join", invitation, f"--name={name}", "--threads=1", "--memory=80MiB",
                       f"--dir=files/{name}")


class Federation(Soak):
    NAMES = "abc"

    def start(self):
        keys = [output(self.program, "key", f"files/{name}").strip() for name in self.NAMES]
        members = [f"--member={name}={key}@127.0.0.1:{self.port + i}" for i, (name, key) in enumerate(zip(self.NAMES, keys))]
        settings = " train.steps=1000000 outer.inner_steps=10 federation.span_steps=40 federation.audit_percent=100"
        output(self.program, "federation", "create", "--out", "genesis.toml", *members, *flags(SMALL + settings))
        for name in self.NAMES:
            output(self.program, "join", "genesis.toml", f"--dir=files/{name}", "--no-start")
            self.spawn(f"node-{name}", "federation", "start", f"files/{name}", "--only=node", "--dashboard=off", "--no-archive")
            self.spawn(f"trainer-{name}", "federation", "start", f"files/{name}", "--only=trainer", "--set=device.threads=1")

    def trainers(self):
        return self.victims()[1::2]

    def progress(self, name="*"):
        return max(map(int, re.findall(r" trainer: round (\d+).* loss ", text_of(f"trainer-{name}.log"))), default=0)

    def finish(self):
        last = self.progress() + 3
        self.wait_until("all members to train", lambda: min(map(self.progress, self.NAMES)) >= last)
        audits = len(re.findall("audit of .*: correct", text_of("trainer-*.log")))
        accusations = re.findall(".*(?:slashed|differs).*", text_of("node-*.log"))
        print(f"round {last}: {audits} correct audits, {len(accusations)} accusations", *accusations, sep="\n")
        return audits > 0 and not accusations


def inject(soak, seconds, every):
    """Causes the five kinds of faults in turn. Returns how many of each hit a process."""
    counts = collections.Counter()
    started = time.monotonic()
    for fault in itertools.cycle([soak.flip, soak.fail_files, soak.slow_down, soak.pause, soak.kill]):
        now = time.monotonic()
        if now > started + seconds:
            return counts
        # The victim may just have exited, or the job may be waiting in the queue.
        with contextlib.suppress(LookupError, OSError):
            fault()
            counts[fault.__name__] += 1
            print(f"{now - started:5.0f} s  {fault.__name__}, at {soak.progress()}", flush=True)
        soak.wait_until("the next fault", lambda: time.monotonic() > now + every, 2 * every)


def main():
    kinds = {kind.__name__.lower(): kind for kind in (Cluster, Pool, Federation)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("program", type=os.path.abspath)
    parser.add_argument("work", type=Path, help="a new directory")
    parser.add_argument("kind", choices=kinds)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--every", type=float, default=30, help="seconds between faults")
    parser.add_argument("--port", type=int, default=24100)
    args = parser.parse_args()
    args.work.mkdir(parents=True, exist_ok=True)
    os.chdir(args.work)
    random.seed(1)
    soak = kinds[args.kind](args)
    try:
        soak.start()
        soak.wait_until("training to start", soak.progress)
        print(dict(inject(soak, 60 * args.minutes, args.every)))
        print(text_of("*.log").count("hardware fault after"), "reports of hardware faults", flush=True)
        sys.exit(0 if soak.finish() else "FAILED")
    finally:
        for process in soak.processes.values():
            process.kill()


if __name__ == "__main__":
    main()
