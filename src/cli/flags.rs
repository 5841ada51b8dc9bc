//! The flags that stand for the settings and options that the library's messages name.

use neuroshard_base::naming;

/// The names whose flag is not the name itself, with hyphens. Any other setting has `--set`.
const FLAGS: &[(&str, &str)] = &[
    ("model.lora_rank", "--lora"),
    ("optim.lr", "--lr"),
    ("overrides", "--set"),
    ("predecessor", "--continue"),
    ("train.batch_sequences", "--batch"),
    ("train.seq_len", "--seq-len"),
];

/// Makes all messages of this process name flags.
pub fn use_in_messages() {
    // The program may not be in PATH, but the name that started it works.
    let program = std::env::args_os().next().unwrap_or_else(|| "neuroshard".into());
    naming::spell_with(program.to_string_lossy().into_owned(), spell);
}

fn spell(name: &str, value: Option<&str>) -> String {
    let flag = match FLAGS.iter().find(|(known, _)| *known == name) {
        Some((_, flag)) => (*flag).to_owned(),
        None if name.contains('.') => {
            return value.map_or(name.to_owned(), |value| format!("--set {name}={value}"));
        }
        None => format!("--{}", name.replace('_', "-")),
    };
    match value {
        Some(value) => format!("{flag} {value}"),
        None => flag,
    }
}
