"""LoRA on chats, per real token, against PEFT."""

import itertools
import json
from collections.abc import Iterator
from typing import Any

from .pytorch import Mode, in_every_mode, optimizer_step, summed_loss
from .timing import OURS, Side, Sides
from .training import our_steps
from .workspace import Workspace, neuroshard, seconds

RANK = 16
CHATS = 200

Chat = list[dict[str, str]]


def encode(space: Workspace, chat: Chat) -> tuple[Any, Any]:
    """A chat's tokens, and the positions of those in its answers."""
    import torch

    def tokens(messages: Chat, is_open: bool = False) -> Any:
        return space.tokenizer.apply_chat_template(messages, add_generation_prompt=is_open, return_dict=False)

    answers = (range(len(tokens(chat[:at], True)), len(tokens(chat[:at + 1]))) for at in range(1, len(chat), 2))
    return torch.tensor(tokens(chat)), torch.tensor([position for answer in answers for position in answer])


def peft_steps(space: Workspace, chats: list[Chat], seq_len: int, mode: Mode) -> Side:
    """One chat at a time, so PEFT has no padding, no attention between chats, and logits only for answers."""
    from peft import LoraConfig, get_peft_model

    net = mode.load(space).train()
    get_peft_model(net, LoraConfig(r=RANK, lora_alpha=2 * RANK, target_modules="all-linear"))
    update = optimizer_step(net)
    # The first layer's input needs no gradient, which would cost a second compilation.
    for layer in net.model.layers[1:]:
        layer.forward = mode.compile(layer.forward, is_dynamic=True)
    loss = mode.compile(lambda hidden, targets: summed_loss(net, hidden, targets), is_dynamic=True)
    encoded = (encode(space, chat) for chat in itertools.cycle(chats))

    def step(batch: list[tuple[Any, Any]]) -> None:
        for ids, answers in batch:
            hidden = net.model(ids[None], use_cache=False).last_hidden_state[0]
            (loss(hidden[answers - 1], ids[answers]) / len(answers)).backward()
        update()

    def measure() -> float:
        batch = [next(encoded)]
        while (tokens := sum(len(ids) for ids, _ in batch)) < 0.8 * seq_len:
            batch.append(next(encoded))
        return tokens / seconds(step, batch)

    step([next(encoded)])
    return measure


def lora(space: Workspace, turns: int, seq_len: int) -> Iterator[Sides]:
    roles = ["user", "assistant"] * turns
    chats = [[{"role": role, "content": next(space.paragraphs)} for role in roles] for _ in range(CHATS)]
    file = space.temp / "chats.jsonl"
    file.write_text("".join(json.dumps({"messages": chat}) + "\n" for chat in chats))
    data = space.temp / "data"
    neuroshard("prepare", file, "--out", data, "--tokenizer", space.model, "--seq-len", seq_len)
    ours = our_steps(space, 1, data, "--from", space.model, "--lora", RANK, "--seq-len", seq_len, "--batch", 1)
    yield {OURS: ours} | in_every_mode("PEFT", lambda mode: peft_steps(space, chats, seq_len, mode))
