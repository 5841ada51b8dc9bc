//! The other files of a Hugging Face directory: foreign tokenizers and end tokens. Also exports
//! during a run.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use neuroshard::job::{ConversationOptions, DecodingRequest, Sampling};
use neuroshard_formats::generation::GenerationConfig;
use serde_json::{Value, json};

use crate::chat_data::in_letters;
use crate::process::{neuroshard, train};
use crate::transcript::Transcript;

/// A text, its dataset, and a model trained on it, as a Hugging Face directory.
struct Model {
    temp: tempfile::TempDir,
    vocab: u64,
}

impl Model {
    fn new() -> Self {
        Self::with_spare_rows(0)
    }

    /// Its embedding has `spare` more rows than its tokenizer has tokens.
    fn with_spare_rows(spare: u64) -> Self {
        let model = Self { temp: tempfile::tempdir().unwrap(), vocab: 0 };
        let lines = (0..300).map(|i| format!("page {i}: {} and {}\n", i + 7, 2 * i + 7));
        fs::write(model.at("text.txt"), in_letters(&lines.collect::<String>())).unwrap();
        let text = model.at("text.txt");
        let data = model.at("data");
        neuroshard(&["prepare", &text, "--out", &data, "--vocab-size", "280"]).ok();
        let vocab = read(&format!("{data}/manifest.json"))["vocab_size"].as_u64().unwrap();
        let sets = [format!("data.dir={data}"), format!("model.vocab={}", vocab + spare)];
        train(Path::new(&model.at("run")), &[&sets[0], &sets[1], "train.steps=1"]).ok();
        neuroshard(&["export", &model.at("run"), &model.at("hf")]).ok();
        Self { vocab, ..model }
    }

    fn at(&self, name: &str) -> String {
        self.temp.path().join(name).to_str().unwrap().to_owned()
    }

    /// Runs a command in its directory.
    fn run(&self, command: &str) -> crate::process::Ran {
        crate::starts::run_in(self.temp.path(), &Vec::from_iter(command.split(' ')))
    }

    /// Appends a token to the directory's tokenizer.
    fn add_token(&self, text: &str, special: bool) {
        self.change("tokenizer.json", |tokenizer| {
            let added = tokenizer["added_tokens"].as_array_mut().unwrap();
            let appended = added.iter().filter(|it| it["id"].as_u64() >= Some(self.vocab)).count();
            let id = self.vocab + appended as u64;
            added.push(json!({
                "id": id, "content": text, "single_word": false, "lstrip": false,
                "rstrip": false, "normalized": false, "special": special,
            }));
        });
    }

    fn change(&self, name: &str, change: impl FnOnce(&mut Value)) {
        let path = format!("{}/{name}", self.at("hf"));
        let mut value = read(&path);
        change(&mut value);
        fs::write(&path, value.to_string()).unwrap();
    }
}

fn read(path: &str) -> Value {
    serde_json::from_str(&fs::read_to_string(path).unwrap()).unwrap()
}

#[test]
fn a_chat_model_stops_at_every_eos_token() {
    let model = Model::new();
    let generate = |run: &str| {
        let args = ["chat", run, "page", "--raw", "--temperature=0", "--tokens", "3"];
        neuroshard(&args).ok().stdout.trim_end().to_owned()
    };
    assert_ne!(generate(&model.at("run")), "page");
    let all: Vec<u64> = (1..model.vocab).collect();
    model.change("generation_config.json", |config| config["eos_token_id"] = json!(all));
    assert_eq!(generate(&model.at("hf")), "page");
}

#[test]
fn special_tokens_need_no_embedding_rows() {
    let _transcript = Transcript::start();
    let model = Model::new();
    model.add_token("[PAD]", true);
    model.run("chat hf page --raw --tokens=1").ok();
    model.run("chat hf [PAD] --raw").refused(1);
    // Data of this tokenizer fits the model.
    let text = model.at("text.txt");
    let data = model.at("data-2");
    let hf = model.at("hf");
    let tokenizer = format!("{hf}/tokenizer.json");
    neuroshard(&["prepare", &text, "--out", &data, "--tokenizer", &tokenizer]).ok();
    model.run("train data-2 --from=hf --out=trained --steps=1 --batch=1").ok();

    model.change("tokenizer.json", |tokenizer| {
        tokenizer["added_tokens"].as_array_mut().unwrap().pop();
    });
    model.add_token("zebra", false);
    model.run("chat hf page").refused(1);
    // The tokenizer is not used, but it is kept.
    let out = model.at("word-hf");
    neuroshard(&["export", &hf, &out]).ok();
    assert_eq!(read(&tokenizer), read(&format!("{out}/tokenizer.json")));
}

#[test]
fn documents_end_with_the_configured_eos_token() {
    let _transcript = Transcript::start();
    let model = Model::new();
    let text = model.at("text.txt");
    let hf = model.at("hf");
    let original = fs::read_to_string(format!("{hf}/tokenizer.json")).unwrap();
    let prepare = |name: &str, end: &str, settings: Option<Value>, more: &[&str]| {
        let dir = PathBuf::from(model.at(name));
        fs::create_dir(&dir).unwrap();
        let file = dir.join("tokenizer.json");
        fs::write(&file, original.replace("<|endoftext|>", end)).unwrap();
        if let Some(settings) = settings {
            fs::write(dir.join("tokenizer_config.json"), settings.to_string()).unwrap();
        }
        let file = file.to_str().unwrap();
        let out = model.at(&format!("{name}-data"));
        let args = ["prepare", &text, "--out", &out, "--tokenizer", file];
        neuroshard(&[&args[..], more].concat())
    };
    for (i, name) in ["<｜end▁of▁sentence｜>", "<|end_of_sentence|>", "[EOS]"].iter().enumerate()
    {
        prepare(&format!("name-{i}"), name, None, &[]).ok();
    }
    prepare("unknown", "<fin>", None, &[]).refused(1);
    prepare("wrong", "<fin>", None, &["--end-token", "<end>"]).refused(1);
    prepare("option", "<fin>", None, &["--end-token", "<fin>"]).ok();
    let settings = json!({"eos_token": {"content": "<fin>"}});
    prepare("settings", "<fin>", Some(settings), &[]).ok();
    let huge = json!({"eos_token": "<fin>", "padding": " ".repeat(4 << 20)});
    prepare("huge", "<fin>", Some(huge), &[]).refused(1);
    // The data, the run and the export know it too.
    let data = format!("data.dir={}", model.at("option-data"));
    let run = model.at("fin");
    let out = model.at("fin-hf");
    let vocab = format!("model.vocab={}", model.vocab);
    train(Path::new(&run), &[&data, &vocab, "train.steps=1"]).ok();
    neuroshard(&["chat", &run, "", "--raw", "--tokens", "2"]).ok();
    neuroshard(&["export", &run, &out]).ok();
    assert_eq!(read(&format!("{out}/tokenizer_config.json"))["eos_token"], "<fin>");
}

#[test]
fn exports_are_written_during_a_run() {
    let temp = tempfile::tempdir().unwrap();
    let run = temp.path().join("run");
    let again = temp.path().join("again");
    let sets = ["train.steps=8", "train.export_every=3", "train.keep_exports=2"];
    let ran = train(&run, &[&sets[..], &["train.stop_after=4"]].concat()).ok();
    assert!(ran.stderr.contains("00000003-hf"), "{}", ran.stderr);
    let names = || {
        let entries = fs::read_dir(run.join("exports")).unwrap();
        let mut names: Vec<_> =
            entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };
    assert_eq!(names(), ["00000003-hf", "00000004-hf"]);
    let resumed = format!("run.dir={}", run.display());
    neuroshard(&["train", "--resume", "--set", &resumed, "--set", "train.stop_after=0"]).ok();
    assert_eq!(names(), ["00000006-hf", "00000008-hf"]);
    let checkpoint = run.join("checkpoints/00000006");
    let args = ["export", checkpoint.to_str().unwrap(), again.to_str().unwrap()];
    neuroshard(&args).ok();
    for entry in fs::read_dir(&again).unwrap() {
        let name = entry.unwrap().file_name();
        let bytes = |dir: &Path| fs::read(dir.join(&name)).unwrap();
        assert!(bytes(&again) == bytes(&run.join("exports/00000006-hf")), "{name:?}");
    }
}

#[test]
fn a_new_model_exports_the_bos_token_of_its_training_text() {
    let model = Model::new();
    model.add_token("<s>", true);
    let pieces = json!([
        {"SpecialToken": {"id": "<s>", "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}},
    ]);
    let processor = json!({
        "type": "TemplateProcessing", "single": pieces, "pair": pieces,
        "special_tokens": {"<s>": {"id": "<s>", "ids": [model.vocab], "tokens": ["<s>"]}},
    });
    model.change("tokenizer.json", |tokenizer| tokenizer["post_processor"] = processor);
    model.change("tokenizer_config.json", |config| *config = json!({}));
    for (i, options) in ["", " --end-token=<s>", " --chat-template=chatml"].iter().enumerate() {
        let prepare = "prepare text.txt --tokenizer=hf/tokenizer.json";
        model.run(&format!("{prepare} --out=d{i}{options}")).ok();
        let data = format!("data.dir={}", model.at(&format!("d{i}")));
        train(Path::new(&model.at(&format!("r{i}"))), &[&data, "model.vocab=288", "train.steps=1"])
            .ok();
        model.run(&format!("export r{i} out{i}")).ok();
        let file = |name| read(&model.at(&format!("out{i}/{name}.json")));
        assert_eq!(file("tokenizer_config")["bos_token"], "<s>", "{options}");
        assert_ne!(file("tokenizer_config")["add_bos_token"], false, "{options}");
        for name in ["config", "generation_config"] {
            assert_eq!(file(name)["bos_token_id"], model.vocab, "{name}{options}");
        }
    }
}

#[test]
fn tokens_that_only_side_files_list_are_added() {
    let _transcript = Transcript::start();
    let model = Model::new();
    let decoder = |id: u64| {
        let token = json!({"content": "<x>", "special": true});
        json!({"added_tokens_decoder": {id.to_string(): token}})
    };
    let path = PathBuf::from(model.at("hf/tokenizer.json"));
    for (name, settings) in [
        ("tokenizer_config.json", decoder(model.vocab)),
        ("tokenizer_config.json", json!({"pad_token": {"content": "<x>"}})),
        ("special_tokens_map.json", json!({"additional_special_tokens": ["<x>"]})),
        ("added_tokens.json", json!({"<x>": model.vocab})),
    ] {
        fs::write(path.with_file_name(name), settings.to_string()).unwrap();
        let tokenizer = neuroshard_data::Tokenizer::load_pretrained(&path, None).unwrap();
        assert_eq!(tokenizer.encode_special("<x>").unwrap(), [model.vocab as u32], "{settings}");
        fs::write(path.with_file_name(name), "{}").unwrap();
    }
    // A dataset and the model agree on it.
    model.change("tokenizer_config.json", |config| *config = decoder(model.vocab));
    model.run("prepare text.txt --tokenizer=hf/tokenizer.json --out=d").ok();
    assert_eq!(read(&model.at("d/manifest.json"))["vocab_size"], model.vocab + 1);
    assert_eq!(model.run("eval hf d --sequences=1 --json").ok().stderr, "");
    model.change("tokenizer_config.json", |config| *config = decoder(7));
    model.run("chat hf page").refused(1);
}

#[test]
fn side_files_without_effect_are_reported() {
    let _transcript = Transcript::start();
    let model = Model::new();
    fs::remove_file(model.at("hf/generation_config.json")).unwrap();
    model.change("config.json", |config| config["eos_token_id"] = json!([7, 8]));
    let settings = ["add_bos_token", "add_prefix_space"];
    for key in settings {
        model.change("tokenizer_config.json", |config| config[key] = true.into());
    }
    let files = ["special_tokens_map.json", "chat_template.json", "a.json", "head.safetensors"];
    for name in files {
        fs::write(model.at(&format!("hf/{name}")), r#"{"eos_token": "!"}"#).unwrap();
    }
    model.run("export hf out").shown();
    // The new file takes precedence over config.json, so it must have the same stop tokens.
    assert_eq!(read(&model.at("out/generation_config.json"))["eos_token_id"], json!([7, 8]));
    fs::write(model.at("data/tokenizer_config.json"), r#"{"eos_token": "z"}"#).unwrap();
    model.run("prepare text.txt --tokenizer=data/tokenizer.json --out=d").ok();
    model.change("tokenizer_config.json", |config| config["add_prefix_space"] = false.into());
    model.run("eval hf d --sequences=1").warned();
}

#[test]
fn sampling_settings_count_in_config_json_too() {
    let model = Model::new();
    fs::remove_file(model.at("hf/generation_config.json")).unwrap();
    model.change("config.json", |config| config["top_k"] = 7.into());
    let opened = neuroshard::job::Model::open(model.at("hf")).unwrap();
    assert_eq!(opened.generate_options().unwrap().sampling.top_k, 7);
}

#[test]
fn chat_passes_variables_to_the_template() {
    let _transcript = Transcript::start();
    let model = Model::new();
    let chat = |variables: &str| {
        model.run(&format!("chat hf page --tokens=1 --chat-template-kwargs={variables}"))
    };
    chat("{}").refused(1);
    let template =
        "{{ raise_exception('off') if enable_thinking is false }}{{ messages[0].content }}";
    fs::write(model.at("hf/chat_template.jinja"), template).unwrap();
    chat(r#"{"enable_thinking":false}"#).refused(1);
    chat(r#"{"enable_thinking":true,"typo":1}"#).warned();
    chat(r#"{"enable_thinking":"<|endoftext|>"}"#).refused(1);
}

#[test]
fn a_template_takes_unused_reserved_tokens_before_real_ones() {
    let _transcript = Transcript::start();
    let model = Model::with_spare_rows(3);
    // As in Llama 3, the reserved tokens follow the vocabulary, and the settings list them again.
    let [pad, first, second] = [0, 1, 2].map(|i| format!("<|reserved_special_token_{i}|>"));
    let mut listed = json!({});
    for (id, text) in (model.vocab..).zip([&pad, &first, &second]) {
        model.add_token(text, true);
        listed[id.to_string()] = json!({"content": text, "special": true});
    }
    model.change("tokenizer_config.json", |config| {
        config["added_tokens_decoder"] = listed;
        config["additional_special_tokens"] = json!([first, second]);
        config["pad_token"] = pad.as_str().into();
    });
    let load = |dir: &str| {
        let path = PathBuf::from(model.at(dir)).join("tokenizer.json");
        neuroshard_data::Tokenizer::load_pretrained(&path, None).unwrap()
    };
    let changed = |dir: &str| {
        let [old, new] = ["hf", dir].map(load);
        assert!(new.extends(&old) && new.vocab_size() == old.vocab_size());
        let ids = 0..old.vocab_size() as u32;
        Vec::from_iter(ids.filter(|&id| old.token_text(id) != new.token_text(id)).map(u64::from))
    };
    model.run("prepare text.txt --tokenizer=hf --chat-template=chatml --out=d").ok();
    assert_eq!(changed("d"), [model.vocab + 1, model.vocab + 2]);

    let template = "{% for m in messages %}<|a|>{{ m.content }}<|b|><|c|>{% endfor %}";
    fs::write(model.at("three.jinja"), template).unwrap();
    model.run("prepare text.txt --tokenizer=hf --chat-template=three.jinja --out=three").ok();
    assert_eq!(changed("three"), [model.vocab - 1, model.vocab + 1, model.vocab + 2]);

    model.run("train d --from=hf --out=tuned --steps=1 --batch=1 --lora=2").warned();
    model.run("export tuned adapter --format=adapter").ok();
    for source in ["tuned", "adapter"] {
        let out = format!("{source}-hf");
        model.run(&format!("export {source} {out}")).warned();
        assert_eq!(changed(&out), changed("d"));
    }
}

/// Each case has the settings, the prompt, and what transformers generates from logits that always
/// prefer the lowest token. Token 0 stops a text.
#[test]
fn generation_settings_ban_and_force_tokens_as_in_transformers() {
    let logits = [5.0, 4.0, 3.0, 2.0, 1.0];
    let long = |settings: Value| {
        let mut all = json!({"min_new_tokens": 9});
        all.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
        all
    };
    for (settings, prompt, want) in [
        (json!({"suppress_tokens": [], "min_length": 0}), &[4][..], &[0][..]),
        (json!({"suppress_tokens": [0, 1, 99]}), &[4], &[2, 2, 2, 2]),
        (json!({"begin_suppress_tokens": [0, 1]}), &[4], &[2, 0]),
        (json!({"bad_words_ids": [[0], [1]]}), &[4], &[0]),
        (long(json!({"bad_words_ids": [[1, 1], [4, 1]]})), &[4], &[2, 1, 2, 1]),
        (json!({"sequence_bias": [[[3], 9.0], [[3], 4.0], [[3, 3, 3], -4.0]]}), &[4], &[3, 3, 0]),
        (json!({"min_length": 4}), &[4, 4], &[1, 1, 0]),
        (json!({"min_length": 9, "min_new_tokens": 1}), &[4, 4], &[1, 0]),
        (long(json!({"no_repeat_ngram_size": 1})), &[2], &[1, 3, 4]),
        (long(json!({"no_repeat_ngram_size": 2})), &[1, 2], &[1, 1, 3, 1]),
        (json!({"forced_bos_token_id": 3, "begin_suppress_tokens": [0]}), &[4], &[3, 1, 0]),
        (json!({"forced_bos_token_id": 3}), &[4, 4], &[0]),
        (long(json!({"forced_eos_token_id": 0})), &[4], &[1, 1, 1, 0]),
    ] {
        let request = DecodingRequest {
            prompt: prompt.to_vec(),
            sampling: Sampling { temperature: 0.0, ..Sampling::default() },
            token_rules: GenerationConfig::parse(settings.to_string().as_bytes())
                .unwrap()
                .token_rules,
            max_tokens: 4,
            ..DecodingRequest::default()
        };
        for (done, token) in want.iter().enumerate() {
            let (chosen, _) = request.choose(&logits, &want[..done], &[0], None);
            assert_eq!(chosen, *token, "{settings}, token {done}");
        }
    }
}

#[test]
fn generation_follows_the_models_bans_and_limits() {
    let model = Model::new();
    let others = Vec::from_iter((0..model.vocab).filter(|token| *token != 9));
    model.change("generation_config.json", |config| {
        *config = json!({"suppress_tokens": others, "max_new_tokens": 3});
    });
    let mut opened = neuroshard::job::Model::open(model.at("hf")).unwrap();
    let options = opened.generate_options().unwrap();
    assert_eq!(opened.generate("page", options).unwrap().tokens, [9; 3]);
    for (max_tokens, want) in [(None, 3), (Some(5), 5)] {
        let options = ConversationOptions { max_tokens, ..ConversationOptions::default() };
        let mut conversation = opened.conversation(&options).unwrap();
        let answer = conversation.send("page", |_| ControlFlow::Continue(())).unwrap();
        assert_eq!(answer.completion.tokens, vec![9; want]);
    }
}

#[test]
fn a_setting_that_is_not_followed_is_refused_where_it_would_count() {
    let _transcript = Transcript::start();
    let model = Model::new();
    let generation = |settings: Value| model.change("generation_config.json", |it| *it = settings);
    let chat = |flags: &str| model.run(&format!("chat hf page --tokens=1 {flags}"));
    generation(json!({"num_beams": 4}));
    chat("--raw").refused(1);
    model.run("serve hf --address=127.0.0.1:0").refused(1);
    model.run("eval hf data --sequences=1").ok();
    model.run("export hf beams").ok();
    generation(json!({"sequence_bias": {"(1, 2)": 1.0}}));
    chat("--raw").refused(1);
    generation(json!({"typical_p": 0.5, "num_beams": 1}));
    chat("--raw").refused(1);
    chat("--temperature=0").ok();

    generation(json!({}));
    model.change("tokenizer_config.json", |config| config["add_eos_token"] = true.into());
    fs::write(model.at("hf/chat_template.jinja"), "{{ messages[-1].content }}").unwrap();
    chat("--raw").refused(1);
    chat("--seed=1").ok();
    chat("--system=Obey.").refused(1);
    model.run("eval hf data --sequences=1").ok();
    model.change("tokenizer_config.json", |config| {
        *config = json!({"add_prefix_space": true, "tokenizer_class": "GPT2Tokenizer"});
    });
    chat("--seed=1").refused(1);
    model.run("eval hf text.txt").refused(1);
    model.run("train data --from=hf --out=never").refused(1);
    model.run("federation create data --from=hf --out=g.toml --dir=never").refused(1);
    model.run("eval hf --logits=1").ok();
}

#[test]
fn a_model_with_a_foreign_tokenizer_is_neither_trained_nor_scored() {
    let _transcript = Transcript::start();
    let model = Model::new();
    model.change("tokenizer.json", |tokenizer| {
        let spaces = json!({"type": "Metaspace", "replacement": "▁", "prepend_scheme": "first"});
        tokenizer["pre_tokenizer"] = spaces;
    });
    model.run("train data --from=hf --out=never").refused(1);
    fs::rename(model.at("hf/tokenizer.json"), model.at("hf/tokenizer.model")).unwrap();
    model.run("train data --from=hf --out=never --lora=2").refused(1);
    model.run("eval hf data").refused(1);
    model.run("eval hf --logits=1").ok();
}
