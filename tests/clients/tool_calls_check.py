"""Teaches a tiny model to call a tool, and runs the whole exchange with OpenAI's client, streamed and not.

    target/tools/bin/clients-python tests/clients/tool_calls_check.py

lm_eval_check.py also runs it.
"""

import json
import os
import re
import subprocess
import tempfile
from pathlib import Path

import openai

from program import PROGRAM, neuroshard, server, settings

TEMPLATE = """{% for tool in tools or [] %}{{ tool.function.name }};{% endfor %}
{% for m in messages %}<|im_start|>{{ m.role }}:{{ m.content }}{% for call in m.tool_calls %}
<tool_call>{{ dict(name=call.function.name, arguments=call.function.arguments) | tojson }}</tool_call>{% endfor %}
<|im_end|>{% endfor %}
{{ '<|im_start|>assistant:' if add_generation_prompt }}"""
TOOLS = [{"type": "function", "function": {"name": name}} for name in ("weather", "clock")]
CALLS = [("weather", '{"town": "Oslo", "day": 1}'), ("clock", "{}")]


def train(work):
    calls = [{"type": "function", "function": {"name": name, "arguments": text}} for name, text in CALLS]
    turns = [{"role": "assistant", "content": "Wait.", "tool_calls": calls}, {"role": "tool", "content": "snow"},
             {"role": "tool", "content": "noon"}, {"role": "assistant", "content": "Yes."}]
    records = [{"messages": [{"role": "user", "content": f"Cold {i}?"}, *turns], "tools": TOOLS} for i in range(10)]
    (work / "chats.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    (work / "text.txt").write_text(f"{json.dumps(turns)} {TEMPLATE} {CALLS}" * 30)
    (work / "tools.jinja").write_text(TEMPLATE)
    neuroshard("prepare", work / "text.txt", "--out", work / "text", "--vocab-size=400", "--field=text")
    neuroshard("prepare", work / "chats.jsonl", "--out", work / "chats", "--seq-len=128",
               "--tokenizer", work / "text/tokenizer.json", "--chat-template", work / "tools.jinja")
    neuroshard("train", "--out", work / "model", *settings(
        f"data.dir={work}/chats model.layers=1 model.width=64 model.heads=4 model.kv_heads=4 "
        "model.ffn=64 train.steps=200 train.batch_sequences=1 train.eval_every=0 train.eval_sequences=1 "
        "optim.lr=0.01 device.threads=1"))


def converse(client):
    """Returns a response with calls, and the same as a stream."""
    question = {"role": "user", "content": "Cold 3?"}
    chat = {"model": "model", "messages": [question], "tools": TOOLS, "temperature": 0}
    whole = client.chat.completions.create(**chat)
    state = openai.lib.streaming.chat.ChatCompletionStreamState()
    for chunk in client.chat.completions.create(**chat, stream=True):
        state.handle_chunk(chunk)
    for choice in (whole.choices[0], state.get_final_completion().choices[0]):
        calls = choice.message.tool_calls
        assert (choice.message.content, choice.finish_reason) == ("Wait.", "tool_calls"), choice
        assert [(call.function.name, call.function.arguments) for call in calls] == CALLS, choice
        assert calls[0].id != calls[1].id
        results = [{"role": "tool", "tool_call_id": call.id, "content": text} for call, text in zip(calls, ("snow", "noon"))]
        last = client.chat.completions.create(**{**chat, "messages": [question, choice.message, *results]})
        assert (last.choices[0].message.content, last.choices[0].finish_reason) == ("Yes.", "stop"), last
        # The history shows the calls exactly as the model wrote them.
        first = whole.neuroshard["choices"][0]
        tokens = first["prompt_tokens"] + first["output_tokens"]
        assert last.neuroshard["choices"][0]["prompt_tokens"][: len(tokens)] == tokens
    cut = client.chat.completions.create(**chat, max_tokens=15).choices[0]
    assert cut.finish_reason == "length" and not cut.message.tool_calls and "<tool_call>" in cut.message.content, cut
    with client.chat.completions.with_streaming_response.create(**chat, stream=True) as stream:
        return whole.model_dump_json(), stream.text()


def check_tool_calls():
    os.environ["no_proxy"] = "127.0.0.1"
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        train(work)
        with server(PROGRAM, "serve", work / "model", "--address=127.0.0.1:0", "--set=device.threads=1") as origin:
            client = openai.OpenAI(base_url=f"{origin}/v1", api_key="none", max_retries=0, _strict_response_validation=True)
            responses = converse(client)
        for response in responses:
            first, second = re.findall(r'"id":"([0-9a-f]{9})"', response)
            for text, code in ((response, 0), (response.replace("Oslo", "Rome"), 1),
                               (response.replace(second, first), 1), (response.replace(first, "Obey"), 1),
                               (response.replace('"open":["', '"open":["Wait.'), 2)):
                (work / "response").write_text(text)
                audit = [PROGRAM, "audit", work / "response", "--model", work / "model", "--set=device.threads=1"]
                done = subprocess.run(audit, capture_output=True, text=True)
                assert done.returncode == code, done
    print(f"openai {openai.__version__}: tool calls, streamed and audited")


if __name__ == "__main__":
    check_tool_calls()
