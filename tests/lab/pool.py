"""Scenarios for a pool on the hosts of netlab.sh. scripts/lab/pool.sh runs them."""

import argparse
import json
import os
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

PROGRAM, NETLAB = os.environ["NEUROSHARD"], Path(os.environ["NETLAB"])
SITES = Path(__file__).resolve().with_name("sites.sh")
HOSTS = ["n1", "n2", "n3", "n4"]
# With 60.5 MiB each, it needs all four machines.
SMALL = ["model.width=64", "model.layers=8", "model.heads=2", "model.kv_heads=1", "model.ffn=128", "model.vocab=600",
         "train.seq_len=16", "train.batch_sequences=8", "train.eval_sequences=2"]


class Pool:
    """The leader on the first host. Each host has a directory, and paths are relative to it."""

    def __init__(self, args, hosts, settings, memory, run="run"):
        self.hosts, self.memory, self.run, self.processes, self.cgroups = hosts, memory, run, {}, {}
        settings = [*settings, *args.set, "model.cut_every=1"]
        settings += [f"data.dir={args.data}"] if args.data else []
        self.settings = [f"--set={setting}" for setting in settings]

    def start(self, host):
        Path(host).mkdir(exist_ok=True)
        words = ["join", f"../{self.hosts[0]}/{self.run}.pool/invitation"]
        memory = f"--memory={self.memory}MiB"
        words += [memory]
        if host == self.hosts[0]:
            words = ["pool", "start", memory, "train", "--out", self.run, "--resume-or-start", *self.settings]
        words += ["--set=device.threads=1"]
        # `ip netns exec` hides /sys/fs/cgroup, so the process enters its cgroup before.
        enter = host in self.cgroups and (lambda: (self.cgroups[host] / "cgroup.procs").write_text("0"))
        with open(f"{host}.{self.run}.log", "a") as log:
            self.processes[host] = subprocess.Popen(
                [NETLAB / "host", host, PROGRAM, *words], cwd=host, stdout=log, stderr=log, preexec_fn=enter or None)

    def start_all(self):
        self.start(self.hosts[0])
        self.wait("an invitation", lambda: "keep the invitation" in self.log())
        for host in self.hosts[1:]:
            self.start(host)

    def log(self):
        return Path(f"{self.hosts[0]}.{self.run}.log").read_text()

    def steps(self):
        path = Path(self.hosts[0], self.run, "metrics.jsonl")
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [record for record in map(json.loads, lines) if "grad_norm" in record]

    def wait(self, what, is_so, seconds=120):
        deadline = time.monotonic() + seconds
        while not is_so():
            check(time.monotonic() < deadline, f"not within {seconds} s: {what}")
            time.sleep(0.05)

    def finish(self, seconds):
        """Waits for all machines, and returns the state hash."""
        self.wait("the end", lambda: self.processes[self.hosts[0]].poll() is not None, seconds)
        codes = [process.wait(30) for process in self.processes.values()]
        check(not any(codes), f"the exit codes are {codes}")
        return state_hash(self.log())

    def compare_with_one_machine(self, pooled):
        """Returns the peak memory of that machine, in MiB."""
        command = [PROGRAM, "train", "--out", "alone", *self.settings]
        output = subprocess.run(command, cwd=self.hosts[0], capture_output=True, text=True, check=True).stdout
        check(state_hash(output) == pooled, f"one machine has {state_hash(output)}, the pool {pooled}")
        print(f"one machine and the pool have the state {pooled}")
        return int(re.search(r"peak memory +(\d+)", output)[1])

    def placement(self):
        return re.findall(r"pool: (.* has layer.*)", self.log())[-1]


def check(is_so, otherwise):
    if not is_so:
        for log in sorted(Path().glob("*.log")):
            print(f"-- {log}", *log.read_text().splitlines()[-25:], sep="\n")
        sys.exit(f"FAILED: {otherwise}")


def state_hash(output):
    return re.findall(r"state hash +(\w+)", output)[-1]


def switch(*words):
    subprocess.run([NETLAB / "ctl", *words], check=True, stdout=subprocess.DEVNULL)


def nat(args):
    # n4 receives UDP but cannot answer it. The machines of later stages dial it; their order depends on the measured speeds.
    only_tcp = "chain out { type filter hook output priority 0; meta l4proto udp drop; }"
    subprocess.run(["bash", "-ec", f". {SITES}; add_home home2 n2 192.168.2; add_home home3 n3 192.168.3; "
                    f"ip netns exec n4 nft 'table inet campus {{ {only_tcp}; }}'"], check=True)
    pool = Pool(args, ["n1", "home2", "home3", "n4"], [*SMALL, "train.steps=12", "train.checkpoint_every=4"], 60.5)
    pool.start_all()
    pool.compare_with_one_machine(pool.finish(240))
    print(pool.placement())
    check("4 stages" in pool.log() and "interrupted" not in pool.log(), "all four train without interruption")


def memory(args):
    pool = Pool(args, HOSTS, ["train.steps=3", "train.checkpoint_every=2", "train.eval_sequences=2"], args.mib)
    is_v1 = Path("/sys/fs/cgroup/memory").is_dir()
    root, limit, peak = (("/sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.max_usage_in_bytes") if is_v1
                         else ("/sys/fs/cgroup", "memory.max", "memory.peak"))
    try:
        for host in HOSTS:
            pool.cgroups[host] = Path(tempfile.mkdtemp(prefix="neuroshard-", dir=root))
            (pool.cgroups[host] / limit).write_text(str(args.mib << 20))
        pool.start_all()
        pooled = pool.finish(3600)
        print(pool.placement())
        peaks = [int((group / peak).read_text()) >> 20 for group in pool.cgroups.values()]
        print(f"limit {args.mib} MiB; peaks of the cgroups, with the page cache: {peaks}")
        print(re.findall(r"peak memory.*", pool.log())[-1])
    finally:
        for host, group in pool.cgroups.items():
            if host in pool.processes:
                pool.processes[host].kill()
                pool.processes[host].wait()
            group.rmdir()
    alone = pool.compare_with_one_machine(pooled)
    print(f"one machine needs {alone} MiB: {alone / args.mib:.2f} times the limit")
    check(alone >= 3 * args.mib, "the model needs three times the limit")


def links(args):
    rates, hashes = {"unshaped": [], "shaped": []}, set()
    for turn, name in enumerate(rates):
        # Each host's link has half of the one-way delay.
        switch("set", "all", *(["delay=12.5", "rate=100"] if name == "shaped" else ["delay=0", "rate=0"]))
        settings = ["train.steps=6", "train.checkpoint_every=0", "train.eval_sequences=0"]
        pool = Pool(args, HOSTS[:args.machines], settings, args.mib, f"run{turn}")
        pool.start_all()
        hashes.add(pool.finish(3600))
        # The first steps may run before all machines have joined.
        rates[name] += [step["tokens_per_s"] for step in pool.steps()[2:]]
        print(name, *re.findall(r"has joined: .*", pool.log())[:1], end="; ")
        print(pool.placement())
    fast, slow = map(statistics.median, rates.values())
    print(f"tokens/s: {fast:.0f} unshaped, {slow:.0f} over 100 Mbit/s and 50 ms: {100 * slow / fast:.1f}%")
    check(len(hashes) == 1, "the links do not change the result")


def kills(args):
    interval, lost, pauses, draw = 10, [], [], random.Random(args.seed)
    pool = Pool(args, HOSTS, [*SMALL, "train.steps=1000000", f"train.checkpoint_every={interval}"], 60.5)
    done = lambda: len(pool.steps())
    starts = lambda: re.findall(r"step (\d+): continuing from", pool.log())
    pool.start_all()
    pool.wait("a checkpoint", lambda: "saved" in pool.log())
    for _ in range(args.kills):
        time.sleep(draw.uniform(0, 2))
        host, before, killed = draw.choice(HOSTS), len(starts()), time.monotonic()
        pool.processes[host].kill()
        pool.processes[host].wait()
        reached = done()
        pool.start(host)
        pool.wait("the pool continues", lambda: len(starts()) > before)
        lost.append(reached - int(starts()[before]))
        pool.wait("it passes the step of the kill", lambda: done() > reached)
        pauses.append(time.monotonic() - killed)
        print(f"killed {host} after step {reached}: {lost[-1]} steps lost, made up after {pauses[-1]:.1f} s", flush=True)
    pool.processes["n1"].terminate()
    pool.processes["n1"].wait()
    pool.settings.append(f"--set=train.stop_after={done() + 1}")
    pool.start("n1")
    pool.compare_with_one_machine(pool.finish(120))
    print(f"{len(lost)} kills: {statistics.mean(lost):.1f} steps lost on average, at most {max(lost)}, "
          f"{sum(it > interval for it in lost)} times more than the interval of {interval}; "
          f"the longest pause was {max(pauses):.1f} s")
    check(max(lost) <= interval, "no kill loses more than one interval")


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("scenario", nargs="?", default="nat", choices=["nat", "memory", "links", "kills"])
parser.add_argument("--set", action="append", default=[], metavar="SECTION.KEY=VALUE", help="a setting of the run")
parser.add_argument("--data", type=os.path.abspath, help="a prepared dataset; default: the built-in stories")
parser.add_argument("--mib", type=int, default=1435, help="memory, links: the memory of each machine")
parser.add_argument("--machines", type=int, default=4, choices=[2, 3, 4], help="links: their number")
parser.add_argument("--kills", type=int, default=50, help="kills: their number")
parser.add_argument("--seed", type=int, default=1, help="kills: the seed of the victims and the moments")
arguments = parser.parse_args()
with tempfile.TemporaryDirectory() as work:
    os.chdir(work)
    globals()[arguments.scenario](arguments)
