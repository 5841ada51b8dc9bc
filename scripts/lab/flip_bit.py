"""Flips one bit of a frozen weight in the memory of a running LoRA trainer: flip_bit.py PID SAFETENSORS

It finds the weight by its bytes in the pretrained model, which must be in bf16. Freed buffers can hold the same bytes, so it
changes every copy. Needs root.
"""

import json
import sys

TENSOR = "model.layers.0.mlp.down_proj.weight"
PATTERN_BYTES = 64


def first_bytes(path):
    with open(path, "rb") as file:
        tensor = json.loads(file.read(int.from_bytes(file.read(8), "little")))[TENSOR]
        if tensor["dtype"] != "BF16":
            sys.exit(f"{path}: {TENSOR} is in {tensor['dtype']}; export the model with --dtype bf16")
        file.seek(tensor["data_offsets"][0], 1)
        return file.read(PATTERN_BYTES)


def writable_regions(pid):
    with open(f"/proc/{pid}/maps") as maps:
        fields = [line.split() for line in maps]
    return [[int(address, 16) for address in it[0].split("-")] for it in fields if it[1] == "rw-p"]


pid, pattern = sys.argv[1], first_bytes(sys.argv[2])
with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
    for start, end in writable_regions(pid):
        try:
            memory.seek(start)
            region, offset = memory.read(end - start), -1
            while (offset := region.find(pattern, offset + 1)) >= 0:
                memory.seek(start + offset)
                memory.write(bytes([pattern[0] ^ 1]))
                print(f"flipped the lowest bit of {TENSOR}[0, 0] at {start + offset:#x}")
        except OSError:
            continue  # The process has unmapped the region.
