"""Starts a server with OpenAI's API on loopback, and times its completions."""

import contextlib
import http.client
import json
import re
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from .workspace import TIMEOUT_S, Failure

HOST = "127.0.0.1"
# All stated, because the servers' defaults differ.
SAMPLING = {"top_k": 40, "top_p": 0.95, "min_p": 0, "repeat_penalty": 1, "seed": 1}

# The command that serves on a port.
Command = Callable[[int], list[object]]


@dataclass(frozen=True)
class Completion:
    text: str
    first_s: float
    last_s: float


@dataclass(frozen=True)
class Server:
    process: subprocess.Popen[bytes]
    port: int
    log_path: Path

    def connect(self) -> contextlib.closing[http.client.HTTPConnection]:
        return contextlib.closing(http.client.HTTPConnection(HOST, self.port, timeout=TIMEOUT_S))

    def log(self) -> str:
        return self.log_path.read_text(errors="replace")

    def is_ready(self) -> bool:
        try:
            with self.connect() as connection:
                connection.request("GET", "/health")
                return connection.getresponse().status == 200
        except ConnectionError:
            return False

    def peak_mib(self) -> float:
        """The largest resident set so far, which includes the pages of a mapped file."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024

    def complete(self, prompt: str, tokens: int, temperature: float) -> Completion:
        """Streams exactly this many tokens. The times count from the request."""
        request = SAMPLING | {"prompt": prompt, "max_tokens": tokens, "temperature": temperature, "ignore_eos": True,
                              "stream": True, "stream_options": {"include_usage": True}}
        started = time.perf_counter()
        with self.connect() as connection:
            connection.request("POST", "/v1/completions", json.dumps(request), {"Content-Type": "application/json"})
            response = connection.getresponse()
            if response.status != 200:
                raise Failure(f"a server answered {response.status}: {response.read().decode(errors='replace')}")
            lines = [(time.perf_counter() - started, line) for line in response if line.startswith(b"data: {")]
        events = [(at, json.loads(line.removeprefix(b"data: "))) for at, line in lines]
        counts = [event["usage"]["completion_tokens"] for _, event in events if event.get("usage")]
        pieces = [(at, choice["text"]) for at, event in events for choice in event.get("choices", []) if choice["text"]]
        if counts[-1:] != [tokens] or not pieces:
            raise Failure(f"a server did not complete {tokens} tokens; its stream ended with {events[-1:]}")
        return Completion("".join(text for _, text in pieces), pieces[0][0], pieces[-1][0])


@contextlib.contextmanager
def serving(command: Command) -> Iterator[Server]:
    with socket.create_server((HOST, 0)) as unused:
        port = unused.getsockname()[1]
    words = list(map(str, command(port)))
    with (tempfile.NamedTemporaryFile() as log,
          subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process):
        try:
            server = Server(process, port, Path(log.name))
            deadline = time.monotonic() + TIMEOUT_S
            while not server.is_ready():
                if process.poll() is not None or time.monotonic() > deadline:
                    raise Failure(f"{' '.join(words)} did not start:\n{server.log()[-2000:]}")
                time.sleep(0.005)
            yield server
        finally:
            process.kill()
