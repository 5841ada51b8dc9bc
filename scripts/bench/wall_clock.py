#!/usr/bin/env python3
"""Times a federation of four real members against one member alone, with default settings on both sides.

    wall_clock.py together RESULTS DATASET SIZE TOKENS [--seed N] [--link] [--label TEXT] [--set KEY=VALUE]...
    wall_clock.py alone RESULTS DATASET SIZE TOKENS...
    wall_clock.py synchronous RESULTS DATASET SIZE TOKENS [--seed N]
    wall_clock.py table RESULTS
    wall_clock.py toy TEXT...

`together` runs each member in a process of its own, on loopback or, with --link, on emulated links of 100 Mbit/s with
a round trip of 50 ms. A cgroup gives each member 45% of a core, so one that waits leaves nothing to the others. This
needs root, and two cores that do nothing else. --link also needs what scripts/lab/federation.sh needs.

`alone` runs `neuroshard train` for each budget. It never waits, so its time is its CPU time divided by the same share.

`synchronous` trains with the batches of all members of such a federation in every step, which is the most that they could learn.
It is not needed if `alone` has taken that batch for the same budget.

All append to RESULTS, a file of JSON lines. `table` prints them, with the speedup: the time that one member needs alone
for the federation's held-out loss, divided by the federation's time to its last round. It is the product of three numbers:

  ceiling   how many times fewer tokens each member would read in synchronous training than one member alone
  learning  the share of that gain which the federation has
  speed     a member's tokens per second, as a share of those of one member alone

Choose budgets for `alone` whose losses enclose the other two. `toy` checks all of this on a tiny model.

DATASET is from `neuroshard prepare`. NEUROSHARD names the program; the default is the release build.
"""
import argparse
import contextlib
import json
import os
import platform
import re
import subprocess
import sys
import tempfile
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

REPOSITORY = Path(__file__).resolve().parents[2]
PROGRAM = Path(os.environ.get("NEUROSHARD", REPOSITORY / "target/release/neuroshard")).resolve()
MEMBERS = ["n1", "n2", "n3", "n4"]
SHARE = 0.45
PERIOD_US = 20_000
ONE_THREAD = "--set=device.threads=1"
# Every packet passes the link of its sender and that of its receiver.
LINK = ["delay=12.5", "rate=100"]
# The longest time without a new block.
PATIENCE_S = 900
CGROUPS_V1 = Path("/sys/fs/cgroup/cpu")
CGROUPS = CGROUPS_V1 if (CGROUPS_V1 / "cpu.cfs_quota_us").exists() else CGROUPS_V1.parent
Result = dict[str, Any]


def neuroshard(*arguments):
    ran = subprocess.run([PROGRAM, *map(str, arguments)], capture_output=True, text=True)
    if ran.returncode != 0:
        sys.exit(f"neuroshard {arguments[0]} has failed:\n{ran.stderr}")
    return ran.stdout


def record(args, model, **fields):
    """Appends a result, with the loss of `model` on all held-out text."""
    loss = json.loads(neuroshard("eval", model, args.dataset, "--split=validation", "--json"))["loss"]
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    result = {"dataset": args.dataset.name, "size": args.size, "seed": args.seed, **fields, "loss": round(loss, 4),
              "cpu": cpu[1] if cpu else platform.machine()}
    with args.results.open("a") as file:
        print(json.dumps(result), file=file)
    print(json.dumps(result), flush=True)


class Member:
    """A member's process, in a cgroup that limits it to its share."""

    def __init__(self, directory, cleanup):
        self.directory = directory
        group = CGROUPS / f"neuroshard-{os.urandom(4).hex()}"
        group.mkdir()
        cleanup.callback(group.rmdir)
        if CGROUPS == CGROUPS_V1:
            (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (group / "cpu.cfs_quota_us").write_text(str(round(PERIOD_US * SHARE)))
        else:
            (group / "cpu.max").write_text(f"{round(PERIOD_US * SHARE)} {PERIOD_US}")
        host = [f"{os.environ['NETLAB']}/host", directory.name] if "NETLAB" in os.environ else []
        with directory.with_suffix(".log").open("w") as log:
            self.process = subprocess.Popen(
                [*host, PROGRAM, "federation", "start", directory, "--dashboard=off", ONE_THREAD], stdout=log, stderr=log,
                preexec_fn=lambda: (group / "cgroup.procs").write_text("0"))
        cleanup.callback(self.process.wait)
        cleanup.callback(self.process.terminate)
        self.log = cleanup.enter_context(directory.with_suffix(".log").open(errors="replace"))
        # When each of its replays began and ended.
        self.replays = []

    def poll(self, now):
        """Returns its node's status, once there is one."""
        if self.process.poll() is not None:
            sys.exit(f"{self.directory.name} has stopped:\n{self.directory.with_suffix('.log').read_text()[-3000:]}")
        self.replays += [(now - float(s), now) for s in re.findall(r"audit of .*; ([\d.]+) s", self.log.read())]
        path = self.directory / "status.json"
        return json.loads(path.read_text()) if path.exists() else None

    def cpu_seconds(self):
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")")[-1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def watch(members):
    """Follows a run until its last audit has ended, and returns its times."""
    start = time.monotonic()
    last_round = audits_end = None
    height, height_at = 0, 0
    while True:
        time.sleep(0.2)
        now = time.monotonic() - start
        statuses = [member.poll(now) for member in members]
        if now > height_at + PATIENCE_S:
            sys.exit("the run hangs")
        if not all(statuses):
            continue
        if statuses[0]["height"] > height:
            height, height_at = statuses[0]["height"], now
        if last_round is None and any(status["wait"] == "nothing" for status in statuses):
            last_round = audits_end = now
            cpu = sum(member.cpu_seconds() for member in members) / SHARE
        if last_round is None:
            continue
        if any(audit["replaying"] or audit["disputes"] for status in statuses for audit in status["audits"]["open"]):
            audits_end = now
        has_model = statuses[0]["outer_state"] and statuses[0]["next_round"] == statuses[0]["round"]
        # A span can be drawn until it has settled.
        if has_model and statuses[0]["audits"]["running_spans"] + statuses[0]["audits"]["ended_spans"] == 0:
            break
    replays = [replay for member in members for replay in member.replays]
    parts = {
        "steps": sum(status["contribution"]["computed_seconds"] for status in statuses),
        "synchronization": sum(status["contribution"]["waited_seconds"] for status in statuses),
        "audits": sum(max(0, min(end, last_round) - begin) for begin, end in replays),
    }
    total = len(members) * last_round
    # Start-up, the starts of spans, held-out losses, and rounds that were abandoned.
    parts["other"] = total - sum(parts.values())
    work = statuses[0]["work"]
    return {"rounds": statuses[0]["round"], "blocks": height, "seconds": round(last_round, 1),
            "audits_ended_seconds": round(audits_end, 1), "replays": len(replays),
            "replayed": round(work["replayed_tokens"] / work["tokens"], 3), "cpu_used": round(cpu / total, 3),
            "time": {name: round(seconds / total, 3) for name, seconds in parts.items()}}


def together(args):
    if args.link and "NETLAB" not in os.environ:
        lab = [REPOSITORY / "tests/lab/netlab.sh", str(len(MEMBERS)), sys.executable, *sys.argv]
        sys.exit(subprocess.run(lab, env={**os.environ, "NETLAB_SECS": "86400"}).returncode)
    if args.link:
        subprocess.run([f"{os.environ['NETLAB']}/ctl", "set", "all", *LINK], check=True, stdout=subprocess.DEVNULL)
    with tempfile.TemporaryDirectory() as work:
        directories = [Path(work, name) for name in MEMBERS]
        genesis = Path(work, "genesis.toml")
        flags = [f"--set={setting}" for setting in [f"federation.seed={args.seed}", *args.set]]
        for number, directory in enumerate(directories, 1):
            address = f"10.77.0.{number}:4919" if args.link else f"127.0.0.1:{21900 + number}"
            flags.append(f"--member={directory.name}={neuroshard('key', directory).strip()}@{address}")
        neuroshard("federation", "create", args.dataset, "--size", args.size, "--tokens", args.tokens, "--out", genesis, *flags)
        for directory in directories:
            neuroshard("join", genesis, "--dir", directory, "--no-start")
        with contextlib.ExitStack() as cleanup:
            times = watch([Member(directory, cleanup) for directory in directories])
        keys = "batch_sequences|inner_steps|overlap_steps|span_steps"
        settings = {key: int(value) for key, value in re.findall(rf"^({keys}) = (\d+)", genesis.read_text(), re.M)}
        link = "100 Mbit/s" if args.link else "loopback"
        record(args, directories[0], members=len(MEMBERS), tokens=args.tokens, link=link, label=args.label, **settings, **times)


def train(args: argparse.Namespace, tokens: str, *settings: str, **fields: bool) -> None:
    with tempfile.TemporaryDirectory() as work:
        run = Path(work, "run")
        command = [PROGRAM, "train", args.dataset, "--size", args.size, "--tokens", tokens, "--out", run, ONE_THREAD,
                   f"--set=run.seed={args.seed}", *(f"--set={setting}" for setting in [*args.set, *settings])]
        with Path(work, "log").open("w") as log:
            _, status, usage = os.wait4(subprocess.Popen(command, stdout=log, stderr=log).pid, 0)
        if status != 0:
            sys.exit(Path(work, "log").read_text()[-3000:])
        batch = tomllib.loads((run / "config.toml").read_text())["train"]["batch_sequences"]
        seconds = round((usage.ru_utime + usage.ru_stime) / SHARE, 1)
        record(args, run, members=1, tokens=tokens, batch_sequences=batch, seconds=seconds, **fields)


def alone(args):
    # The members also keep two cores busy.
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda tokens: train(args, tokens), args.tokens))


def synchronous(args: argparse.Namespace) -> None:
    wanted = {"dataset": args.dataset.name, "size": args.size, "tokens": args.tokens, "members": len(MEMBERS)}
    batches = {total_batch(run) for run in read_results(args) if wanted.items() <= run.items()}
    if not batches:
        sys.exit("run `together` with the same arguments first, since its batch is needed")
    for batch in sorted(batches):
        train(args, args.tokens, f"train.batch_sequences={batch}", is_synchronous=True)


def total_batch(federation: Result) -> int:
    return int(federation["members"] * federation["batch_sequences"])


def read_results(args: argparse.Namespace) -> list[Result]:
    return [json.loads(line) for line in args.results.read_text().splitlines()]


def token_count(run: Result) -> float:
    return float(run["tokens"].upper().replace("K", "e3").replace("M", "e6").replace("B", "e9"))


def cost_alone(runs: list[Result], loss: float) -> tuple[float, float] | None:
    """The tokens and the time that one member needs for `loss`, or `None` if no two of its `runs` enclose that."""
    runs = sorted((run for run in runs if run["members"] == 1 and "is_synchronous" not in run), key=token_count)
    for short, long in zip(runs, runs[1:]):
        if short["loss"] >= loss >= long["loss"] and short["loss"] > long["loss"]:
            # The loss falls with the logarithm of both.
            position = (short["loss"] - loss) / (short["loss"] - long["loss"])
            return (token_count(short) * (token_count(long) / token_count(short)) ** position,
                    short["seconds"] * (long["seconds"] / short["seconds"]) ** position)
    return None


def factors(results: list[Result], federation: Result) -> list[str]:
    """The ceiling, the learning, a member's speed, and their product."""
    runs = [run for run in results if all(run[key] == federation[key] for key in ["dataset", "size"])]
    alike = {"members": 1, "tokens": federation["tokens"], "batch_sequences": total_batch(federation)}
    losses = [run["loss"] for run in runs if alike.items() <= run.items()]
    needed = cost_alone(runs, federation["loss"])
    at_best = cost_alone(runs, sum(losses) / len(losses)) if losses else None
    each = token_count(federation) / federation["members"]
    return [f"{at_best[0] / each:.2f}" if at_best else "unknown",
            f"{needed[0] / at_best[0]:.0%}" if needed and at_best else "unknown",
            f"{each / federation['seconds'] / (needed[0] / needed[1]):.0%}" if needed else "unknown",
            f"{needed[1] / federation['seconds']:.2f}" if needed else "unknown"]


def table(args):
    results = read_results(args)
    print("| run | seed | rounds | last round | audits ended | replayed | steps | synchronization | audits | other | loss "
          "| ceiling | learning | speed | speedup |")
    print("|---|" + "--:|" * 14)
    for run in results:
        if run["members"] == 1:
            continue
        cells = [", ".join(filter(None, [run["size"], run["tokens"], run["link"], run["label"]])), run["seed"], run["rounds"],
                 f"{run['seconds']:.0f} s", f"{run['audits_ended_seconds']:.0f} s",
                 *(f"{share:.0%}" for share in [run["replayed"], *run["time"].values()]),
                 f"{run['loss']:.3f}", *factors(results, run)]
        print("|", " | ".join(map(str, cells)), "|")


def toy(args):
    if not os.access(CGROUPS, os.W_OK):
        print(f"SKIPPED wall-clock: {CGROUPS} is not writable")
        return
    with tempfile.TemporaryDirectory() as work:
        results, dataset = Path(work, "results.jsonl"), Path(work, "text")
        neuroshard("prepare", *args.text, "--out", dataset, "--vocab-size=300")
        script = lambda *arguments: subprocess.check_output([sys.executable, __file__, *arguments], text=True)
        inputs = [results, dataset, "1m", "--set=train.seq_len=16", "--set=train.batch_sequences=2", "--set=train.eval_sequences=2"]
        # Every span is audited, so that there are replays to find.
        audits = ["--set=federation.audit_percent=100", "--set=federation.draw_window_s=3"]
        script("together", *inputs[:3], "2560", *inputs[3:], "--link", *audits)
        script("alone", *inputs[:3], "32", "10k", *inputs[3:])
        script("synchronous", *inputs[:3], "2560", *inputs[3:])
        printed = script("table", results)
        print(printed)
        federation = json.loads(results.read_text().splitlines()[0])
        assert "unknown" not in printed and federation["replays"] > 0 and federation["replayed"] > 0, federation
        assert federation["time"]["steps"] > 0 and federation["time"]["synchronization"] > 0, federation


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    subparsers = parser.add_subparsers(required=True)
    commands = {function: subparsers.add_parser(function.__name__) for function in [together, alone, synchronous, table, toy]}
    for function, command in commands.items():
        command.set_defaults(function=function)
        if function != toy:
            command.add_argument("results", type=Path)
        if function in [together, alone, synchronous]:
            command.add_argument("dataset", type=lambda path: Path(path).resolve())
            command.add_argument("size")
            command.add_argument("tokens", nargs="+" if function == alone else None)
            command.add_argument("--seed", type=int, default=1)
            command.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    commands[together].add_argument("--link", action="store_true")
    commands[together].add_argument("--label", default="")
    commands[toy].add_argument("text", nargs="+")
    args = parser.parse_args()
    args.function(args)


if __name__ == "__main__":
    main()
