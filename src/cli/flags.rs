//! The flags that stand for the settings and options that the library's messages name.

use neuroshard_base::naming;

/// The names whose flag is not the name itself, with hyphens. Any other setting has `--set`.
const FLAGS: &[(&str, &str)] = &[
    ("Archiving::On", "--archive"),
    ("Columns::QuestionAndAnswer", "--chat-columns"),
    ("Columns::Text", "--field"),
    ("ExportDtype", "--dtype"),
    ("ExportDtype::F32", "--dtype f32"),
    ("ExportFormat::Adapter", "--format adapter"),
    ("ExportFormat::HuggingFace", "--format hf"),
    ("ExportedWeights::Master", "--dtype master"),
    ("FaultyMembers", "--faulty"),
    ("Founder::model", "--from"),
    ("GenesisConfig::members", "--member"),
    ("MemberFault::Late", "--late"),
    ("MemberWeights::Unchecked", "--unchecked"),
    ("CorpusLabels::licenses", "--license"),
    ("CorpusLabels::names", "--corpus-name"),
    ("GenesisConfig::owners", "--owner"),
    ("Rank::threads", "--ranks"),
    ("Segments::Step", "--at"),
    ("Service", "--service"),
    ("TrainerRole::Auditor", "--only auditor"),
    ("TrainerRole::Trainer", "--only trainer"),
    ("bytes_per_second", "--mbit"),
    ("disk_bytes", "--disk"),
    ("export_revealing_text", "--reveal-private-text"),
    ("export_revealing_tokenizer", "--reveal-tokenizer"),
    ("file", "--config"),
    ("memory_bytes", "--memory"),
    ("model.lora_rank", "--lora"),
    ("monthly_bytes", "--monthly-data"),
    ("optim.lr", "--lr"),
    ("origins", "--allow-origin"),
    ("overrides", "--set"),
    ("predecessor", "--continue"),
    ("previous_dir", "--continue"),
    ("published", "--trust"),
    ("reproduce_heldout_loss", "--reproduce"),
    ("speeds", "--member"),
    ("template_variables", "--chat-template-kwargs"),
    ("train.batch_sequences", "--batch"),
    ("train.seq_len", "--seq-len"),
    ("withdraw_vote", "--withdraw"),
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::Path;

    use clap::CommandFactory;
    use walkdir::WalkDir;

    use super::*;
    use crate::cli::{Cli, HAS_FEDERATION};

    const ROOT: &str = env!("CARGO_MANIFEST_DIR");

    /// The code of every file below the command line, without its tests.
    fn library_code() -> Vec<String> {
        let crates = fs::read_dir(Path::new(ROOT).join("crates")).unwrap();
        let dirs = crates.map(|it| it.unwrap().path()).chain([ROOT.into()]);
        let own = Path::new(ROOT).join("src/cli");
        let files = dirs.flat_map(|dir| WalkDir::new(dir.join("src")));
        let paths = files.map(|it| it.unwrap().into_path());
        let paths = paths.filter(|it| it.is_file() && !it.starts_with(&own));
        let texts = paths.filter_map(|path| fs::read_to_string(path).ok());
        texts.map(|text| text.split("\nmod tests {").next().unwrap().to_owned()).collect()
    }

    /// The argument of each call of `naming::named`.
    fn names(code: &[String]) -> BTreeSet<&str> {
        let mut names = BTreeSet::new();
        for text in code.iter().filter(|text| text.contains("neuroshard_base::naming")) {
            for (at, call) in text.match_indices("named(\"") {
                if !text[..at].ends_with(['.', '_']) {
                    names.extend(text[at + call.len()..].split('"').next());
                }
            }
        }
        assert!(names.len() > 50, "{names:?}");
        names
    }

    fn has_flag(command: &clap::Command, flag: &str) -> bool {
        command.get_arguments().any(|arg| arg.get_long() == flag.strip_prefix("--"))
            || command.get_subcommands().any(|command| has_flag(command, flag))
    }

    #[test]
    fn the_command_line_knows_every_name() {
        let (code, cli) = (library_code(), Cli::command());
        for name in names(&code).into_iter().chain(FLAGS.iter().map(|(name, _)| *name)) {
            let spelled = spell(name, Some("1"));
            let flag = spelled.split(' ').next().unwrap();
            assert!(has_flag(&cli, flag) || !HAS_FEDERATION, "{name}: there is no {flag}");
        }
    }

    #[test]
    fn the_library_has_every_name() {
        let code = library_code();
        let keys = fs::read_to_string(Path::new(ROOT).join("docs/reference/configuration.md"));
        let keys = keys.unwrap();
        let declares = |text: &str, name: &str| {
            let member = [":", "(", "<", ",", " {"].map(|end| format!(" {name}{end}"));
            let is_capital = name.starts_with(char::is_uppercase);
            let is_member = |it: &String| is_capital || !it.ends_with([',', '{']);
            member.iter().filter(|it| is_member(it)).any(|it| text.contains(it))
        };
        for name in names(&code) {
            let path = name.split('(').next().unwrap();
            let exists = match name.split_once('.') {
                Some((section, key)) => keys.split("\n### ").any(|table| {
                    table.starts_with(&format!("`[{section}]`"))
                        && table.contains(&format!("| `{key}` |"))
                }),
                None => code.iter().any(|text| path.split("::").all(|it| declares(text, it))),
            };
            assert!(exists, "the library has no `{name}`");
        }
    }

    #[test]
    fn values_are_not_rewritten() {
        assert_eq!(spell("resume_or_start", None), "--resume-or-start");
        assert_eq!(spell("out", Some("runs/a_b.optim.lr")), "--out runs/a_b.optim.lr");
        assert_eq!(spell("device.kind", Some("cpu")), "--set device.kind=cpu");
        assert_eq!(spell("device.kind", None), "device.kind");
    }
}
