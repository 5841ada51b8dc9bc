#!/usr/bin/env python3
"""Measures the CPU time of a chat's first and second turn in `neuroshard serve` and in llama-server (Linux).

    scripts/bench/chat_turn.py MODEL_FOLDER [--llama-server PATH]

MODEL_FOLDER has a Hugging Face chat model, and NEUROSHARD_BIN names the program. Each round starts a new chat
about a long text on every server in turn, and then asks a short question. All generate the same number of tokens.
CPU-seconds of servers with one thread depend little on other load; the table has their medians.
Build llama.cpp for this CPU: some packages, such as conda-forge's, use only SSE3.
"""

import argparse
import contextlib
import json
import os
import socket
import statistics
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = os.environ.get("NEUROSHARD_BIN", ROOT / "target/release/neuroshard")


def cpu_seconds(pid):
    """User and system time of a process and its children, such as the one that renders templates."""
    ticks = 0
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            fields = path.read_text().rpartition(")")[2].split()
            if str(pid) in (path.parent.name, fields[1]):
                ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


@contextlib.contextmanager
def server(*command):
    """Runs a command whose last word lacks a port. Yields its process ID and URL once it is healthy."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    url = f"http://127.0.0.1:{port}"
    process = subprocess.Popen([*command[:-1], f"{command[-1]}{port}"], stdout=subprocess.DEVNULL,
                               stderr=subprocess.DEVNULL)
    try:
        while True:
            assert process.poll() is None, f"{command} has failed"
            with contextlib.suppress(OSError), urllib.request.urlopen(f"{url}/health"):
                break
            time.sleep(0.2)
        yield process.pid, url
    finally:
        process.kill()
        process.wait()


def chat(pid, url, questions, tokens):
    """The CPU-seconds and the response of each turn."""
    messages, turns = [], []
    for question in questions:
        messages.append({"role": "user", "content": question})
        body = {"messages": messages, "temperature": 0, "seed": 1, "max_tokens": tokens, "ignore_eos": True}
        request = urllib.request.Request(f"{url}/v1/chat/completions", json.dumps(body).encode(),
                                         {"Content-Type": "application/json"})
        before = cpu_seconds(pid)
        reply = json.load(urllib.request.urlopen(request))
        turns.append((cpu_seconds(pid) - before, reply))
        assert reply["usage"]["completion_tokens"] == tokens, reply["usage"]
        messages.append({"role": "assistant", "content": reply["choices"][0]["message"]["content"]})
    return turns


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model")
    parser.add_argument("--llama-server", default="llama-server")
    parser.add_argument("--dtypes", default="f16,q8_0", help="of llama.cpp's weights")
    parser.add_argument("--words", type=int, default=400, help="of the first message")
    parser.add_argument("--tokens", type=int, default=8, help="of each answer")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    text = " ".join((ROOT / "LICENSE").read_text().split()[:args.words])
    with tempfile.TemporaryDirectory() as temp, contextlib.ExitStack() as stack:
        ours = [PROGRAM, "serve", args.model, "--set=device.threads=1", "--set=device.kind=cpu"]
        commands = {"ours": [*ours, "--address=127.0.0.1:"],
                    "ours, no cache": [*ours, "--prefix-cache=0", "--address=127.0.0.1:"]}
        for dtype in args.dtypes.split(","):
            file = f"{temp}/{dtype}.gguf"
            subprocess.check_output([PROGRAM, "export", args.model, file, "--dtype", dtype])
            commands[f"llama.cpp, {dtype}"] = [args.llama_server, "-m", file, *"-t 1 -c 4096 -np 1 -ngl 0".split(),
                                               "--port", ""]
        servers = {name: stack.enter_context(server(*command)) for name, command in commands.items()}
        chats = {name: [] for name in servers}
        for number in range(args.rounds):
            questions = [f"{number}. Summarize this text: {text}", "Who may use the work?"]
            for name, (pid, url) in servers.items():
                chats[name].append(chat(pid, url, questions, args.tokens))
            cached, plain = ([reply["neuroshard"] for _, reply in chats[name][-1]] for name in list(chats)[:2])
            assert cached == plain, "the cache has changed a receipt"
    print("| server | first turn | second turn | its prompt tokens | cached |\n|---|--:|--:|--:|--:|")
    for name, rounds in chats.items():
        first, second = (statistics.median(turns[turn][0] for turns in rounds) for turn in (0, 1))
        usage = rounds[-1][1][1]["usage"]
        cached = usage.get("prompt_tokens_details", {}).get("cached_tokens", "?")
        print(f"| {name} | {first:.2f} | {second:.2f} | {usage['prompt_tokens']} | {cached} |")


main()
