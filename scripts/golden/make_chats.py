"""Writes tests/golden/chat/: a tokenizer, and transformers' encoding of prompts and chats with each template there."""

import json
import pathlib

from jinja2 import TemplateError
from tokenizers import AddedToken, Tokenizer, decoders, models, pre_tokenizers, processors, trainers
from transformers import PreTrainedTokenizerFast

FOLDER = pathlib.Path(__file__).parents[2] / "tests/golden/chat"
PROMPTS = ["", "the answer", "<|start|>user<|end|><|end|> a <|en", "a  <|mask|>  b<|bos|>", "<think>é 日本</think>"]
CHATS = [
    [("user", "the question"), ("assistant", "the answer")],
    [("system", " be \"kind\"\n"), ("user", "\né 日本 😀 {{ 1 }}"), ("assistant", "<think>so</think> one"),
     ("user", "one"), ("assistant", "<think>no</think>two\n")],
    [("user", "user"), ("user", "assistant"), ("assistant", "assistant")],
]
TOOLS = [{"type": "function", "function": {"name": "add", "description": "a < b & é", "parameters": {
    "type": "object", "properties": {"a": {"type": "number", "default": 1.5}}, "required": []}}}]
TOOL_CHAT = [
    {"role": "user", "name": "Ann", "content": [{"type": "text", "text": "one"}, {"type": "text", "text": "two"}]},
    {"role": "assistant", "content": None, "thinking": "so", "tool_calls": [{"type": "function", "function": {
        "arguments": {"z": [1e-5, 2.0, 1e16], "name": None, "a": {"type": True, "b": "é<"}}, "name": "add"}}]},
    {"tool_call_id": "1", "content": "3", "role": "tool"},
    {"role": "assistant", "content": "three"},
]

inner = Tokenizer(models.BPE())
inner.pre_tokenizer, inner.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
special = ["<|bos|>", "<|eos|>", "<|start|>", "<|end|>", AddedToken("<|mask|>", lstrip=True, rstrip=True, special=True)]
trainer = trainers.BpeTrainer(vocab_size=290, special_tokens=special, show_progress=False,
                              initial_alphabet=pre_tokenizers.ByteLevel.alphabet())
inner.train_from_iterator(["the user has the question\n\n", "assistant answer\n\n", "system"], trainer)
inner.add_tokens(["<think>", "</think>"])
inner.post_processor = processors.TemplateProcessing(single="<|bos|> $A", special_tokens=[("<|bos|>", 0)])
inner.save(str(FOLDER / "tokenizer.json"), pretty=False)
tokenizer = PreTrainedTokenizerFast(tokenizer_object=inner, bos_token="<|bos|>", eos_token="<|eos|>")

lines = [{"text": text, "tokens": tokenizer(text).input_ids,
          "split": tokenizer(text, split_special_tokens=True).input_ids} for text in PROMPTS]
for file in sorted(FOLDER.glob("*.jinja")):
    plain = [[{"role": role, "content": content} for role, content in chat] for chat in CHATS]
    for messages in [TOOL_CHAT] if file.stem == "tools" else plain:
        line = {"template": file.name, "messages": messages}

        def apply(messages, **options):
            return tokenizer.apply_chat_template(messages, chat_template=file.read_text(), return_dict=True,
                                                 split_special_tokens=False, **options)

        try:
            whole = apply(messages, return_assistant_tokens_mask=True)
            line |= {"tokens": whole["input_ids"], "mask": whole["assistant_masks"],
                     "prompt": apply(messages[:-1], add_generation_prompt=True)["input_ids"], "tools": TOOLS,
                     "with_tools": apply(messages[:-1], add_generation_prompt=True, tools=TOOLS)["input_ids"]}
        except TemplateError as error:
            line["error"] = str(error)
        lines.append(line)
(FOLDER / "expected.jsonl").write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines))
