"""The peers of LoRA, scoring and serving: PEFT and transformers, in bf16."""

import json
from pathlib import Path
from typing import Any

from comparisons.pytorch import optimizer_step, summed_loss
from comparisons.server import SAMPLING
from comparisons.serving import FREE_TEMPERATURE
from comparisons.timing import Side
from peers import Shape

from .torch_steps import Device, batches

LORA_RANK = 16
CHOICES_PER_BATCH = 256


def load(model: Path, device: Device) -> Any:
    import torch
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(model, dtype=torch.bfloat16).to(device.kind)


def compiled_loss(net: Any, device: Device) -> Any:
    """A function from inputs and targets to the mean loss. All layers share one compilation."""
    for layer in net.model.layers:
        layer.forward = device.compile(layer.forward)
    loss = device.compile(lambda hidden, targets: summed_loss(net, hidden, targets) / len(targets))
    return lambda x, y: loss(net.model(x, use_cache=False).last_hidden_state.flatten(0, 1), y.flatten())


def peft_steps(model: Path, dataset: Path, shape: Shape, device: Device) -> Side:
    import torch
    from peft import LoraConfig, get_peft_model

    net = load(model, device).train()
    get_peft_model(net, LoraConfig(r=LORA_RANK, lora_alpha=2 * LORA_RANK, target_modules="all-linear"))
    # Otherwise the first layer would need a compilation of its own.
    net.enable_input_require_grads()
    update = optimizer_step(net)
    loss = compiled_loss(net, device)
    data = batches(dataset, shape, device)

    def step() -> None:
        with torch.autocast(device.kind, torch.bfloat16):
            mean = loss(*next(data))
        mean.backward()
        update()

    step()
    return lambda: shape.sequences * shape.seq_len / device.sustained_s(step)


def transformers_text(model: Path, dataset: Path, shape: Shape, device: Device) -> Side:
    import torch

    torch.set_grad_enabled(False)
    loss = compiled_loss(load(model, device), device)
    data = batches(dataset, shape, device)
    loss(*next(data))
    return lambda: shape.sequences * shape.seq_len / device.sustained_s(lambda: loss(*next(data)))


def transformers_choices(model: Path, task: Path, device: Device) -> Side:
    """Each choice follows its own copy of the question, as in lm-evaluation-harness."""
    import torch
    from transformers import AutoTokenizer

    torch.set_grad_enabled(False)
    net = load(model, device)
    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.pad_token = tokenizer.eos_token
    items = [json.loads(line) for line in task.read_text().splitlines()]
    texts = [f"Question: {item['question']}\nAnswer: {choice}" for item in items for choice in item["choices"]["text"]]

    def score() -> None:
        by_length = sorted(texts, key=len)
        for start in range(0, len(texts), CHOICES_PER_BATCH):
            batch = tokenizer(by_length[start:start + CHOICES_PER_BATCH], padding=True, return_tensors="pt")
            ids = batch.input_ids.to(device.kind)
            net(ids[:, :-1], use_cache=False).logits.log_softmax(-1).gather(2, ids[:, 1:, None])

    score()
    return lambda: len(items) / device.seconds(score)


def transformers_generate(model: Path, streams: int, prompt_tokens: int, tokens: int, device: Device) -> Side:
    """One batch, without a server. With a static cache, transformers compiles the step and replays it as a graph."""
    import torch

    net = load(model, device)

    def generate() -> None:
        prompts = torch.randint(net.config.vocab_size, (streams, prompt_tokens), device=device.kind)
        net.generate(prompts, attention_mask=torch.ones_like(prompts), min_new_tokens=tokens, max_new_tokens=tokens,
                     do_sample=True, temperature=FREE_TEMPERATURE, top_k=SAMPLING["top_k"], top_p=SAMPLING["top_p"],
                     cache_implementation="static", pad_token_id=0)

    for _ in range(2):
        generate()
    return lambda: streams * tokens / device.seconds(generate)
