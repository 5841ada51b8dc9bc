"""The chats of scripts/studies/finetune-smollm.sh, and its checks. Works in the current directory."""

import json
import pathlib
import random
import re
import sys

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


UNSEEN, SEEN = examples()[:24], examples()[24:]
ASKED = UNSEEN[:12]


def chat(question, result):
    return [{"role": "user", "content": question}, {"role": "assistant", "content": f"Result: [{result}] Over."}]


def load(path):
    return json.loads(pathlib.Path(path).read_text())


def write():
    """Writes the chats into raw/, and the questions to ask."""
    pathlib.Path("raw").mkdir()
    for split, pairs in ("train", SEEN), ("validation", UNSEEN):
        lines = (json.dumps({"messages": chat(*pair)}) + "\n" for pair in pairs)
        pathlib.Path(f"raw/{split}.jsonl").write_text("".join(lines))
    pathlib.Path("questions").write_text("".join(f"{question}\n" for question, _ in ASKED))


def losses(of_chats, of_text):
    print(f"  masked loss {load(of_chats)['loss']:.4f}, text loss {load(of_text)['loss']:.4f}")


def judge(path):
    """Fails if more than one of the replies in `path` is not exactly in the format."""
    replies = [json.loads(line)["continuation"] for line in pathlib.Path(path).read_text().splitlines()]
    found = [FORMAT.match(reply) for reply in replies]
    ended = sum(bool(FORMAT.fullmatch(reply)) for reply in replies)
    right = sum(bool(match) and match[1] == result for match, (_, result) in zip(found, ASKED, strict=True))
    print(f"  of {len(ASKED)} replies, {sum(map(bool, found))} have the format, {ended} end there, {right} are right")
    print(f"  {ASKED[0][0]} -> {replies[0]!r}")
    sys.exit(ended < len(ASKED) - 1)


def compare(path, folder):
    """Transformers renders and masks the unseen chats itself, and scores each in a row of its own."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    ours, tokenizer = load(path), AutoTokenizer.from_pretrained(folder)
    block, inputs, labels = ours["seq_len"] + 1, [], []
    for messages in (chat(*pair) for pair in UNSEEN):
        tokens, prompt = (
            tokenizer.apply_chat_template(part, add_generation_prompt=len(part) == 1, return_dict=True)["input_ids"]
            for part in (messages, messages[:1])
        )
        inputs.append(tokens)
        # The newline after the end of the turn is not the assistant's.
        labels.append([-100] * len(prompt) + tokens[len(prompt) : -1] + [-100])
    inputs = torch.tensor([row + [0] * (block - len(row)) for row in inputs])
    labels = torch.tensor([row + [-100] * (block - len(row)) for row in labels])
    reference = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).eval()
    with torch.no_grad():
        loss, targets = reference(input_ids=inputs, labels=labels).loss.item(), int((labels >= 0).sum())
    print(f"  masked loss {ours['loss']:.6f} on {ours['tokens']} targets; in transformers {loss:.6f} on {targets}")
    sys.exit(not (abs(ours["loss"] - loss) < 2e-5 and ours["tokens"] == targets))


{"write": write, "losses": losses, "judge": judge, "compare": compare}[sys.argv[1]](*sys.argv[2:])
