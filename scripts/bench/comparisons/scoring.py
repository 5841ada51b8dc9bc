"""`eval` on a text and on a multiple-choice task, against transformers."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from .pytorch import Mode, in_every_mode, summed_loss
from .timing import OURS, Side, Sides
from .workspace import ON_CPU, Workspace, neuroshard, seconds

CHOICES = "ABCD"
CHOICE_TOKENS = 8
BATCH_TOKENS = 1024


@dataclass(frozen=True)
class Item:
    question: str
    choices: list[str]


def transformers_text(space: Workspace, ids: Any, mode: Mode) -> Side:
    import torch

    torch.set_grad_enabled(False)
    net = mode.load(space)
    for layer in net.model.layers:
        layer.forward = mode.compile(layer.forward)
    loss = mode.compile(lambda hidden, targets: summed_loss(net, hidden, targets))

    def score(sequences: Any) -> None:
        for row in sequences:
            loss(net.model(row[None, :-1], use_cache=False).last_hidden_state[0], row[1:].clone())

    score(ids[:1])
    return lambda: ids[:, 1:].numel() / seconds(score, ids)


def text(space: Workspace, sequences: int, seq_len: int) -> Iterator[Sides]:
    import torch

    file = space.temp / "text.txt"
    passage = space.passage((sequences + 1) * seq_len)
    file.write_text(passage, encoding="utf-8")
    ids = torch.tensor(space.tokenizer.encode(passage)).unfold(0, seq_len + 1, seq_len)[:sequences]
    command = ["eval", space.model, file, "--seq-len", seq_len, "--sequences", sequences, *ON_CPU]
    sides: Sides = {OURS: lambda: sequences * seq_len / seconds(neuroshard, *command)}
    yield sides | in_every_mode("transformers", lambda mode: transformers_text(space, ids, mode))


def log_likelihoods(space: Workspace, net: Any, items: list[Item]) -> Any:
    """Of all choices. Each context is computed once, and its keys and values serve its choices."""
    import torch

    contexts = space.tokenizer([f"Question: {item.question}\nAnswer:" for item in items], padding=True,
                               padding_side="left", return_tensors="pt")
    endings = space.tokenizer([f" {choice}" for item in items for choice in item.choices], padding=True,
                              padding_side="right", return_tensors="pt")
    first = net(**contexts, logits_to_keep=1, use_cache=True)
    first.cache.batch_repeat_interleave(len(CHOICES))
    mask = torch.cat([contexts.attention_mask.repeat_interleave(len(CHOICES), 0), endings.attention_mask[:, :-1]], 1)
    rest = net(endings.input_ids[:, :-1], attention_mask=mask, cache=first.cache)
    logits = torch.cat([first.logits.repeat_interleave(len(CHOICES), 0), rest.logits], 1).float()
    return (logits.log_softmax(-1).gather(2, endings.input_ids[..., None])[..., 0] * endings.attention_mask).sum(1)


def transformers_choices(space: Workspace, batches: list[list[Item]], mode: Mode) -> Side:
    import torch

    torch.set_grad_enabled(False)
    net = mode.load(space)
    # With a growing KV cache, attention would be compiled again for each layer.
    for layer in net.model.layers:
        for part in layer.input_layernorm, layer.post_attention_layernorm, layer.mlp:
            part.forward = mode.compile(part.forward, is_dynamic=True)

    def score() -> None:
        for batch in batches:
            log_likelihoods(space, net, batch)

    log_likelihoods(space, net, batches[0])
    return lambda: sum(map(len, batches)) / seconds(score)


def choices(space: Workspace, count: int, context_tokens: int) -> Iterator[Sides]:
    items = [Item(space.passage(context_tokens).strip(), [space.passage(CHOICE_TOKENS).strip() for _ in CHOICES])
             for _ in range(count)]
    records = ({"question": item.question, "choices": {"text": item.choices, "label": list(CHOICES)}, "answerKey": "A"}
               for item in items)
    file = space.temp / "task.jsonl"
    file.write_text("".join(json.dumps(record) + "\n" for record in records))
    size = max(1, BATCH_TOKENS // context_tokens)
    batches = [items[start:start + size] for start in range(0, count, size)]
    sides: Sides = {OURS: lambda: count / seconds(neuroshard, "eval", space.model, file, *ON_CPU)}
    yield sides | in_every_mode("transformers", lambda mode: transformers_choices(space, batches, mode))
