"""Compares the program with its second implementation, reference/replay.py.

    scripts/test.sh replay

Both train the same random configurations. The second one must also notice forgeries, refuse what
it lacks, and fail once a deviation from the specification is planted in it.
"""

import contextlib
import hashlib
import io
import json
import os
import random
import re
import shutil
import tempfile
from pathlib import Path
from types import ModuleType
from unittest import mock

os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

import numpy as np
import torch

from program import CORPUS, ROOT, neuroshard, run, settings

SOURCE = (ROOT / "reference/replay.py").read_text()
EXAMPLE = ROOT / "reference/example"
SEED = int(os.environ.get("NEUROSHARD_TEST_SEED", 1))
CONFIGURATIONS = 100 if os.environ.get("NEUROSHARD_TEST_FULL") else 20

# Every sum of this run has several groups, tiles or shards, and its gradients are clipped.
PLANTED_RUN = """model.size=nano
    model.width=136 model.layers=1 model.heads=2 model.kv_heads=1 model.head_dim=8
    model.ffn=24 train.seq_len=260 train.batch_sequences=4 train.steps=3 train.checkpoint_every=1
    optim.kind=muon optim.lr=0.01 optim.clip=0.1 optim.warmup_steps=1 optim.embedding_scale=3"""

# A section of the specification, a piece of replay.py, and a plausible misreading of it. One that
# changes only the last bit of an f32 just before bf() would need a much longer run to show.
DEVIATIONS = [
    ("Arithmetic 1", "np.multiply(a, b, dtype=f64)  # exact", "(a * b).astype(f64)  #"),
    ("Arithmetic 2", "partials[:half] + partials[half:]", "partials[::2] + partials[1::2]"),
    ("Arithmetic 3", "fma(p, r * r, r) + 1", "fma(p, r * r, r + 1)"),
    ("Arithmetic 3", "fma(e, LN_2_HIGH, m + y)", "fma(e, LN_2_HIGH, m) + y"),
    ("Arithmetic 4", "return bf(matmul(x, w)), backward", "return matmul(x, w), backward"),
    ("Arithmetic 5", "((rstd * rstd) * rstd) * (", "(rstd * rstd) * (rstd * "),
    ("Arithmetic 6", "np.cos(angles).astype(f32)", "bf(np.cos(angles).astype(f32))"),
    ("Arithmetic 7", "for keys in tiles(T, 128)", "for keys in tiles(T, 256)"),
    ("Arithmetic 8", "bf((gate * sigmoid) * up)", "bf(bf(gate * sigmoid) * up)"),
    ("Arithmetic 9", "(top + log(total))[:, 0] - logits[at_target]", "-log(e / total)[at_target]"),
    ("Arithmetic 10", "in zip(tokens, dout)", "in zip(tokens[::-1], dout[::-1])"),
    ("Arithmetic 11", "config.clip / grad_norm if", "config.clip / (grad_norm + 1e-6) if"),
    ("Arithmetic 11", "(f32(1 - beta2) * g) * g", "f32(1 - beta2) * (g * g)"),
    ("Arithmetic 11.1", "else matmul(x.T, x.T)", "else bf(matmul(x.T, x.T))"),
    ("Arithmetic 11.2", "((step - warmup) / (", "((step + 1 - warmup) / ("),
    ("Arithmetic 12", "(std * normal(", "(f32(std) * normal("),
    ("Arithmetic 15", "tree_sum([grads[name]", "sum([grads[name]"),
    ("Arithmetic 16.1", "+ 0x7FFF + is_odd", "+ 0x8000"),
    ("Arithmetic 16.3", "np.ones_like(e), 2048)", "np.ones_like(e), 128)"),
    ("Arithmetic 16.5", "for t in tiles(T, 64))", "for t in tiles(T, 128))"),
    ("Arithmetic 16.6", "return losses, bf(dlogits)", "return losses, dlogits"),
    ("Arithmetic 16.7", "return p * power_of_two(n)", "return np.exp2(x)"),
    ("Arithmetic 21.1", "squares * f32(65 / 64)", "squares"),
    ("Arithmetic 21.2", "return a @ b.mT", "return bf(a @ b.mT)"),
    ("Arithmetic 21.3", "matmul(dout, w.T, dither=True)", "matmul(dout, w.T)"),
    ("Arithmetic 21.4", "matmul(dout.T, x.T,", "matmul(dout[::-1].T, x[::-1].T,"),
    ("Arithmetic 21.5", "largest * f32(23 / 32)", "largest"),
    ("Arithmetic 21.5", "k[g, keys].T, group=64", "k[g, keys].T"),
    ("Arithmetic 21.6", "back_ffn_out(bf(dx))", "back_ffn_out(dx)"),
    ("Arithmetic 23", "bf(p.value) if p.value.ndim == 2 else p.value", "bf(p.value)"),
    ("Datasets 3", "offset=64", "offset=62"),
    ("Datasets 4", "2 ** ((len(records) - 1).bit_length() - 1)", "len(records) // 2"),
    ("Datasets 5", "manifest[\"tokens\"] - sum(untrained)", "None"),
    ("Datasets 5", "for k in range(8)", "for k in range(7)"),
    ("Datasets 11", "if t == 0 or token == separator", "if t == 0"),
]


def load(source=SOURCE):
    module = ModuleType("replay")
    exec(source, module.__dict__)
    return module


def expect(code, words, *arguments, source=SOURCE):
    """Runs replay.py, which must exit with `code` and have `words` in its verdict."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        actual = load(source).main(list(map(str, arguments)))
    verdict = output.getvalue().splitlines()[-1]
    assert actual == code and words in verdict, (arguments, code, words, output.getvalue())
    return verdict


def prepare(work, name, options):
    """A dataset whose documents have from a few tokens to several hundred."""
    text = work / "paragraphs.jsonl"
    text.write_text("".join(json.dumps({"text": it}) + "\n" for it in CORPUS.split("\n\n")))
    neuroshard("prepare", text, "--out", work / name, "--vocab-size=300", *options.split())
    return work / name


def train(dataset, name, chosen):
    """Trains with the program, and returns the export."""
    out = dataset.parent / name
    quiet = "device.threads=1 train.eval_sequences=0"
    neuroshard("train", dataset, "--out", f"{out}-run", *settings(f"{quiet} {chosen}"))
    neuroshard("export", f"{out}-run", out)
    return out


def check_fma():
    """Training almost never meets a sum that two roundings get wrong, so these are made to."""
    # Each product is a hair below half a unit in the last place of c. The second c is subnormal.
    for a_scale, b_scale, c in [(2**-24, 1, 1 + 2**-23), (2**-75, 2**-75, 2**-127 + 2**-149)]:
        a = np.float32([1, -1]) * np.float32((1 + 2**-23) * a_scale)
        b, c = np.float32((1 - 2**-23) * b_scale), np.float32(c)
        assert ((a.astype(np.float64) * b + c).astype(np.float32) != c).all()
        assert (load().fma(a, b, c) == c).all()


def check_random_configurations(work):
    pick = random.Random(SEED).choice
    for i in range(CONFIGURATIONS):
        # Few sequences, so that runs have several epochs.
        options = f"--heldout-one-in={pick([0, 2, 3, 64])} {pick(['', '--mask-documents'])}"
        kv_heads, (batch, shards) = pick([1, 2]), pick([(1, 0), (4, 0), (6, 0), (6, 3), (5, 5)])
        # The sizes are below and above those of partial sums, tiles and groups, and are not round.
        chosen = f"""run.seed={pick(range(2**62))} parallel.shards={shards}
            train.batch_sequences={batch} train.seq_len={pick([1, 7, 64, 65, 129, 256, 300])}
            train.steps={pick([2, 3, 4])} train.checkpoint_every={pick([1, 2, 100])}
            model.layers={pick([1, 2])} model.width={pick([8, 33, 48, 264])}
            model.heads={kv_heads * pick([1, 2, 3])} model.kv_heads={kv_heads}
            model.head_dim={pick([2, 10, 32])} model.ffn={pick([5, 40, 270])}
            model.vocab={pick([300, 333])} model.rope_base={pick([10000, 500000])}
            model.norm_eps={pick([1e-5, 1e-6])} optim.lr={pick([0.003, 0.02])}
            optim.min_lr={pick([0, 0.001])} optim.warmup_steps={pick([0, 1])}
            optim.clip={pick([0, 0.1, 1])} optim.weight_decay={pick([0, 0.1])}
            optim.betas={pick(['[0.9,0.999]', '[0.5,0.95]'])} optim.eps={pick([1e-8, 1e-5])}
            optim.embedding_scale={pick([1, 4.9])} optim.embedding_lr_factor={pick([1, 2.7])} """
        chosen += "optim.kind=adamw" if i % 3 == 0 else f"""optim.kind=muon
            optim.newton_schulz_steps={pick([2, 5])} optim.muon_momentum={pick([0.9, 0.95])}
            optim.query_key_lr_factor={pick([1, 1.7])}"""
        print(f"configuration {i}:", options, *chosen.split(), flush=True)
        dataset = prepare(work, f"data-{i}", options)
        expect(0, "IDENTICAL", train(dataset, f"model-{i}", chosen), dataset)


def check_deviations(export, dataset):
    cited = set()
    for page, numbers in re.findall(r'"""(Arithmetic|Datasets) ([\d., and]+):', SOURCE):
        cited |= {f"{page} {number}" for number in re.findall(r"[\d.]+", numbers)}
    assert cited == {section for section, _, _ in DEVIATIONS}, "each section needs a deviation"
    expect(0, "IDENTICAL", export, dataset)
    for section, right, wrong in DEVIATIONS:
        assert SOURCE.count(right) == 1, f"replay.py must have this once: {right}"
        print(f"{section}, {wrong}:", end=" ")
        print(expect(1, "DIFFERENT", export, dataset, source=SOURCE.replace(right, wrong)))


@contextlib.contextmanager
def edited_example(work):
    """Yields a copy of the example's export and dataset, and the export's manifest to edit."""
    copy = shutil.copytree(EXAMPLE, work / "edited", dirs_exist_ok=True)
    path = copy / "export/provenance.json"
    manifest = json.loads(path.read_text())
    yield copy / "export", copy / "dataset", manifest
    path.write_text(json.dumps(manifest))


def flip_bit(path, offset):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1
    path.write_bytes(data)
    return data


def check_forgeries(work):
    with edited_example(work) as (export, dataset, _):
        flip_bit(export / "model.safetensors", -4)
    expect(1, "not the file that the manifest names", export, dataset)
    with edited_example(work) as (export, dataset, manifest):
        weights = flip_bit(export / "model.safetensors", -4)
        manifest["files"]["model.safetensors"]["sha256"] = hashlib.sha256(weights).hexdigest()
    expect(1, "other values in model.norm.weight", export, dataset)
    with edited_example(work) as (export, dataset, _):
        flip_bit(dataset / "shard-000000.tokens", 100)
    expect(1, "not the dataset that the export names", export, dataset)
    # A forger can name the changed dataset. That is the same as not comparing its hash.
    unchecked = SOURCE.replace(".hex() != expected_hash", " is None")
    expect(1, "the log has", export, dataset, source=unchecked)


def check_refusals(work, dataset):
    for setting in ["optim.schedule=cosine", "model.tied=true", "model.rope_factor=2",
                    "numerics.profile=f32", "train.guard_deviations=6"]:
        key = setting.split("=")[0]
        export = train(dataset, key, f"{PLANTED_RUN} train.seq_len=8 {setting}")
        expect(2, key, export, dataset)
    neuroshard("export", work / "planted-run", work / "half", "--dtype=bf16")
    expect(2, "--dtype", work / "half", dataset)
    for parent, words in [("planted", "optim.finetune_from"), ("planted-run", "--from")]:
        out = work / f"{parent}-child"
        neuroshard("train", dataset, "--from", work / parent, "--out", f"{out}-run", "--steps=1")
        neuroshard("export", f"{out}-run", out)
        expect(2, words, out, dataset)
    with edited_example(work) as (export, dataset, manifest):
        manifest["origin"]["run"]["settings"]["train.of_the_future"] = "1"
    expect(2, "train.of_the_future", export, dataset)
    expect(2, "provenance.json", work / "missing", dataset)
    expect(2, "stopped after step 2", EXAMPLE / "export", EXAMPLE / "dataset", "--segments=1")


def check_version_3(work):
    """Such a dataset holds out blocks among its training tokens."""
    dataset = shutil.copytree(ROOT / "tests/golden/dataset", work / "version-3")
    export = train(dataset, "blocks", f"{PLANTED_RUN} train.seq_len=12")
    expect(0, "IDENTICAL", export, dataset)
    wrong = SOURCE.replace("held_out.add(first + place)", "pass")
    expect(1, "DIFFERENT", export, dataset, source=wrong)


def check_example(work):
    run(EXAMPLE / "make.sh", work / "example")
    for name in ["export/model.safetensors", "dataset/shard-000000.tokens"]:
        is_current = (work / "example" / name).read_bytes() == (EXAMPLE / name).read_bytes()
        assert is_current, f"{name} has changed; run reference/example/make.sh"
    expect(0, "IDENTICAL", EXAMPLE / "export", EXAMPLE / "dataset")


@contextlib.contextmanager
def stand_in_gpu(significant_bits):
    """Puts PyTorch's tensors on the CPU, whose bmm lacks `out_dtype` and so is replaced too."""
    real_tensor, real_bmm = torch.tensor, torch.bmm

    def tensor(data, dtype, device):
        assert device == "cuda"
        return real_tensor(data, dtype=dtype)

    def bmm(a, b, **options):
        assert a.dtype == b.dtype == torch.bfloat16
        assert not torch.backends.cuda.matmul.allow_bf16_reduced_precision_reduction
        # cuBLAS has its best kernels for tensor cores if all sizes are multiples of 8.
        assert all(size % 8 == 0 for size in [*a.shape[1:], *b.shape[1:]])
        # On the device `meta`, PyTorch checks the call without computing.
        assert real_bmm(a.to("meta"), b.to("meta"), **options).dtype == torch.float32
        sums = real_bmm(a.float(), b.float()).view(torch.int32)
        return (sums & -(1 << 24 - significant_bits)).view(torch.float32)

    with (mock.patch.multiple(torch, tensor=tensor, bmm=bmm),
          mock.patch.multiple(torch.cuda, is_available=lambda: True, get_device_name=lambda: "it",
                              get_device_capability=lambda: (8, 0))):
        yield


def check_gpu_path():
    """The example must expose a device whose sums lack even one bit."""
    arguments = EXAMPLE / "export", EXAMPLE / "dataset", "--device=cuda"
    with mock.patch.object(torch.cuda, "is_available", lambda: False):
        expect(2, "needs tensor cores", *arguments)
    with stand_in_gpu(significant_bits=24):
        expect(0, "IDENTICAL", *arguments)
    with stand_in_gpu(significant_bits=23):
        expect(1, "DIFFERENT", *arguments)


def main():
    with tempfile.TemporaryDirectory() as directory:
        work = Path(directory)
        check_fma()
        check_example(work)
        check_gpu_path()
        check_forgeries(work)
        dataset = prepare(work, "data", "--mask-documents --heldout-one-in=3")
        check_deviations(train(dataset, "planted", PLANTED_RUN), dataset)
        check_refusals(work, dataset)
        check_version_3(work)
        check_random_configurations(work)
    print("the two implementations agree")


if __name__ == "__main__":
    main()
