"""Writes a tiny random model of each architecture beyond the plain Llama, as Hugging Face's transformers saves it,
with logits.json: PyTorch's logits in f32. See tests/golden/README.md.

Needs torch, transformers. Run from the repository's root:
    python3 scripts/golden/make_hf_architectures.py tests/golden/hf-architectures
A second argument sets the size of the vocabulary. The same versions write the same bytes.
"""

import json
import pathlib
import shutil
import sys

import torch
import transformers
from transformers import AutoModelForCausalLM, LlamaConfig, Qwen2Config, Qwen3Config

VOCAB = int(sys.argv[2]) if len(sys.argv) > 2 else 31
SIZES = dict(hidden_size=24, intermediate_size=10, num_hidden_layers=2, num_attention_heads=4, num_key_value_heads=2,
             vocab_size=VOCAB, max_position_embeddings=64, bos_token_id=None, eos_token_id=3, pad_token_id=None)
# In 32 positions, the first pair of a head makes 5.1 turns, the second 1.6, and the others less than 1: all three cases.
LLAMA3 = dict(rope_type="llama3", rope_theta=100.0, factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0,
              original_max_position_embeddings=32)
CONFIGS = {
    "llama3": LlamaConfig(**SIZES, head_dim=8, tie_word_embeddings=True, rope_parameters=LLAMA3),
    "linear": LlamaConfig(**SIZES, rope_parameters=dict(rope_type="linear", rope_theta=1e4, factor=2.5)),
    "qwen2": Qwen2Config(**SIZES, rope_parameters=dict(rope_type="default", rope_theta=1e6)),
    # Heads wider than the model, and an epsilon that shows in QK-norm.
    "qwen3": Qwen3Config(**SIZES, head_dim=10, tie_word_embeddings=True, rms_norm_eps=1e-2),
    # The first pair is unchanged, the next two are on the ramp, and the others are scaled fully.
    "yarn": LlamaConfig(**SIZES, head_dim=12, rope_parameters=dict(
        rope_type="yarn", rope_theta=100.0, factor=2.0, original_max_position_embeddings=32, beta_fast=4.0,
        beta_slow=0.75, truncate=False)),
}

torch.set_num_threads(1)
for seed, (name, config) in enumerate(CONFIGS.items()):
    torch.manual_seed(seed)
    folder = pathlib.Path(sys.argv[1]) / name
    model = AutoModelForCausalLM.from_config(config)
    with torch.no_grad():
        for key, weight in model.named_parameters():
            # Larger than a fresh model's, so that every weight shows in the logits.
            weight.copy_(1.0 + 0.3 * torch.randn_like(weight) if "norm" in key else 0.2 * torch.randn_like(weight))
    shutil.rmtree(folder, ignore_errors=True)
    model.bfloat16().save_pretrained(folder)
    (folder / "generation_config.json").unlink()
    # Loaded anew, because bfloat16() has rounded the rotary frequencies too.
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, attn_implementation="eager").eval()
    tokens = torch.randint(0, config.vocab_size, (1, 36))
    with torch.no_grad():
        logits = model(input_ids=tokens).logits[0]
    said = {"torch": torch.__version__, "transformers": transformers.__version__,
            "tokens": tokens[0].tolist(), "logits": [[round(float(x), 7) for x in row] for row in logits]}
    (folder / "logits.json").write_text(json.dumps(said) + "\n")
