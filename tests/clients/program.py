"""Runs the `neuroshard` under test: NEUROSHARD_BIN, by default the debug build."""

import contextlib
import os
import re
import subprocess
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROGRAM = os.environ.get("NEUROSHARD_BIN", ROOT / "target/debug/neuroshard")
# Training text that never changes, so that editing the docs cannot change what is compared.
CORPUS = (ROOT / "LICENSE").read_text()


def run(*args):
    """Runs a command, which must succeed, and returns its stdout."""
    done = subprocess.run(list(map(str, args)), capture_output=True, text=True)
    assert done.returncode == 0, (args, done.stderr)
    return done.stdout


def neuroshard(*args):
    return run(PROGRAM, *args)


def settings(text):
    """Turns `a=1 b=2` into command-line arguments."""
    return [f"--set={setting}" for setting in text.split()]


@contextlib.contextmanager
def server(*args):
    """Starts `neuroshard serve` or llama-server on a free port, and yields its `http://HOST:PORT`."""
    with tempfile.NamedTemporaryFile() as log:
        process = subprocess.Popen(list(map(str, args)), stdout=log, stderr=log)
        try:
            deadline = time.time() + 300
            while True:
                output = Path(log.name).read_text(errors="replace")
                if found := re.search(r"(?:serves +|server is listening on )(http://[\d.:]+)[/\s]", output):
                    break
                assert process.poll() is None and time.time() < deadline, output
                time.sleep(0.02)
            yield found[1]
        finally:
            process.kill()
            process.wait()
