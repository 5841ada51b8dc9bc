#!/usr/bin/env python3
"""Runs a host with honest and cheating volunteers, and keeps restarting all of them.

    scripts/bench/volunteer_soak.py PROGRAM DIR [MINUTES]      the default is 60 minutes

Three volunteers have personal codes and three have the public one. One of each kind cheats, and the
public cheater takes a new key whenever it is caught. Every 30 seconds one process is killed or
interrupted, and halfway through all are killed at once. Then the host ends the run.

It fails if a process exits by itself, an honest volunteer fails a check or ends without pay or
without the final model, a cheater passes a check, or a public cheater is paid.
"""

import filecmp
import itertools
import json
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

PROGRAM = Path(sys.argv[1]).resolve()
WORK = Path(sys.argv[2]).resolve()
MINUTES = float(sys.argv[3]) if len(sys.argv) > 3 else 60

SETTINGS = """model.width=32 model.layers=1 model.heads=2 model.kv_heads=1 model.ffn=64 train.seq_len=16
    train.batch_sequences=2 train.eval_sequences=2 train.steps=10000000 outer.inner_steps=20
    federation.span_steps=80 federation.draw_window_s=10""".split()
RESTART_PERIOD_S = 30
DOWNTIME_S = 5
PATIENCE_S = 600


def run(*arguments):
    result = subprocess.run([PROGRAM, *arguments], cwd=WORK, capture_output=True, text=True)
    if result.returncode != 0:
        sys.exit(f"neuroshard {' '.join(arguments)} failed:\n{result.stderr}")
    return result.stdout.strip()


def wait_until(what, holds):
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {what}; the logs are in {WORK}")
        time.sleep(1)


def host_status():
    path = WORK / "host/status.json"
    return json.loads(path.read_text()) if path.exists() else {}


def host_record():
    checks = host_status().get("checks") or {}
    return {entry["id"]: entry for entry in checks.get("record", [])}


class Process:
    def __init__(self, name, *arguments):
        self.name = name
        self.arguments = arguments
        self.log = WORK / f"{name}.log"
        self.start()

    def start(self):
        with self.log.open("a") as log:
            self.child = subprocess.Popen([PROGRAM, *self.arguments], cwd=WORK, stdout=log, stderr=log)

    def stop(self, number):
        self.child.send_signal(number)
        self.child.wait(PATIENCE_S)


class Volunteer(Process):
    def __init__(self, name, is_public, cheats=False):
        self.is_public = is_public
        self.cheats = cheats
        self.key = run("key", name)
        code = "public" if is_public else name
        invitation = run("federation", "invite", "host", "--volunteer", code, "--yes")
        address = invitation.split()[-1].strip("'")
        flags = ["--cheat=false_step"] if cheats else []
        super().__init__(name, "join", address, "--dir", name, "--threads=1", *flags)


def start_host():
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        probe.bind(("127.0.0.1", 0))
        port = probe.getsockname()[1]
    member = f"--member=host={run('key', 'host')}@127.0.0.1:{port}"
    run("federation", "create", "--out=federation.toml", member, *(f"--set={it}" for it in SETTINGS))
    run("join", "federation.toml", "--dir=host", "--no-start")
    flags = [f"--listen=127.0.0.1:{port}", "--dashboard=off", "--no-archive", "--set=device.threads=1"]
    return Process("host", "federation", "start", "host", *flags)


def restart(processes, number):
    for process in processes:
        process.stop(number)
    time.sleep(DOWNTIME_S)
    for process in processes:
        process.start()


def soak(running, retired):
    """Restarts the `running` processes in turn. The last of them is the public cheater."""
    begun = time.monotonic()
    has_crashed_all = False
    for turn in itertools.count():
        time.sleep(RESTART_PERIOD_S - DOWNTIME_S)
        minutes = (time.monotonic() - begun) / 60
        if minutes >= MINUTES:
            return turn
        for process in running:
            if process.child.poll() is not None:
                sys.exit(f"{process.name} has exited with {process.child.returncode}; see {process.log}")
        if host_record().get(running[-1].key, {}).get("is_barred"):
            retired.append(running.pop())
            retired[-1].stop(signal.SIGKILL)
            running.append(Volunteer(f"sybil-{len(retired) + 1}", is_public=True, cheats=True))
        if minutes >= MINUTES / 2 and not has_crashed_all:
            has_crashed_all = True
            restart(running, signal.SIGKILL)
        else:
            restart([running[turn % len(running)]], [signal.SIGKILL, signal.SIGINT][turn % 2])
        print(f"minute {minutes:4.1f}: round {host_status()['round']}", flush=True)


def has_final_model(volunteer):
    wait_until(f"{volunteer.name} has the model", lambda: "final model" in volunteer.log.read_text())
    run("export", volunteer.name, f"{volunteer.name}-model")
    weights = [WORK / f"{name}-model/model.safetensors" for name in ["host", volunteer.name]]
    return filecmp.cmp(*weights, shallow=False)


def report(volunteers):
    """Prints what has become of each volunteer, and returns the faults."""
    accounts = json.loads(run("ledger", "show", "host", "--json"))["accounts"]
    balances = {account["key"]: float(account["balance"]) for account in accounts}
    record = host_record()
    faults = []
    for volunteer in volunteers:
        entry = record.get(volunteer.key, {})
        passed, failed = entry.get("passed_checks", 0), entry.get("failed_checks", 0)
        balance = balances.get(volunteer.key, 0)
        print(f"{volunteer.name:10} {passed:4} checks passed, {failed} failed; {balance:.0f} NEURO")
        if volunteer.cheats:
            is_right = passed == 0 and (balance == 0 or not volunteer.is_public)
        else:
            is_right = failed == 0 and balance > 0 and has_final_model(volunteer)
        if not is_right:
            faults.append(volunteer.name)
    return faults


def main(running):
    WORK.mkdir(parents=True)
    running.append(start_host())
    wait_until("the host trains", lambda: host_status().get("round", 0) > 0)
    run("federation", "invite", "host", "--places=4", "--yes")
    for name, is_public in [("alice", False), ("bob", False), ("carol", True), ("dave", True)]:
        running.append(Volunteer(name, is_public))
    running.append(Volunteer("mallory", is_public=False, cheats=True))
    running.append(Volunteer("sybil-1", is_public=True, cheats=True))
    retired = []
    restarts = soak(running, retired)
    run("federation", "propose", "host", "--set=federation.tokens=1", "--yes")
    wait_until("the run has finished", lambda: host_status()["phase"] == "finished")
    run("export", "host", "host-model")
    status = host_status()
    print(f"{status['round']} rounds, {restarts} restarts, {status['volunteer_totals']}")
    print(f"checks: {status['checks']['counts']}; the host still owes {status['checks']['owed']} NEURO")
    faults = report(running[1:] + retired)
    sys.exit(f"FAILED: {', '.join(faults)}" if faults else 0)


if __name__ == "__main__":
    processes = []
    try:
        main(processes)
    finally:
        for process in processes:
            process.child.kill()
