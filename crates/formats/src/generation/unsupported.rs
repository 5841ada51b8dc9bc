//! The features of OpenAI, vLLM, llama.cpp and transformers that would change a completion, and
//! that NeuroShard lacks. Many clients send them in every request, switched off.

use serde_json::Value;

/// Whether a field asks for such a feature.
pub fn is_unsupported(name: &str, value: &Value) -> bool {
    let equals = |json: &&str| {
        serde_json::from_str(json).is_ok_and(|neutral: Value| {
            neutral == *value || (neutral.is_number() && neutral.as_f64() == value.as_f64())
        })
    };
    match NEUTRAL.iter().find(|(names, _)| names.split(' ').any(|known| known == name)) {
        Some((_, values)) => !value.is_null() && !values.iter().any(equals),
        None => OFF_IF_EMPTY.split(' ').any(|known| known == name) && !is_empty(value),
    }
}

/// Whether a value is null, false, zero or empty.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(object) => object.is_empty(),
    }
}

/// Names, and the values that switch them off.
const NEUTRAL: &[(&str, &[&str])] = &[
    ("tool_choice function_call", &[r#""auto""#, r#""none""#]),
    ("modalities", &[r#"["text"]"#]),
    ("add_bos_token add_generation_prompt add_special_tokens", &["true"]),
    ("best_of num_beams num_return_sequences guidance_scale", &["1"]),
    ("typical typical_p typ_p tfs tfs_z encoder_repetition_penalty", &["1", "0"]),
    ("top_n_sigma nsigma truncate_prompt_tokens", &["0", "-1"]),
];

/// Names that are switched off by an empty value. The first three belong to the other endpoint.
const OFF_IF_EMPTY: &str = "prompt messages echo suffix audio web_search_options documents \
    functions chat_template continue_final_message prompt_logprobs n_probs lora \
    grammar grammar_string json_schema format structured_outputs guided_json guided_regex \
    guided_choice guided_grammar min_tokens min_length min_new_tokens \
    stop_token_ids include_stop_str_in_output allowed_token_ids bad_words bad_words_ids \
    banned_strings custom_token_bans suppress_tokens sequence_bias no_repeat_ngram_size \
    begin_suppress_tokens forced_bos_token_id forced_eos_token_id stop_strings \
    use_beam_search penalty_alpha negative_prompt mirostat mirostat_mode top_a epsilon_cutoff \
    eta_cutoff dynamic_temperature dynatemp_range smoothing_factor dry_multiplier xtc_probability \
    top_h exponential_decay_length_penalty encoder_no_repeat_ngram_size force_words_ids \
    constraints dola_layers token_healing watermarking_config max_time t_max_predict_ms \
    logits_processors";
