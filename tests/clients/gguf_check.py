"""Compares GGUF exports in llama.cpp's server with `neuroshard serve`: tokens, chat prompts, greedy text and
log-probabilities, for every architecture and data type.

    scripts/test.sh gguf
    PATH=target/tools/bin:$PATH python3 tests/clients/gguf_check.py [HF_DIRECTORY...]

Each directory, such as SmolLM2-135M, is imported and compared too.
"""

import array
import contextlib
import json
import math
import pathlib
import random
import re
import sys
import tempfile
import urllib.error
import urllib.request

from program import CORPUS, PROGRAM, run, server

PROMPTS = ["The weights are", "A sum of"]
# A Hugging Face directory computes in grid by default.
F32 = "--set=numerics.profile=f32"
# Words with combining marks, in Hindi, Tamil, Thai and Vietnamese, and marks that follow no letter.
MARKS = ["किताबें हिंदी में।", "தமிழ் ที่นี่", "Vie\u0323\u0302t, \u0301a 1\u20e3 \u2764\ufe0f!"]
TEXTS = ["é 日本 😀 it's 12,345.67, I'LL", "  two  spaces\t\r\n\n\n x ", "a<|endoftext|><|im_start|> b<|im_", "x = f(1024)**2 # ¿qué?", *MARKS]
CHAT = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "What is a cat?"}]
SMALL = ("numerics.profile=f32 model.layers=2 model.width=64 model.heads=4 model.kv_heads=2 model.ffn=64 "
         "train.seq_len=64 train.batch_sequences=2 train.eval_sequences=2")
YARN = "model.rope_type=yarn model.rope_factor=4 model.rope_original_positions=32"
ARCHITECTURES = {
    "llama": "model.tied=true model.head_dim=32 model.vocab=608",
    "llama3": "model.rope_factor=8 model.rope_original_positions=32",
    "linear": "model.rope_factor=4",
    "yarn": f"{YARN} model.rope_attention_factor=0.9 model.qk_norm=true",
    "yarn-ramp": f"{YARN} model.rope_high_freq_factor=4 model.rope_truncate=false",
    "qwen2": "model.qkv_bias=true",
    "qwen3": "model.qk_norm=true model.head_dim=32",
}
# The largest difference in a log-probability. llama.cpp also rounds activations to the type of the weights.
TOLERANCE = {"f32": 0.002, "f16": 0.05, "bf16": 0.5, "q8_0": 1.5}


def train(name, settings, *args):
    run(PROGRAM, "train", "--out", temp / name, *args, *(f"--set={it}" for it in settings.split()))


@contextlib.contextmanager
def client(*args):
    """Starts a server, and yields a function that posts to it."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with server(*args) as origin:

        def post(path, **body):
            request = urllib.request.Request(origin + path, json.dumps(body).encode(), {"Content-Type": "application/json"})
            try:
                return json.load(opener.open(request, timeout=600))
            except urllib.error.HTTPError as error:
                sys.exit(f"{args[0]} {path} {body}: {error.read()}")

        yield post


def ours(model, has_template):
    """The tokens of the texts, and for each prompt its tokens, greedy text and next log-probabilities."""
    with client(PROGRAM, "serve", model, F32, "--name=m", "--address=127.0.0.1:0") as post:
        ask = lambda path, **body: post(path, model="m", temperature=0, **body)
        read = lambda reply: reply["neuroshard"]["choices"][0]["prompt_tokens"]
        texts = [read(ask("/v1/completions", prompt=text, max_tokens=1)) for text in TEXTS]
        replies = [ask("/v1/completions", prompt=text, max_tokens=16) for text in PROMPTS]
        if has_template:
            replies.append(ask("/v1/chat/completions", messages=CHAT, max_tokens=16))
    prompts = []
    for reply in replies:
        tokens, choice = read(reply), reply["choices"][0]
        logits = json.loads(run(PROGRAM, "eval", model, "--logits", ",".join(map(str, tokens)), F32))["logits"][-1]
        total = math.log(sum(map(math.exp, logits)))
        prompts.append((tokens, choice.get("message", {}).get("content", choice.get("text")), [x - total for x in logits]))
    return texts, prompts


def compare(model, dtypes, has_template=False, has_text=True):
    """`has_text` is false for random weights, which write invalid UTF-8."""
    name = model.name
    texts, prompts = ours(model, has_template)
    for dtype in dtypes:
        file = temp / f"{name}-{dtype}.gguf"
        run(PROGRAM, "export", model, file, "--dtype", "master" if dtype == "f32" else dtype)
        with client("llama-server", "-m", file, "--port", 0, "-t", 1, "-c", 256, "-np", 1, "-ngl", 0, "-fa", "off",
                    "-ctk", "f32", "-ctv", "f32", "--no-warmup", "--special") as post:
            tokenize = lambda text: post("/tokenize", content=text, add_special=True)["tokens"]
            assert list(map(tokenize, TEXTS)) == texts, (name, list(map(tokenize, TEXTS)), texts)
            written = PROMPTS + ([post("/apply-template", messages=CHAT)["prompt"]] if has_template else [])
            worst, same = 0, 0
            for prompt, (tokens, text, logprobs) in zip(written, prompts):
                assert tokenize(prompt) == tokens, (name, prompt, tokenize(prompt), tokens)
                # The bias makes it choose a whole character, without which it reports no probabilities.
                reply = post("/completion", prompt=tokens, temperature=0, n_predict=1, n_probs=10, logit_bias=[["a", 99]])
                worst = max(worst, *(abs(it["logprob"] - logprobs[it["id"]]) for it in reply["completion_probabilities"][0]["top_logprobs"]))
                if has_text:
                    reply = post("/completion", prompt=tokens, temperature=0, n_predict=16)
                    theirs = re.sub(r"<\|\w+\|>$", "", reply["content"]) if reply["stop_type"] == "eos" else reply["content"]
                    same += theirs == text
                    assert theirs == text or dtype in ("bf16", "q8_0"), (name, dtype, prompt, theirs, text)
        greedy = f", {same} of {len(prompts)} greedy texts equal, as {prompts[-1][1]!r}" if has_text else ""
        print(f"{name} {dtype}: same tokens, log-probabilities within {worst:.1e}{greedy}", flush=True)
        assert worst < TOLERANCE[dtype]
        if dtype != "f32":
            run("llama-quantize", "--pure", temp / f"{name}-f32.gguf", temp / "theirs.gguf", dtype, 1)
            assert tensor_hashes(temp / "theirs.gguf") == tensor_hashes(file) != [], "other bytes than llama-quantize's"


def randomize(file):
    """Large random weights: with initial ones, attention is nearly uniform and biases are zero."""
    data = file.read_bytes()
    start = 8 + int.from_bytes(data[:8], "little")
    generator = random.Random(1)
    file.write_bytes(data[:start] + array.array("f", (generator.gauss(0, 0.5) for _ in range((len(data) - start) // 4))).tobytes())


def tensor_hashes(file):
    return sorted((it.rsplit(":", 1)[1], it.split()[1]) for it in run("llama-gguf-hash", file).splitlines() if ":" in it)


with tempfile.TemporaryDirectory() as directory:
    temp = pathlib.Path(directory)
    # In ASCII, since llama.cpp's server fails on a text that ends within a character.
    (temp / "text.txt").write_text(CORPUS, encoding="ascii")
    run(PROGRAM, "prepare", temp / "text.txt", "--out", temp / "text", "--vocab-size=600")
    train("base", f"{SMALL} train.steps=10 data.dir={temp}/text")
    chat = "".join(f"<|im_start|>{it['role']}\n{it['content']}<|im_end|>\n" for it in CHAT + [{"role": "assistant", "content": "A pet."}])
    (temp / "chats.txt").write_text(chat * 200)
    run(PROGRAM, "prepare", temp / "chats.txt", "--out", temp / "chats", "--tokenizer", temp / "text/tokenizer.json",
        "--chat-template=chatml", "--field=text")
    train("chat", f"train.steps=100 optim.lr=0.01 data.dir={temp}/chats", "--from", temp / "base")
    compare(temp / "chat", TOLERANCE, has_template=True)

    # Only a vocabulary that has merged the marks shows where llama.cpp splits words.
    marked = "".join(f"{number} {text}\n" for number in range(100) for text in MARKS)
    (temp / "marks.txt").write_text(CORPUS + marked, encoding="utf-8")
    run(PROGRAM, "prepare", temp / "marks.txt", "--out", temp / "marks", "--vocab-size=600")
    for name, settings in ARCHITECTURES.items():
        train(f"new-{name}", f"{SMALL} train.steps=1 data.dir={temp}/marks {settings}")
        run(PROGRAM, "export", temp / f"new-{name}", temp / f"hf-{name}")
        randomize(temp / f"hf-{name}/model.safetensors")
        compare(temp / f"hf-{name}", ["f32"], has_text=False)

    for folder in map(pathlib.Path, sys.argv[1:]):
        has_template = (folder / "chat_template.jinja").exists() or "chat_template" in (folder / "tokenizer_config.json").read_text()
        compare(folder, TOLERANCE, has_template)
print("all agree")
