//! Below the command line, a message names no flag. It calls `naming::named` instead.

use super::{in_all_crates, inside, read};

const COMMAND_LINE: &[&str] = &["src/cli/", "src/launch/"];

/// A command in backticks that begins with its program means the same to every reader.
const PROGRAMS: &[&str] = &["neuroshard ", "srun ", "cargo "];

/// Other literals that may have a flag: (a part of the path, a part of the literal, why).
const EXEMPT: &[(&str, &str, &str)] = &[
    ("/", "-worker", "the argument that starts a child process"),
    ("/self_test/", "", "the self-test runs this program and nvidia-smi"),
    ("/cuda/compiler.rs", "", "the flags of nvcc"),
    ("/collective/", "--mpi=", "a flag of srun"),
    ("/device_links.rs", "--gpus-per-node", "a flag of sbatch"),
    ("/service.rs", "", "the flags of systemctl, and a unit that runs this program"),
    ("crates/page/", "", "the variables of CSS"),
    ("/request_record.rs", "", "stored words, which are translated for messages"),
    ("/reference/", "", "the text of a page of the manual"),
    ("/card.rs", "", "a model card offers a whole command, and its bytes are compared"),
    ("/verify/export.rs", "--from", "it repeats the command of the card"),
    ("/status/", "", "a status offers whole commands to its operator"),
    ("/node_dir.rs", "", "the whole commands for that status"),
    ("/kind.rs", "", "the whole command that suits a path, for a status"),
    ("/report/", "", "a page offers whole commands"),
    ("/site/", "neuroshard train TEXT", "a whole command, as on the model card"),
    ("/site/", "--help", "a page explains the command above it"),
    ("/error.rs", "`ledger ... --sign`", "a whole command, without a function of the API"),
    ("/error.rs", "neuroshard train DATA", "a whole command"),
];

/// The string literals in `code`, without their quotes, and without the breaks between their lines.
fn literals(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut rest = code;
    while let Some(at) = rest.find(['"', '\'', '/', '#']) {
        let (before, from) = rest.split_at(at);
        let length = if from.starts_with("//") {
            from.find('\n').unwrap_or(from.len())
        } else if let Some(quote) = ["'\"'", "'\\\"'"].iter().find(|it| from.starts_with(**it)) {
            quote.len()
        } else if before.ends_with('r') && from.starts_with("#\"") {
            let end = 2 + from[2..].find("\"#").unwrap();
            found.push(from[2..end].to_owned());
            end + 2
        } else if from.starts_with('"') {
            let is_raw = before.ends_with('r');
            let mut end = 1;
            while from.as_bytes()[end] != b'"' {
                end += if from.as_bytes()[end] == b'\\' && !is_raw { 2 } else { 1 };
            }
            found.push(from[1..end].split("\\\n").map(str::trim_start).collect());
            end + 1
        } else {
            1
        };
        rest = &from[length..];
    }
    found
}

/// Whether `literal` has a flag outside of a whole command.
fn names_flag(literal: &str) -> bool {
    let is_command =
        |index: usize, part: &str| index % 2 == 1 && PROGRAMS.iter().any(|it| part.starts_with(it));
    let prose = literal.split('`').enumerate().filter(|(index, part)| !is_command(*index, part));
    let begins_name = |c: char| c.is_ascii_lowercase() || c == '{';
    prose
        .flat_map(|(_, part)| part.split([' ', '(']))
        .any(|word| word.strip_prefix("--").is_some_and(|it| it.starts_with(begins_name)))
}

#[test]
fn no_message_below_the_command_line_names_a_flag() {
    let mut wrong = Vec::new();
    for path in in_all_crates("src") {
        let name = path.to_str().unwrap();
        if inside(&path, COMMAND_LINE) || name.ends_with("tests.rs") {
            continue;
        }
        for literal in literals(read(&path).split("\nmod tests {").next().unwrap()) {
            let is_exempt = EXEMPT.iter().any(|it| name.contains(it.0) && literal.contains(it.1));
            if names_flag(&literal) && !is_exempt {
                wrong.push(format!("{name}: {literal}"));
            }
        }
    }
    assert!(wrong.is_empty(), "use `neuroshard_base::naming::named`:\n{}", wrong.join("\n"));
}

#[test]
fn planted_flags_are_found() {
    let code = "f('\"', \"use \\\n  --out\"); // \"--no\"\n g(r#\"\"a\" (--b)\"#, \"`srun --c`\")";
    let found = literals(code);
    assert_eq!(found, ["use --out", "\"a\" (--b)", "`srun --c`"]);
    assert_eq!(Vec::from_iter(found.iter().map(|it| names_flag(it))), [true, true, false]);
}
