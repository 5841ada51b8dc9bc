"""flip_bits.py PID: flips the signs of up to 40 numbers that look like weights, in a running process."""
import os
import random
import signal
import sys
import time

STRIDE, SAMPLE = 512, 256


def looks_like_weights(data):
    """Whether these are f32 numbers of about 0.01 to 0.1, and not pairs of bf16."""
    top, inner = ([byte & 127 for byte in data[nth::4]] for nth in (3, 1))
    typical = [sum(byte in (0x3C, 0x3D) for byte in it) / len(it) for it in (top, inner)]
    return all(0x33 <= byte <= 0x3F for byte in top) and typical[0] > 0.4 and typical[1] < 0.15


def read(memory, at, length):
    """Empty if the process has unmapped these bytes."""
    try:
        return os.pread(memory, length, at)
    except OSError:
        return b""


def candidates(pid, memory):
    """Addresses whose first two numbers have the size of weights."""
    with open(f"/proc/{pid}/maps") as maps:
        for words in map(str.split, maps.readlines()):
            low, high = (int(it, 16) for it in words[0].split("-"))
            if words[1] == "rw-p" and words[5:] in ([], ["[heap]"]) and high - low <= 1 << 28:
                data = read(memory, low, high - low)
                tops = enumerate(zip(data[3::STRIDE], data[7::STRIDE]))
                yield from (low + i * STRIDE for i, (a, b) in tops if a & 126 == b & 126 == 0x3C)


def flip_bits(pid):
    """Returns the number of flips. The process is stopped too briefly for its peers to give it up."""
    with open(f"/proc/{pid}/mem", "r+b", buffering=0) as file:
        memory = file.fileno()
        places = list(candidates(pid, memory))
        random.shuffle(places)
        flips = 0
        os.kill(pid, signal.SIGSTOP)
        try:
            time.sleep(0.05)
            for at in places:
                if flips < 40 and len(data := read(memory, at, SAMPLE)) == SAMPLE and looks_like_weights(data):
                    flips += os.pwrite(memory, bytes([data[3] ^ 0x80]), at + 3)
        finally:
            os.kill(pid, signal.SIGCONT)
        return flips


if __name__ == "__main__":
    sys.exit(0 if flip_bits(int(sys.argv[1])) else "found no weights")
