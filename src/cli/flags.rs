//! The flags that stand for the settings and options that the library's messages name.

use neuroshard_base::naming;

/// The names whose flag is not the name itself, with hyphens. Any other setting has `--set`.
/// `name=value` is a flag that stands for that value.
const FLAGS: &[(&str, &str)] = &[
    ("archiving=Off", "--no-archive"),
    ("archiving=On", "--archive"),
    ("published", "--trust"),
    ("sample=None", "--all"),
    ("segments=All", "--all"),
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
    let find = |name: &str| FLAGS.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
    if let Some(switch) = value.and_then(|value| find(&format!("{name}={value}"))) {
        return switch;
    }
    let flag = match find(name) {
        Some(flag) => flag,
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
