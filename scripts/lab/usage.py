"""Runs a lab, and then prints what each site has used, as Markdown: usage.py COMMAND...

A site is a subdirectory in which `neuroshard` processes run. They are sampled every second, so the last second of each is missing.
Memory is the peak resident set of one process; CPU time is summed over ranks and restarts. Disk is the peak size of SITE/member.
"""

import collections
import itertools
import os
import pathlib
import re
import subprocess
import sys
import time

SECONDS_PER_DISK_SAMPLE = 10

peak_memory, peak_disk = collections.Counter(), collections.Counter()
cpu_seconds = collections.defaultdict(dict)


def role_of(words):
    """The role of a long-running process with this command line, or None."""
    if words[1:2] == ["join"]:
        return "pool machine" if "invitation" in words else "volunteer"
    if "federation start" in " ".join(words):
        return "node" if {"node", "--only=node"} & set(words) else "trainer"
    return "server" if "serve" in words else None


def sample_process(process):
    if (process / "comm").read_text() != "neuroshard\n":
        return
    site, words = (process / "cwd").readlink(), (process / "cmdline").read_text().split("\0")
    resident = re.search(r"VmHWM:\s*(\d+)", (process / "status").read_text())
    if site.parent != pathlib.Path.cwd() or not resident or not role_of(words):
        return
    key = site.name, role_of(words)
    user, system = (process / "stat").read_text().split()[13:15]
    cpu_seconds[key][process.name] = (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
    peak_memory[key] = max(peak_memory[key], 1024 * int(resident[1]))


def sample_disks():
    for member in pathlib.Path().glob("*/member"):
        used = subprocess.run(["du", "-sB1", member], capture_output=True).stdout.split()
        peak_disk[member.parent.name] = max(peak_disk[member.parent.name], int(used[0]))


lab = subprocess.Popen(sys.argv[1:])
for second in itertools.takewhile(lambda _: lab.poll() is None, itertools.count()):
    for process in pathlib.Path("/proc").glob("[0-9]*"):
        try:
            sample_process(process)
        except OSError:
            continue  # It has exited.
    if second % SECONDS_PER_DISK_SAMPLE == 0:
        sample_disks()
    time.sleep(1)

print("| site | process | memory, MB | CPU, s | disk, MB |\n|---|---|--:|--:|--:|")
for (site, role), memory in sorted(peak_memory.items()):
    disk = f"{peak_disk[site] / 1e6:,.0f}" if role in ("node", "volunteer") else ""
    print(f"| {site} | {role} | {memory / 1e6:,.0f} | {sum(cpu_seconds[site, role].values()):,.0f} | {disk} |")
sys.exit(lab.returncode)
