"""Compares exports in Hugging Face's transformers with neuroshard: logits, tokens, greedy text and loss.

    scripts/test.sh transformers

It covers tied and untied heads, f32 and bf16, one file and many, both kinds of tokenizer, and every architecture.
"""

import json
import math
import os
import runpy
import shutil
import sys
import tempfile
from pathlib import Path

os.environ.update(HF_HUB_OFFLINE="1", TRANSFORMERS_VERBOSITY="error", TOKENIZERS_PARALLELISM="false")

import torch
import transformers
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer, GenerationConfig

from program import CORPUS, ROOT, neuroshard, settings

BASE = ("numerics.profile=f32 train.eval_every=0 train.eval_sequences=2 train.batch_sequences=8 train.seq_len=64 "
        "model.preset=nano model.layers=3")
# A Hugging Face directory computes in grid by default.
F32 = "--set=numerics.profile=f32"
PROMPTS = ["The weights are", "A sum of", "é 日本 😀 it's 12,345.", "  two  spaces"]


def train(run, changes):
    neuroshard("train", "--out", run, *settings(f"{BASE} {changes}"))
    return run


def export(run, name, *options):
    folder = run.parent / name
    neuroshard("export", run, folder, *options)
    return folder


def tolerance(config, tokens, largest):
    """Both round to 24 bits after every addition. A logit depends on sums of n numbers in all, one
    layer's after the other's; errors of n roundings, as independent as they are, add to sqrt(n) of
    one, which is 2^-24 of the values. Eight deviations, in both programs."""
    head_dim = getattr(config, "head_dim", config.hidden_size // config.num_attention_heads)
    layer = 2 * config.hidden_size + config.num_attention_heads * head_dim
    layer += head_dim + tokens + config.intermediate_size + 2 * config.hidden_size
    n = config.num_hidden_layers * layer + 2 * config.hidden_size
    return 2 * 8 * 2**-24 * math.sqrt(n) * max(1.0, largest)


def load(folder):
    config = AutoConfig.from_pretrained(folder)
    model, loading = AutoModelForCausalLM.from_pretrained(
        folder, dtype=torch.float32, attn_implementation="eager", output_loading_info=True)
    assert not any(loading.values()), loading
    assert [type(model).__name__] == config.architectures, type(model)
    tied = model.lm_head.weight.data_ptr() == model.model.embed_tokens.weight.data_ptr()
    assert tied == config.tie_word_embeddings, "tie_word_embeddings was ignored"
    return model


def compare(run, folder, prompts=()):
    """`run` has the profile f32 and the weights of `folder`. Logits agree within a tolerance, and text exactly."""
    model = load(folder)
    for seed, count in enumerate([1, 2, model.config.max_position_embeddings]):
        torch.manual_seed(seed)
        compare_logits(run, model, torch.randint(0, model.config.vocab_size, (1, count)))
    if prompts:
        tokenizer = AutoTokenizer.from_pretrained(folder)
        for prompt in prompts:
            compare_greedy_text(run, model, tokenizer, prompt)


def compare_logits(run, model, tokens):
    listed = ",".join(map(str, tokens[0].tolist()))
    reply = json.loads(neuroshard("eval", run, "--logits", listed, F32))
    ours = torch.tensor(reply["logits"], dtype=torch.float64)
    theirs = model(input_ids=tokens).logits[0].double()
    assert ours.shape == theirs.shape, (ours.shape, theirs.shape)
    largest = theirs.abs().max().item()
    error = (ours - theirs).abs().max().item()
    allowed = tolerance(model.config, len(ours), largest)
    print(f"  logits of {len(ours)} tokens: differ by {error:.2e} at most, allowed {allowed:.2e}, largest {largest:.2f}")
    assert error <= allowed, "logits differ"


def compare_greedy_text(run, model, tokenizer, prompt):
    tokens = tokenizer(prompt)["input_ids"]
    assert tokenizer.decode(tokens) == prompt, (prompt, tokens, tokenizer.decode(tokens))
    new = min(24, model.config.max_position_embeddings - len(tokens))
    ours = neuroshard("chat", run, "--raw", "--temperature=0", "--tokens", new, F32, "--", prompt)
    given = torch.tensor([tokens])
    made = model.generate(given, attention_mask=torch.ones_like(given), do_sample=False, max_new_tokens=new,
                          pad_token_id=0)
    theirs = tokenizer.decode(made[0], skip_special_tokens=True)
    # `neuroshard chat` does not print an incomplete last character.
    assert ours.rstrip("\n") == theirs.rstrip("\ufffd").rstrip("\n"), (ours, theirs)
    print(f"  {len(tokens)} tokens and {new} greedy ones give the same text: {theirs!r:.60}")


def compare_loss(run, folder, path):
    """Compares `neuroshard eval` on a text file."""
    ours = json.loads(neuroshard("eval", run, path, "--json"))
    text = path.read_bytes()
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokens = torch.tensor([tokenizer.eos_token_id, *tokenizer(text.decode()).input_ids, tokenizer.eos_token_id])
    count = len(tokens) - 1
    nats = 0.0
    for start in range(0, count, ours["seq_len"]):
        window = tokens[start : start + ours["seq_len"] + 1]
        logits = model(input_ids=window[None, :-1]).logits[0]
        nats += torch.nn.functional.cross_entropy(logits.double(), window[1:], reduction="sum").item()
    theirs = {"tokens": count, "loss": nats / count, "bits_per_byte": nats / math.log(2) / len(text)}
    for key, value in theirs.items():
        print(f"  eval {key}: {ours[key]:.8g}, in transformers {value:.8g}")
        assert abs(ours[key] - value) < 1e-5, key


def check_stories(temp):
    print("the built-in stories, untied, f32, one file")
    run = train(temp / "stories", "train.steps=30 model.vocab=512")
    compare(run, export(run, "stories-hf"), ["One day Tom"])


def check_text(temp, data):
    print("text, a tokenizer of 600 tokens, tied, f32, files of 300 kB")
    run = train(temp / "text", f"train.steps=60 data.dir={data} model.vocab=640 model.tied=true")
    folder = export(run, "text-hf", "--format=hf:300000")
    assert len(list(folder.glob("model-*.safetensors"))) > 4
    compare(run, folder, PROMPTS)
    sample = temp / "sample.txt"
    sample.write_text("\n".join([CORPUS[:3000], *PROMPTS]), encoding="utf-8")
    compare_loss(run, folder, sample)

    print("the same in bf16, read from the export")
    rounded = export(run, "bf16-hf", "--dtype", "bf16")
    compare(rounded, rounded, PROMPTS)
    return folder


def check_chat_settings(temp, folder):
    print("a chat model keeps its end tokens and context length in an export")
    changes = {
        "config.json": {"eos_token_id": 7, "max_position_embeddings": 8192},
        "generation_config.json": {"eos_token_id": [7, 8]},
    }
    for name, change in changes.items():
        file = folder / name
        file.write_text(json.dumps(json.loads(file.read_text()) | change))
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.chat_template = {"default": "a", "tool_use": "b", "rag": "c"}
    tokenizer.save_pretrained(folder)
    exported = export(folder, "chat-hf")
    assert AutoTokenizer.from_pretrained(exported).chat_template == tokenizer.chat_template
    config = AutoConfig.from_pretrained(exported)
    assert (config.eos_token_id, config.max_position_embeddings) == (7, 8192), config
    assert GenerationConfig.from_pretrained(exported).eos_token_id == [7, 8]
    assert AutoTokenizer.from_pretrained(exported).eos_token == "<|endoftext|>"


def check_token_rules(folder):
    print("generation settings that ban, favor or force tokens")
    model, tokenizer = load(folder), AutoTokenizer.from_pretrained(folder)
    file = folder / "generation_config.json"
    original = file.read_text()
    given = torch.tensor([tokenizer(PROMPTS[0])["input_ids"]])
    first, second, third = model.generate(given, do_sample=False, min_new_tokens=3, max_new_tokens=3)[0, -3:].tolist()
    for rules in [{"suppress_tokens": [second], "begin_suppress_tokens": [first]},
                  {"bad_words_ids": [[first, second]], "no_repeat_ngram_size": 2, "forced_eos_token_id": third},
                  {"sequence_bias": [[[first], 1.5], [[first, tokenizer.eos_token_id], 99.0]], "min_new_tokens": 5,
                   "repetition_penalty": 1.3}]:
        file.write_text(json.dumps(json.loads(original) | rules))
        compare_greedy_text(folder, load(folder), tokenizer, PROMPTS[0])
    file.write_text(original)


def check_qk_norm(temp, data):
    print("QK-norm and RoPE scaling in a model trained here, as Qwen 3")
    run = train(temp / "normed", f"train.steps=20 data.dir={data} model.vocab=640 model.qk_norm=true "
                "model.rope_factor=4 model.rope_original_positions=16")
    compare(run, export(run, "normed-hf"), PROMPTS)


def check_yarn(temp):
    print("a context that was extended here")
    run = temp / "long"
    neuroshard("train", "--from", temp / "text", "--out", run, "--seq-len=160", "--steps=2")
    folder = export(run, "long-hf")
    assert AutoConfig.from_pretrained(folder).rope_parameters["factor"] == 2.5
    compare(run, folder, PROMPTS[:1])
    config = json.loads((folder / "config.json").read_text())
    del config["rope_parameters"]
    original = "original_max_position_embeddings"
    for i, keys in enumerate([{}, {"factor": None, original: 40}, {"attention_factor": 0.8, "truncate": None},
                              {"mscale": 2.0, "mscale_all_dim": 0.5}, {"mscale": 2.0, "beta_fast": 0, original: 6}]):
        print(f"YaRN with {keys}")
        config["rope_scaling"] = {"type": "yarn", "factor": 4.0} | keys
        (folder / "config.json").write_text(json.dumps(config))
        for theirs in folder, export(folder, f"yarn-{i}", "--dtype=master"):
            compare_logits(folder, load(theirs), torch.arange(40)[None])


def check_architectures(temp):
    # In this process, because importing PyTorch again would take longer than everything below.
    generator = ROOT / "scripts/golden/make_hf_architectures.py"
    sys.argv = [generator, temp / "theirs", "257"]
    runpy.run_path(str(generator), run_name="__main__")
    # With the tokenizer of the built-in stories, the models train without a dataset.
    tokenizer = export(train(temp / "few", "train.steps=1 model.vocab=257"), "few-hf") / "tokenizer.json"
    folders = sorted((temp / "theirs").iterdir())
    assert folders
    for folder in folders:
        print(f"{folder.name}, written by transformers: read, then trained and exported")
        shutil.copy(tokenizer, folder)
        run = temp / folder.name
        compare(folder, folder)
        neuroshard("train", "--from", folder, "--out", run,
                   *settings("numerics.profile=f32 train.steps=3 train.batch_sequences=2 train.eval_sequences=2"))
        compare(run, export(run, f"{folder.name}-hf"))


def main(temp):
    print(f"Python {sys.version.split()[0]}, torch {torch.__version__}, transformers {transformers.__version__}")
    transformers.logging.disable_progress_bar()
    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    (temp / "corpus.txt").write_text(CORPUS)
    data = temp / "data"
    neuroshard("prepare", temp / "corpus.txt", "--out", data, "--vocab-size", 600)
    check_stories(temp)
    folder = check_text(temp, data)
    check_token_rules(folder)
    check_chat_settings(temp, folder)
    check_qk_norm(temp, data)
    check_yarn(temp)
    check_architectures(temp)
    print("all agree")


with tempfile.TemporaryDirectory() as directory:
    main(Path(directory))
