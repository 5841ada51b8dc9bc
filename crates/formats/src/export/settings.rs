//! What becomes of each key of the settings files that transformers and PEFT read.
//!
//! On import, a key of `config.json` or `adapter_config.json` with which they would compute other
//! outputs is honored or refused. Any other causes at most a warning. An export has only the keys
//! that are listed here, and none that names a file or code. The tables follow transformers 5.27
//! and PEFT 0.22. The keys inside `rope_scaling` and `rope_parameters` are in
//! [`rope`](super::rope).

use std::path::Path;

use Treatment::{Honored, Ignored, Irrelevant, MayNameCode, NamesCode, Refused};
use neuroshard_base::error_chain::abbreviate;
use neuroshard_data::TOKENIZER_CONFIG;
use serde_json::{Map, Value, json};

use super::listing::ADAPTER_CONFIG;
use super::model_type::{LLAMA, ModelType};
use super::peft::MERGE;
use super::side_files::SPECIAL_TOKENS_MAP;
use super::tokenizer::{GENERATION_CONFIG, GENERATION_KEYS};
use super::{CONFIG_FILE, Error};

/// What becomes of a key. A null always counts as absent.
#[derive(Clone, Copy)]
enum Treatment {
    /// It is read, and checked where that happens.
    Honored,
    /// It changes the outputs, so it is an error with this remedy unless its value is neutral.
    Refused(IsNeutral, &'static str),
    /// It does not change the outputs, although its author may expect that. It causes a warning
    /// unless its value is neutral.
    Ignored(IsNeutral),
    /// Like [`Ignored`], and it is left out of exports: it points to code outside the model.
    NamesCode,
    /// Like [`Irrelevant`], but exports keep only a neutral value: others can name code to load.
    MayNameCode(IsNeutral),
    /// Bookkeeping, or a choice among ways to compute the same outputs.
    Irrelevant,
}

type IsNeutral = fn(&Value) -> bool;
/// Keys, separated by spaces, with their treatment.
type Table = &'static [(&'static str, Treatment)];

/// Checks the `config.json` at `path`. Returns the settings to warn of.
pub(super) fn check_model(
    path: &Path,
    config: &Map<String, Value>,
    of: &ModelType,
) -> Result<Vec<String>, Error> {
    check(path, config, |key| match key {
        // The other types do not read these keys. Qwen 2 always has its biases.
        "attention_bias" if of.qkv_bias => Irrelevant,
        "attention_bias" if of.name != LLAMA.name && !of.qk_norm => UNKNOWN,
        "mlp_bias" if of.name != LLAMA.name => UNKNOWN,
        // Without a file of its own, generation takes its settings from this one.
        _ => find(MODEL, key).or(find(GENERATION, key)).unwrap_or(UNKNOWN),
    })
}

/// Checks the `adapter_config.json` at `path`. Returns the settings to warn of.
pub(super) fn check_adapter(
    path: &Path,
    config: &Map<String, Value>,
) -> Result<Vec<String>, Error> {
    // The other keys of another method would hide that it is one.
    if let Some(method) = non_null(config, "peft_type").filter(|it| *it != "LORA") {
        let what = format!("peft_type: {}", short_json(method));
        return Err(Error::rejected(path, what, format!("only LoRA is supported; {MERGE}")));
    }
    check(path, config, |key| {
        // PEFT keeps gaining variants, and names their switches in this way.
        let is_variant = key.starts_with("use_") || key.ends_with("_config");
        find(ADAPTER, key).unwrap_or(if is_variant { Refused(is_unset, VARIANT) } else { UNKNOWN })
    })
}

/// Whether loaders take settings from the file `name`.
pub(super) fn is_settings_file(name: &str) -> bool {
    FILES.iter().any(|(file, _)| *file == name)
}

/// Removes the `settings` that an export cannot have in `file`, and says so.
pub(super) fn keep_exported(file: &str, settings: &mut Map<String, Value>) {
    let mut removed = remove_unexported(file, settings);
    removed.retain(|(_, value)| !is_unset(value));
    if !removed.is_empty() {
        let keys = Vec::from_iter(removed.iter().map(|(key, _)| key.escape_debug().to_string()));
        tracing::warn!(
            "the export leaves out these settings of {file}, which are unknown or could point to \
             other files or code: {}",
            abbreviate(&keys.join(", "), 4 * MAX_SHOWN)
        );
    }
}

/// Removes and returns the `settings` that an export cannot have in `file`. A checkpoint or a
/// genesis file may carry settings that no import has checked.
pub(super) fn remove_unexported(
    file: &str,
    settings: &mut Map<String, Value>,
) -> Vec<(String, Value)> {
    let table = FILES.iter().find(|(name, _)| *name == file).map_or(&[][..], |(_, table)| table);
    let has_tokens = [TOKENIZER_CONFIG, SPECIAL_TOKENS_MAP].contains(&file);
    let mut removed = Vec::new();
    settings.retain(|key, value| {
        let is_exported = match find(table, key) {
            Some(Honored | Ignored(_) | Irrelevant) => true,
            Some(Refused(is_neutral, _) | MayNameCode(is_neutral)) => {
                value.is_null() || is_neutral(value)
            }
            Some(NamesCode) => false,
            // A model may give its special tokens any roles, and its chat template may use them.
            None => has_tokens && key.ends_with("_token"),
        };
        if !is_exported {
            removed.push((key.clone(), value.take()));
        }
        is_exported
    });
    removed
}

fn check(
    path: &Path,
    config: &Map<String, Value>,
    treatment_of: impl Fn(&str) -> Treatment,
) -> Result<Vec<String>, Error> {
    let mut ignored = Vec::new();
    // An underscore marks the bookkeeping of whichever program saved the file.
    for (key, value) in config.iter().filter(|(key, it)| !it.is_null() && !key.starts_with('_')) {
        match treatment_of(key) {
            Refused(is_neutral, remedy) if !is_neutral(value) => {
                return Err(Error::rejected(path, describe(key, value), remedy));
            }
            Ignored(is_neutral) if !is_neutral(value) => ignored.push(describe(key, value)),
            NamesCode => ignored.push(format!("{key} (a model's code is never run)")),
            Honored | Refused(..) | Ignored(_) | MayNameCode(_) | Irrelevant => {}
        }
    }
    Ok(ignored)
}

fn find(table: Table, key: &str) -> Option<Treatment> {
    let row = table.iter().find(|(keys, _)| keys.split(' ').any(|it| it == key));
    row.map(|(_, treatment)| *treatment)
}

/// A key and its value, fit to print.
pub(super) fn describe(key: &str, value: &Value) -> String {
    let key = String::from_iter(key.escape_debug().take(MAX_SHOWN));
    format!("{key}: {}", short_json(value))
}

/// A value as JSON, truncated if long.
pub(super) fn short_json(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(MAX_SHOWN) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}

/// A field that is present and not null.
pub(super) fn non_null<'a>(config: &'a Map<String, Value>, key: &str) -> Option<&'a Value> {
    config.get(key).filter(|v| !v.is_null())
}

/// Whether a value is null, false or empty.
pub(super) fn is_unset(value: &Value) -> bool {
    [json!(null), json!(false), json!([]), json!({})].contains(value)
}

fn is_one(value: &Value) -> bool {
    value.as_f64() == Some(1.0)
}

fn is_zero(value: &Value) -> bool {
    value.as_f64() == Some(0.0)
}

/// Whether all layers have ordinary attention. Their window is checked with its other keys.
fn is_attention(layer_types: &Value) -> bool {
    let is_known = |kind: &Value| kind == "full_attention" || kind == "sliding_attention";
    layer_types.as_array().is_some_and(|all| all.iter().all(is_known))
}

/// Whether transformers has this kernel itself. It downloads and runs any that is named like a
/// repository.
fn is_built_in(implementation: &Value) -> bool {
    implementation == "eager" || implementation == "sdpa"
}

/// Whether an adapter with this initialization has left its base model as it was. PiSSA and others
/// subtract their first factors from it.
fn keeps_base(init: &Value) -> bool {
    init.is_boolean() || ["gaussian", "orthogonal", "eva"].iter().any(|it| init == it)
}

/// A key that is in no table. transformers and PEFT ignore it too.
const UNKNOWN: Treatment = Ignored(is_unset);

const FILES: [(&str, Table); 5] = [
    (CONFIG_FILE, MODEL),
    (ADAPTER_CONFIG, ADAPTER),
    (GENERATION_CONFIG, GENERATION),
    (TOKENIZER_CONFIG, TOKENIZER),
    // transformers passes its keys to the tokenizer too, even over the paths that it has resolved.
    (SPECIAL_TOKENS_MAP, &[(TOKEN_LISTS, Honored)]),
];

const MODEL: Table = &[
    (
        "model_type architectures hidden_size num_hidden_layers num_attention_heads \
         num_key_value_heads head_dim intermediate_size vocab_size tie_word_embeddings \
         rms_norm_eps max_position_embeddings original_max_position_embeddings rope_theta \
         rope_scaling rope_parameters sliding_window use_sliding_window max_window_layers",
        Honored,
    ),
    // Older models have their generation settings here.
    (GENERATION_KEYS, Honored),
    ("quantization_config", Refused(is_unset, "use a copy of the model that is not quantized")),
    ("hidden_act", Refused(|it| it == "silu" || it == "swish", "only SwiGLU (silu) is supported")),
    ("attention_bias mlp_bias", Refused(is_unset, NO_BIAS)),
    ("partial_rotary_factor", Refused(is_one, "partial RoPE is not supported")),
    ("is_causal", Refused(|it| it == true, FULL_ATTENTION)),
    ("is_encoder_decoder attention_chunk_size", Refused(is_unset, FULL_ATTENTION)),
    ("layer_types", Refused(is_attention, FULL_ATTENTION)),
    ("per_layer_config", Refused(is_unset, "layers that differ are not supported")),
    ("transformers_weights configuration_files", Refused(is_unset, OTHER_FILES)),
    // Dropout affects only training, which has none here.
    ("attention_dropout", Ignored(is_zero)),
    ("pretraining_tp", Ignored(is_one)),
    ("auto_map custom_pipelines", NamesCode),
    ("attn_implementation experts_implementation", MayNameCode(is_built_in)),
    ("name_or_path fusion_config", MayNameCode(is_unset)),
    (
        "transformers_version dtype torch_dtype initializer_range use_cache gradient_checkpointing \
         chunk_size_feed_forward id2label label2id problem_type return_dict output_attentions \
         output_hidden_states output_scores sep_token_id unk_token_id use_bfloat16 tf_legacy_loss",
        Irrelevant,
    ),
    // Older versions of transformers saved these defaults, which only beam search reads.
    ("num_return_sequences num_beam_groups diversity_penalty early_stopping", Irrelevant),
    // The notes of nanotron, transformers.js, Unsloth and the first Llama.
    (
        "is_llama_config transformers.js_config unsloth_version unsloth_fixed max_sequence_length",
        Irrelevant,
    ),
];

const ADAPTER: Table = &[
    (
        "peft_type base_model_name_or_path revision r lora_alpha target_modules exclude_modules \
         layers_to_transform layers_pattern modules_to_save trainable_token_indices",
        Honored,
    ),
    // Python would take 1 or "false" for true.
    ("use_rslora ensure_weight_tying", Refused(Value::is_boolean, "set it to true or false")),
    ("init_lora_weights", Refused(keeps_base, VARIANT)),
    (
        "rank_pattern alpha_pattern lora_bias layer_replication target_parameters \
         alora_invocation_tokens",
        Refused(is_unset, VARIANT),
    ),
    // If the model has biases to train, the adapter has tensors for them, which are refused.
    ("bias", Ignored(|it| it == "none")),
    // PEFT switches it off for linear layers.
    ("fan_in_fan_out", Ignored(is_unset)),
    ("auto_mapping", MayNameCode(is_unset)),
    ("megatron_core", MayNameCode(|it| it == "megatron.core")),
    (
        "peft_version task_type inference_mode lora_dropout qalora_group_size runtime_config",
        Irrelevant,
    ),
    // These matter only together with `init_lora_weights`.
    ("eva_config loftq_config corda_config astra_config lora_ga_config", Irrelevant),
];

/// It lacks the decoding methods whose code transformers downloads, and the choices of a cache or a
/// compiler, which name packages. `neuroshard_serve` follows or refuses the honored keys.
const GENERATION: Table = &[
    (GENERATION_KEYS, Honored),
    (
        "max_new_tokens min_new_tokens max_time stop_strings top_h epsilon_cutoff eta_cutoff \
         exponential_decay_length_penalty",
        Honored,
    ),
    (
        "early_stopping renormalize_logits remove_invalid_values num_return_sequences use_cache \
         output_attentions output_hidden_states output_scores output_logits \
         return_dict_in_generate transformers_version _from_model_config",
        Irrelevant,
    ),
];

/// `neuroshard_data` reads the first of these. Of the others, the commands that tokenize refuse
/// those that would change the tokens (`crates/run/src/job/model/text_settings.rs`).
const TOKENIZER: Table = &[
    (TOKEN_LISTS, Honored),
    ("added_tokens_decoder chat_template", Honored),
    (
        "tokenizer_class backend legacy errors model_max_length model_input_names vocab_size \
         add_prefix_space do_lower_case split_special_tokens \
         clean_up_tokenization_spaces spaces_between_special_tokens use_default_system_prompt \
         padding_side truncation_side truncation_strategy max_length stride pad_to_multiple_of \
         pad_token_type_id chat_control_tokens sanitize_control_tokens response_template \
         model_specific_special_tokens is_local local_files_only",
        Irrelevant,
    ),
];
const TOKEN_LISTS: &str = "additional_special_tokens extra_special_tokens";

const NO_BIAS: &str = "the output projection and the MLP cannot have biases; choose another model, \
    or set it to false if the weights have none";
const FULL_ATTENTION: &str = "only causal attention over all earlier tokens is supported";
const OTHER_FILES: &str = "it makes transformers read other files than the usual ones; load the \
    model there, and save it again with save_pretrained";
const VARIANT: &str = "this variant of LoRA is not supported; merge the adapter with PEFT's \
    merge_and_unload, and use the result";
/// The maximum number of characters of a key or a value in a message.
const MAX_SHOWN: usize = 80;
