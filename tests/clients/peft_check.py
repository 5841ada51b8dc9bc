"""Compares LoRA with Hugging Face's PEFT: ten training steps in f32 and in the default arithmetic, and adapters in both directions.

    scripts/test.sh peft
    NEUROSHARD_BIN=PROGRAM python3 tests/clients/peft_check.py MODEL_FOLDER [--sequential-head]

Without a folder it uses a small model of its own. With a large vocabulary, the order in which the LM head's input
gradient is summed shows in the losses. --sequential-head makes PyTorch use our order.
"""

import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

os.environ.update(HF_HUB_OFFLINE="1", TRANSFORMERS_VERBOSITY="error", HF_HUB_DISABLE_PROGRESS_BARS="1")

import torch
from peft import AutoPeftModelForCausalLM, LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM

from program import CORPUS, neuroshard, settings

SEQ_LEN, STEPS, LR, TOLERANCE = 32, 10, 3e-4, 1e-4
# In grid, relative to what the adapter gains.
GRID_TOLERANCE = 0.03
FAILURES = []
TEXT = ("The lighthouse keeper counted the ships that passed each night, and wrote their names into a book that nobody read. "
        "In winter there were few, so he invented some, and gave them cargoes of oranges, clocks and salt. One morning "
        "a letter came from the harbor master, who wished to know why none of these vessels had ever paid its dues.")


def small_model(work):
    (work / "corpus.txt").write_text(CORPUS)
    neuroshard("prepare", work / "corpus.txt", "--out", work / "corpus", "--vocab-size", 400)
    sizes = "model.layers=2 model.width=48 model.ffn=80 model.tied=true train.seq_len=32 train.steps=20 train.eval_sequences=0"
    neuroshard("train", "--out", work / "small", *settings(f"data.dir={work / 'corpus'} {sizes}"))
    neuroshard("export", work / "small", work / "hf")
    return work / "hf"


def prepare(work, folder):
    """A dataset that is exactly one batch, so that its order does not matter. Returns that batch."""
    (work / "raw").mkdir()
    (work / "raw/train.txt").write_text(TEXT)
    (work / "raw/val.txt").write_text(TEXT.upper())
    neuroshard("prepare", work / "raw", "--out", work / "data", "--tokenizer", folder / "tokenizer.json", "--seq-len", SEQ_LEN)
    manifest = json.loads((work / "data/manifest.json").read_text())
    count = manifest["tokens"] - manifest["split"]["validation_tokens"]
    size = manifest["token_bytes"]
    raw = (work / "data/shard-000000.tokens").read_bytes()[64:][: size * count]
    tokens = torch.tensor(list(memoryview(raw).cast("I" if size == 4 else "H")))
    return tokens.unfold(0, SEQ_LEN + 1, SEQ_LEN).contiguous()


def our_losses(work, name, folder, batch, steps, profile="f32"):
    """Trains the adapter `name`."""
    run = work / f"{name}-{profile}"
    job = (f"numerics.profile={profile} data.dir={work / 'data'} train.seq_len={SEQ_LEN} train.batch_sequences={len(batch)} "
           f"train.steps={steps} train.eval_sequences=0 optim.lr={LR} optim.schedule=constant optim.warmup_steps=0 "
           "optim.betas=[0.9,0.95] optim.weight_decay=0.1 optim.clip=1 train.checkpoint_every=5")
    neuroshard("train", "--from", f"{folder}+{work / name}", "--out", run, *settings(job))
    records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return [record["loss"] for record in records if record["kind"] == "step"]


def peft_losses(model, batch):
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=LR, betas=(0.9, 0.95), weight_decay=0.1)
    for _ in range(STEPS):
        loss = model(batch, labels=batch).loss
        optimizer.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        yield loss.item()


class SequentialHead(torch.autograd.Function):
    """A frozen LM head whose input gradient is one f32 chain over the vocabulary."""

    @staticmethod
    def forward(context, hidden, weight):
        context.weight = weight
        return hidden @ weight.T

    @staticmethod
    def backward(context, dlogits):
        total = torch.zeros(*dlogits.shape[:-1], context.weight.shape[1])
        for column, row in zip(dlogits.split(1, dim=-1), context.weight):
            total.addcmul_(column, row)
        return total, None


def compare(what, ours, theirs, tolerance=TOLERANCE):
    worst = max(abs(a - b) for a, b in zip(ours, theirs, strict=True))
    print(f"{what}: the losses differ by at most {worst:.1e}")
    if not all(abs(a - b) < tolerance for a, b in zip(ours, theirs)):
        FAILURES.append((what, ours, theirs))


def check_tokens_and_modules(work, tied, batch, load, loss):
    """Adapters that change more than the blocks' matrices: imported, trained for a step, and exported again."""
    untied = shutil.copytree(tied, work / "untied")
    model = load(tied)
    model.config.tie_word_embeddings = False
    model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight * 0.9)
    model.save_pretrained(untied)
    # Unsorted, and in more runs than model.lora_tokens has.
    tokens = batch.unique().tolist()[::-3]
    tables = ["embed_tokens", "lm_head"]
    for name, folder, added, options in [
        ("tied-tokens", tied, 0, dict(trainable_token_indices=tokens)),
        ("untied-tokens", untied, 0, dict(trainable_token_indices=dict(embed_tokens=tokens[:4], lm_head=tokens[2:]))),
        ("resized-tokens", tied, 3, dict(trainable_token_indices=tokens)),
        ("embedding-and-norms", tied, 0, dict(modules_to_save=["embed_tokens", "norm", "input_layernorm"])),
        ("tied-tables", tied, 0, dict(modules_to_save=tables, ensure_weight_tying=True)),
        ("resized-tables", untied, 3, dict(modules_to_save=tables)),
    ]:
        def base():
            model = load(folder)
            model.resize_token_embeddings(model.config.vocab_size + added)
            return model

        model = get_peft_model(base(), LoraConfig(r=2, target_modules=["v_proj"], **options))
        for weight in model.parameters():
            if weight.requires_grad:
                weight.data += 0.05 * torch.randn_like(weight)
        model.save_pretrained(work / name)
        first, second = our_losses(work, name, folder, batch, 2)
        our_losses(work, shutil.copytree(work / name, work / f"{name}-step").name, folder, batch, 1)
        neuroshard("export", work / f"{name}-step-f32", work / f"{name}-ours", "--format=adapter")
        neuroshard("export", work / f"{name}-step-f32", work / f"{name}-merged")
        exports = PeftModel.from_pretrained(base(), work / f"{name}-ours"), load(work / f"{name}-merged")
        compare(name, [first, second, second], [loss(it)[0] for it in (model, *exports)])
        if "trainable_token_indices" in options and not added:
            compare(f"{name} in transformers", [second], loss(load(work / f"{name}-ours")))


def main(work):
    torch.manual_seed(1)
    torch.set_num_threads(1)
    folder = Path(sys.argv[1]).resolve() if sys.argv[1:] else small_model(work)
    batch = prepare(work, folder)

    def load(path=folder):
        return AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)

    def loss(model):
        return [model(batch, labels=batch).loss.item()]

    model = get_peft_model(load(), LoraConfig(r=16, lora_alpha=32, target_modules="all-linear"))
    model.save_pretrained(work / "new")
    if "--sequential-head" in sys.argv[2:]:
        head = model.get_output_embeddings()
        head.forward = lambda hidden: SequentialHead.apply(hidden, head.weight)
    ours = our_losses(work, "new", folder, batch, STEPS)
    assert ours[-1] < ours[0] - 100 * TOLERANCE, ours
    theirs = list(peft_losses(model, batch))
    compare(f"{STEPS} steps, from {ours[0]:.4f} to {ours[-1]:.4f}", ours, theirs)
    in_grid = our_losses(work, "new", folder, batch, STEPS, "grid")
    compare("the same in grid", in_grid, theirs, GRID_TOLERANCE * (theirs[0] - theirs[-1]))

    neuroshard("export", work / "new-f32", work / "ours", "--format=adapter")
    compare("our adapter in PEFT", loss(PeftModel.from_pretrained(load(), work / "ours")), loss(model))
    neuroshard("export", work / "new-f32", work / "merged")
    compare("our merged model in transformers", loss(load(work / "merged")), loss(model))

    partial = LoraConfig(r=3, lora_alpha=5, use_rslora=True, init_lora_weights=False,
                         target_modules=["k_proj", "up_proj"], layers_to_transform=[1])
    model = get_peft_model(load(), partial)
    model.save_pretrained(work / "partial")
    assert abs(loss(model)[0] - ours[0]) > 10 * TOLERANCE
    compare("their rsLoRA adapter of two matrices", our_losses(work, "partial", folder, batch, 1), loss(model))
    neuroshard("export", work / "partial", work / "partial-again", "--format=adapter")
    neuroshard("export", work / "partial-f32", work / "partial-trained", "--format=adapter")
    neuroshard("export", work / "partial-f32", work / "partial-merged")
    # An export names only the last part of a local base model, which PEFT looks up from here.
    os.chdir(folder.parent)
    for loader in AutoPeftModelForCausalLM, AutoModelForCausalLM:
        for name, same in ("partial-again", model), ("partial-trained", load(work / "partial-merged")):
            compare(f"{name} in {loader.__name__}", loss(loader.from_pretrained(work / name, dtype=torch.float32)), loss(same))
    if not sys.argv[1:]:
        check_tokens_and_modules(work, folder, batch, load, loss)


with tempfile.TemporaryDirectory() as temp:
    main(Path(temp))
assert not FAILURES, FAILURES
