#!/usr/bin/env python3
"""Writes the golden files of federations: scripts/golden/make_federation.py PROGRAM

Runs three tiny federations with throwaway keys, which takes about two minutes. The archive trains on the chats that
make_runs.py has prepared. The messages are encoded here, independently of the program. Timing decides what the blocks
contain, so no two runs write the same bytes.
"""

import base64
import gzip
import json
import pathlib
import shutil
import struct
import subprocess
import sys
import tempfile

GOLDEN = pathlib.Path(__file__).resolve().parents[2] / "tests/golden"
NODE = GOLDEN / "formats/node"
HISTORY = GOLDEN / "formats/history"
PROGRAM = str(pathlib.Path(sys.argv[1]).resolve())
# A key, a hash or an ID.
ONES = bytes([1] * 32)
# The scheme, the signer and the signature itself.
SIGNATURE_BYTES = 1 + 32 + 64
TRANSIENT = shutil.ignore_patterns(".lock-*", ".reader-*")
SETTINGS = """
model = { width = 8, layers = 1, heads = 2, kv_heads = 1, ffn = 8, vocab = 257, tied = true }
numerics.profile = "grid"
train = { steps = 12, seq_len = 8, batch_sequences = 8, eval_sequences = 2 }
optim = { kind = "adamw", lr = 0.003, schedule = "constant" }
outer.inner_steps = 2
federation = { span_steps = 4, snapshot_rounds = 2, audit_percent = 50, draw_window_s = 3, audit_window_s = 600 }
"""
ARCHIVE_SETTINGS = """
data.dir = "data"
model = { width = 8, layers = 1, heads = 2, kv_heads = 1, ffn = 8, tied = true }
numerics.profile = "grid"
train = { steps = 36, seq_len = 32, batch_sequences = 2, eval_sequences = 2 }
optim = { kind = "muon", schedule = "wsd" }
outer.inner_steps = 2
federation = { name = "archive", span_steps = 4, snapshot_rounds = 6, audit_percent = 100, draw_window_s = 3, audit_window_s = 600 }
"""


def run(*arguments, cwd=None):
    return subprocess.run([PROGRAM, *map(str, arguments)], cwd=cwd, check=True, stdout=subprocess.PIPE, text=True).stdout


def demo(work, settings, *options):
    """Returns its directory and its result."""
    (work / "settings.toml").write_text(settings)
    directory = pathlib.Path(tempfile.mkdtemp(dir=work))
    printed = run("demo", "--dir", directory, "--config", "settings.toml", "--json", *options, cwd=work)
    return directory, json.loads(printed.splitlines()[-1])


def write_node(work):
    directory, _ = demo(work, SETTINGS, "--members=2", "--cheat=none")
    anna = directory / "anna"
    for name in "genesis.toml", "contacts":
        shutil.copyfile(anna / name, NODE / name)
    (NODE / "chain.redb.gz").write_bytes(gzip.compress((anna / "chain.redb").read_bytes(), mtime=0))
    run("ledger", "export", anna, work / "chain")
    shutil.copyfile(work / "chain", NODE / "chain")
    (NODE / "invitation").write_text(run("federation", "invite", anna, "--yes"))
    seller = run("key", anna).strip()
    customer_key = run("ledger", "customer-key", directory / "ben", seller)
    (GOLDEN / "formats/serve/customer-key").write_text(customer_key.strip())
    write_history(anna / "spool/history")

    (anna / "key").write_text(f"neuroshard key 1 {'07' * 32}\n")
    run("ledger", "transfer", anna, seller, 2, "--at", f"{ONES.hex()}:5", "--sign", work / "transaction")
    shutil.copyfile(work / "transaction", NODE / "transaction")


def write_history(history):
    """Two snapshots, with the rounds and updates between them."""
    rounds = [history / f"rounds/{number:012}" for number in (2, 3)]
    records = b"".join(path.read_bytes() for path in rounds)
    updates = [path for path in history.glob("updates/[0-9a-f]*") if bytes.fromhex(path.name) in records]
    shutil.rmtree(HISTORY)
    for path in rounds + updates + [history / f"snapshots/{number:012}" for number in (2, 4)]:
        (HISTORY / path.parent.name).mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, HISTORY / path.parent.name / path.name)


def u32(number):
    return struct.pack("<I", number)


def u64(*numbers):
    return struct.pack(f"<{len(numbers)}Q", *numbers)


def sized(data):
    return u32(len(data)) + data


def first_contact(contacts):
    """A name, addresses, a version and a signature."""
    end = 4

    def take_u32():
        nonlocal end
        end += 4
        return struct.unpack_from("<I", contacts, end - 4)[0]

    def skip_text():
        nonlocal end
        length = take_u32()
        end += length

    skip_text()
    for _ in range(take_u32()):
        skip_text()
    return contacts[4:end + 8 + SIGNATURE_BYTES]


def write_messages():
    """The values of `request_and_response_encodings_are_stable`, in Borsh."""
    contacts = (NODE / "contacts").read_bytes()
    requests = [b"\0", b"\1", b"\2" + ONES, b"\3" + ONES + first_contact(contacts), b"\4" + u64(2)]
    (NODE / "requests").write_bytes(b"".join(map(sized, requests)))

    # Votes, shares, whether it is private, and places.
    grant = struct.pack("<IH?H", 5, 6, False, 7)
    offer = struct.pack("<QQHQQQ", 3, 4, 5, 6, 7, 8)
    welcome = sized(b"[federation]") + u32(1) + ONES + u64(2) + u32(0) + contacts + u64(3) + u32(4) + b"\1" + grant
    (NODE / "welcome").write_bytes(b"\1" + welcome + b"\1" + offer)

    # One joining member, three empty collections and ten absent settings.
    amendment = u32(1) + ONES + grant + 3 * u32(0) + bytes(10)
    progress = [b"\0", b"\1", b"\2" + amendment + u64(2, 3)]
    refusals = [b"\0", b"\1" + u64(4), b"\2", b"\3", b"\4", b"\5" + u64(5), b"\6"]
    responses = [b"\1" + it for it in progress] + [b"\0" + it for it in refusals]
    (NODE / "admissions").write_bytes(b"".join(map(sized, responses)))


def write_relay_pass():
    """Replaces the pass in the first frame of a relay link. An invitation ends with one, its own signature and a checksum."""
    digits = (NODE / "invitation").read_text().strip().removeprefix("neuroshard4member")[4:].upper()  # After the length.
    invitation = base64.b32decode(digits + "=" * (-len(digits) % 8))[:-(SIGNATURE_BYTES + 4)]
    relay_pass = invitation[-(8 + SIGNATURE_BYTES):]
    path = GOLDEN / "formats/p2p/relay"
    frames = path.read_bytes()
    # The frame's length and the tag of an option come first.
    path.write_bytes(frames[:3] + relay_pass + frames[3 + len(relay_pass):])


def write_fraud_proof(work):
    _, result = demo(work, SETTINGS, "--cheat=sign_flip", "--no-rollback", "--set=federation.audit_percent=100", "--set=train.steps=24")
    shutil.copyfile(result["caught"][0]["fraud_proof"], GOLDEN / "fraud.proof")
    print(run("verify", GOLDEN / "fraud.proof"))


def write_archive(work):
    """A whole run with a growth, a volunteer and a lost dispute."""
    shutil.copytree(GOLDEN / "lora-run/data", work / "data")
    directory, _ = demo(work, ARCHIVE_SETTINGS, "--minutes=5", "--grow", "--volunteers=1", "--cheat=forged_trace", "--no-rollback")
    anna = directory / "anna"
    target = GOLDEN / "archive"
    shutil.rmtree(target)
    shutil.copytree(anna / "spool/history", target, ignore=TRANSIENT)
    shutil.copyfile(anna / "genesis.toml", target / "genesis.toml")
    run("ledger", "export", anna, work / "archive-chain")
    shutil.copyfile(work / "archive-chain", target / "chain")
    print(run("verify", "chain", "--trust", "genesis.toml", cwd=target))


with tempfile.TemporaryDirectory() as temporary:
    write_node(pathlib.Path(temporary))
    write_messages()
    write_relay_pass()
    write_fraud_proof(pathlib.Path(temporary))
    write_archive(pathlib.Path(temporary))
