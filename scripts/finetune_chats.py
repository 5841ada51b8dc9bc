"""The chats of scripts/finetune-smollm.sh, and its checks. Works in the current directory."""

import json
import os
import pathlib
import random
import re
import subprocess
import sys
import tempfile

TEMPLATE = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\\n' + m.content + '<|im_end|>\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)
FORMAT = re.compile(r"Result: \[([^\]\n]+)\] Over\.")
WORDS = """apple river stone cloud tiger piano garden window candle forest bridge pencil rabbit engine castle mirror
button ladder basket island rocket violin desert carpet hammer monkey planet bottle flower doctor""".split()
CAPITALS = dict(pair.split(":") for pair in """France:Paris Italy:Rome Spain:Madrid Japan:Tokyo Egypt:Cairo Peru:Lima
Greece:Athens Norway:Oslo Cuba:Havana Kenya:Nairobi Russia:Moscow China:Beijing Germany:Berlin Poland:Warsaw
Ireland:Dublin Austria:Vienna Portugal:Lisbon Sweden:Stockholm Iran:Tehran Canada:Ottawa""".split())


def examples():
    """Distinct questions with their results, shuffled."""
    rng, found = random.Random(1), {}
    for _ in range(300):
        a, b = rng.sample(range(2, 50), 2)
        x, y, z = rng.sample(WORDS, 3)
        country = rng.choice(sorted(CAPITALS))
        found |= {
            f"What is {a} plus {b}?": a + b,
            f"Which is larger, {a} or {b}?": max(a, b),
            f"Name the last word: {x} {y} {z}": z,
            f"Reverse the order: {x} {y}": f"{y} {x}",
            f"What is the plural of {x}?": f"{x}s",
            f"What is the capital of {country}?": CAPITALS[country],
        }
    pairs = sorted(found.items())
    rng.shuffle(pairs)
    return [(question, str(result)) for question, result in pairs]


UNSEEN, SEEN = examples()[:8], examples()[8:]


def chat(question, result):
    return [{"role": "user", "content": question}, {"role": "assistant", "content": f"Result: [{result}] Over."}]


def run(*command):
    return subprocess.run(list(map(str, command)), check=True, stdout=subprocess.PIPE, text=True).stdout


def write(model):
    """Writes chats.jsonl, and the model with a chat template as hf/."""
    os.mkdir("hf")
    for file in pathlib.Path(model).iterdir():
        if file.is_file() and file.name != "chat_template.jinja":
            try:
                os.link(file.resolve(), f"hf/{file.name}")
            except OSError:
                pathlib.Path("hf", file.name).write_bytes(file.read_bytes())
    pathlib.Path("hf/chat_template.jinja").write_text(TEMPLATE)
    pathlib.Path("chats.jsonl").write_text("".join(json.dumps({"messages": chat(*it)}) + "\n" for it in SEEN))


def loss():
    print(f"{json.load(sys.stdin)['loss']:.4f}")


def ask(program, model):
    formatted = right = 0
    for question, result in UNSEEN:
        prompt = f"<|im_start|>user\n{question}<|im_end|>\n<|im_start|>assistant\n"
        said = json.loads(run(program, "generate", model, "--prompt", prompt, "--greedy", "--tokens", 12, "--json"))
        found = FORMAT.match(said["continuation"])
        formatted, right = formatted + bool(found), right + bool(found and found[1] == result)
    print(f"  format: {formatted} of {len(UNSEEN)}, right: {right}; {question} {said['continuation']!r}")


def compare(program, model, folder, seq_len):
    """Transformers tokenizes and masks the chats of some held-out sequences itself, and computes their loss."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer, count = AutoTokenizer.from_pretrained(folder), 4
    by_tokens = {}
    for messages in (chat(*it) for it in SEEN):
        tokens, prompt = (
            tokenizer.apply_chat_template(part, add_generation_prompt=len(part) == 1, return_dict=True)["input_ids"]
            for part in (messages, messages[:1])
        )
        # The newline after the end of the turn is not the assistant's.
        by_tokens[tuple(tokens)] = [-100] * len(prompt) + tokens[len(prompt) : -1] + [-100]
    inputs, labels = [], []
    for index in range(count):
        with tempfile.TemporaryDirectory() as temp:
            proof = f"{temp}/proof"
            said = run(program, "data", "prove", "chats", "--heldout", "--sequence", index, "--seq-len", seq_len, "--out", proof)
            words = run(program, "data", "check", proof, "--root", said.split()[-1], "--tokens").splitlines()[-1].split()
        tokens, row = [int(word.strip("()")) for word in words], []
        while found := [it for key, it in by_tokens.items() if key == tuple(tokens[len(row) : len(row) + len(key)])]:
            row += found[0]
        row += [-100] * (len(tokens) - len(row))
        assert row == [-100 if word[0] == "(" else int(word) for word in words], f"another mask: {words}"
        inputs.append(tokens)
        labels.append(row)
    ours = json.loads(run(program, "eval", model, "--data", "chats", "--sequences", count, "--json"))
    reference = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).eval()
    with torch.no_grad():
        theirs = reference(input_ids=torch.tensor(inputs), labels=torch.tensor(labels)).loss.item()
    print(f"  masked loss of {ours['tokens']} targets: {ours['loss']:.6f}, in transformers {theirs:.6f}")
    sys.exit(0 if abs(ours["loss"] - theirs) < 2e-5 else "FAIL: the losses differ")


{"write": write, "loss": loss, "ask": ask, "compare": compare}[sys.argv[1]](*sys.argv[2:])
