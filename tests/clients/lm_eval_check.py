"""Runs lm-evaluation-harness against `neuroshard serve`, and with its `hf` backend on the same weights. Multiple
choice, rolling log-likelihood and generation must give the same results. So must `neuroshard eval` on
multiple-choice tasks. Then tries OpenAI's client.

    scripts/test.sh lm-eval
    target/tools/bin/clients-python tests/clients/lm_eval_check.py [HF_DIRECTORY]

Without a directory, it trains and exports a tiny model. Nothing is downloaded.
"""

import json
import math
import os
import sys
import tempfile
from pathlib import Path

TEMP = tempfile.TemporaryDirectory()
WORK = Path(TEMP.name)
os.environ.update(HF_HOME=str(WORK / "cache"), HF_HUB_OFFLINE="1", HF_DATASETS_OFFLINE="1",
                  TOKENIZERS_PARALLELISM="false", OMP_NUM_THREADS="1", no_proxy="127.0.0.1")

import lm_eval
import openai
import yaml
from lm_eval.tasks import TaskManager

from choices_check import check_choices
from program import CORPUS, PROGRAM, neuroshard, server, settings
from tool_calls_check import check_tool_calls

# Tokens per window. local-completions keeps two of its `max_length` in reserve.
WINDOW = 128


def export_tiny_model():
    (WORK / "text.txt").write_text(CORPUS)
    neuroshard("prepare", WORK / "text.txt", "--out", WORK / "data", "--vocab-size", 400)
    neuroshard("train", "--out", WORK / "run", *settings(
        f"data.dir={WORK}/data numerics.profile=f32 model.layers=1 model.width=32 model.heads=2 model.kv_heads=1 "
        "model.ffn=64 model.vocab=400 train.steps=40 train.seq_len=64 train.batch_sequences=2 train.eval_every=0 "
        "train.eval_sequences=1"))
    neuroshard("export", WORK / "run", WORK / "hf")
    return str(WORK / "hf")


def write_tasks():
    """Writes a YAML file and JSON lines for each task, and returns their names."""
    words = CORPUS.split()
    span = lambda start, count: " ".join(words[start : start + count])
    questions = [
        {"text": span(i, 4 + i % 7), "choices": [span(i + 4 + i % 7 + j, 1 + i % 2) for j in (0, 9, 30)]}
        for i in range(0, 400, 25)
    ]
    # The first two take several windows.
    pages = [{"text": span(0, 150)}, {"text": span(300, 120)}, {"text": "é 日本 😀 12,345."}]
    ask = {"doc_to_text": "{{text}}", "doc_to_target": " {{choices[0]}}"}
    generate = {"until": ["\n\n", "?", ";", "Q:", "tests"], "max_gen_toks": 16, "do_sample": False}
    tasks = {
        "choice": (questions, "multiple_choice", {**ask, "doc_to_choice": "choices", "doc_to_target": 0}),
        "cloze": (questions, "loglikelihood", ask),
        "rolling": (pages, "loglikelihood_rolling", {"doc_to_text": "", "doc_to_target": "{{text}}"}),
        "generate": (questions[:8], "generate_until", {**ask, "generation_kwargs": generate}),
        "penalty": (
            questions[:8],
            "generate_until",
            {**ask, "generation_kwargs": {**generate, "repetition_penalty": 1.3}},
        ),
    }
    for name, (records, kind, options) in tasks.items():
        data = WORK / f"{name}.jsonl"
        data.write_text("".join(json.dumps(record) + "\n" for record in records))
        source = {"dataset_path": "json", "dataset_kwargs": {"data_files": {"test": str(data)}}}
        task = {"task": name, "test_split": "test", "output_type": kind, **source, **options}
        (WORK / f"{name}.yaml").write_text(yaml.safe_dump(task))
    return list(tasks)


def leaves(value):
    return [leaf for item in value for leaf in leaves(item)] if isinstance(value, (list, tuple)) else [value]


def agree(ours, theirs):
    return math.isclose(ours, theirs, rel_tol=1e-4, abs_tol=1e-4) if isinstance(ours, float) else ours == theirs


def compare_backends(url, folder):
    tasks, manager = write_tasks(), TaskManager(include_path=str(WORK), include_defaults=False)
    run = lambda model, args, **more: lm_eval.simple_evaluate(
        model, args, tasks=tasks, task_manager=manager, batch_size=4, bootstrap_iters=0, **more
    )
    served = {"model": "model", "base_url": f"{url}/completions", "tokenizer": folder, "add_bos_token": True}
    ours = run("local-completions", {**served, "max_length": WINDOW + 2})
    theirs = run("hf", {"pretrained": folder, "dtype": "float32", "max_length": WINDOW}, device="cpu")
    for task in tasks:
        answers = (leaves([sample["resps"] for sample in it["samples"][task]]) for it in (ours, theirs))
        pairs = list(zip(*answers, strict=True))
        wrong = [pair for pair in pairs if not agree(*pair)]
        assert not wrong, f"{task}: (serve, hf) differ: {wrong}"
        assert any(value for value, _ in pairs), f"{task}: all results are empty"
        error = max((abs(a - b) for a, b in pairs if isinstance(a, float)), default=0)
        print(f"{task}: {len(pairs)} values agree, largest difference {error:.1e}")
        for metric, score in ours["results"][task].items():
            if metric.endswith(",none") and "stderr" not in metric:
                want = theirs["results"][task][metric]
                print(f"  {metric.removesuffix(',none')}: serve {score:.6g}, hf {want:.6g}")
                assert agree(float(score), float(want)), f"{task}: {metric}"
    texts = [[sample["resps"] for sample in ours["samples"][task]] for task in ("generate", "penalty")]
    assert texts[0] != texts[1], "the penalty had no effect, so it was not compared"


def try_client(url):
    """Saves two responses for an audit."""
    client = openai.OpenAI(base_url=url, api_key="none", max_retries=0, _strict_response_validation=True)
    chat = {
        "model": "model",
        "messages": [{"role": "developer", "content": "Be brief."}, {"role": "user", "content": "Run the"}],
        "tools": [{"type": "function", "function": {"name": "clock"}}],
        "max_completion_tokens": 8,
        "seed": 1,
        "frequency_penalty": 0.5,
        "logit_bias": {"9": -100},
        "logprobs": True,
        "top_logprobs": 2,
        "extra_body": {"min_p": 0.05, "top_k": -1},
    }
    whole = client.chat.completions.create(**chat)
    chunks = [chunk.choices[0] for chunk in client.chat.completions.create(**chat, stream=True)]
    assert "".join(chunk.delta.content or "" for chunk in chunks) == whole.choices[0].message.content
    scores = [score for chunk in chunks if chunk.logprobs for score in chunk.logprobs.content]
    assert scores and scores == whole.choices[0].logprobs.content
    text = client.completions.create(model="model", prompt=["Run", "A test"], logprobs=2, presence_penalty=1)
    for name, response in (("chat", whole), ("text", text)):
        (WORK / f"response-{name}.json").write_text(response.model_dump_json())
    for change, code in (
        ({"model": "gpt-4"}, "model_not_found"),
        ({"messages": [{"role": "user", "content": "a b " * 500}]}, "context_length_exceeded"),
        ({"modalities": ["audio"]}, "unsupported_parameter"),
    ):
        try:
            client.chat.completions.create(**{**chat, **change})
            raise AssertionError(f"no {code}")
        except openai.APIStatusError as error:
            assert error.code == code, error
    print(f"openai {openai.__version__}: completions, chats, streams and error codes")


def main():
    folder = sys.argv[1] if len(sys.argv) > 1 else export_tiny_model()
    options = ("--name=model", "--address=127.0.0.1:0", "--context=256")
    with server(PROGRAM, "serve", folder, "--set=numerics.profile=f32", *options) as origin:
        compare_backends(f"{origin}/v1", folder)
    check_choices(folder, WORK / "choices", CORPUS, 6, 40, ["jsonl", "csv", "parquet"])
    # Only completions in grid can be audited.
    with server(PROGRAM, "serve", folder, *options) as origin:
        try_client(f"{origin}/v1")
    for name in ("chat", "text"):
        neuroshard("audit", WORK / f"response-{name}.json", "--model", folder)
    check_tool_calls()
    print("all agree")


with TEMP:
    main()
