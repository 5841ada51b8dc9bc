"""flip_bits.py PID: flips the signs of up to 40 numbers that look like weights, in a running process."""
import os
import random
import signal
import sys
import time

STRIDE, SAMPLE = 1024, 256


def looks_like_weights(data):
    """Whether these are f32 numbers of about 0.01 to 0.1, and not pairs of bf16."""
    top, inner = ([byte & 127 for byte in data[nth::4]] for nth in (3, 1))
    typical = [sum(byte in (0x3C, 0x3D) for byte in it) / len(it) for it in (top, inner)]
    return all(0x33 <= byte <= 0x3F for byte in top) and typical[0] > 0.4 and typical[1] < 0.15


def flip_bits(pid):
    """Returns the number of flips."""
    os.kill(pid, signal.SIGSTOP)
    time.sleep(0.05)
    try:
        with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory, open(f"/proc/{pid}/maps") as maps:
            places = []
            for words in map(str.split, maps):
                low, high = (int(it, 16) for it in words[0].split("-"))
                if words[1] != "rw-p" or words[5:] not in ([], ["[heap]"]) or high - low > 1 << 28:
                    continue
                data = os.pread(memory.fileno(), high - low, low)
                places += [low + at + 3 for at in range(0, len(data), STRIDE)
                           if data[at + 3] and looks_like_weights(data[at:at + SAMPLE])]
            chosen = random.sample(places, min(40, len(places)))
            for at in chosen:
                os.pwrite(memory.fileno(), bytes([os.pread(memory.fileno(), 1, at)[0] ^ 0x80]), at)
            return len(chosen)
    finally:
        os.kill(pid, signal.SIGCONT)


if __name__ == "__main__":
    sys.exit(0 if flip_bits(int(sys.argv[1])) else "found no weights")
