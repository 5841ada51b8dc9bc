//! The program understands every command that the documentation has in a sentence or in a block of
//! `text`. `cargo xtask check-docs` runs those in blocks of `sh`.

use std::fs;
use std::path::Path;

use clap::CommandFactory;
use clap::error::{ContextKind, ErrorKind};

use super::{Cli, help, settings};

#[test]
fn documented_commands_are_understood() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages = vec![root.join("README.md"), root.join("SECURITY.md")];
    pages.extend(
        walkdir::WalkDir::new(root.join("docs")).into_iter().map(|it| it.unwrap().into_path()),
    );
    // That page has the usage lines of `--help`.
    pages.retain(|page| {
        page.extension().is_some_and(|it| it == "md") && !page.ends_with("commands.md")
    });
    let mut count = 0;
    let mut problems = Vec::new();
    for page in pages {
        for command in commands(&fs::read_to_string(&page).unwrap()) {
            count += 1;
            if let Some(error) = usage_error(&command) {
                problems.push(format!("{}: neuroshard {command}\n{error}", page.display()));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    assert!(count > 40, "found only {count} commands");
}

#[test]
fn planted_mistakes_are_found() {
    let page = "Run `neuroshard eval RUN`, or `neuroshard train …`.\n\
                ```text\nneuroshard plan \\\n  --ranks N # a remark\n```\n\
                ```sh\nneuroshard key\n```";
    assert_eq!(commands(page), ["eval RUN", "plan   --ranks N # a remark"]);
    for command in ["eval", "plan --ranks N # a remark", "chat RUN \"It was\" > out"] {
        assert!(usage_error(command).is_none(), "{command}");
    }
    for command in ["evaluate", "export RUN", "plan --ranks many", "train --data TEXT"] {
        assert!(usage_error(command).is_some(), "{command}");
    }
}

/// The arguments of the complete commands in a page.
fn commands(page: &str) -> Vec<String> {
    let mut commands = Vec::new();
    let mut is_text_block = false;
    for line in page.replace("\\\n", "").lines() {
        if line.starts_with("```") {
            is_text_block = line == "```text";
        } else if is_text_block {
            commands.extend(line.strip_prefix("neuroshard ").map(String::from));
        } else {
            let spans = line.split("`neuroshard ").skip(1).filter_map(|rest| rest.split_once('`'));
            commands.extend(spans.map(|(arguments, _)| arguments.to_owned()));
        }
    }
    // A fraud proof's first line also begins with the program's name.
    let other = ["…", "...", "fraud proof"];
    commands.retain(|it| {
        it.starts_with(|c: char| c.is_ascii_lowercase())
            && !other.iter().any(|word| it.contains(word))
    });
    commands
}

/// A sentence may name a command without its arguments, and write a value in capitals.
fn usage_error(command: &str) -> Option<clap::Error> {
    let mut line = vec!["neuroshard"];
    for (index, part) in command.split('"').enumerate() {
        if index % 2 == 1 { line.push(part) } else { line.extend(part.split_whitespace()) }
    }
    let line = line.into_iter().take_while(|word| !["#", ">", "|"].contains(word));
    let matches = help::grouped(Cli::command()).try_get_matches_from(line);
    let error = matches.and_then(|matches| settings::check(&matches)).err()?;
    let is_only_a_name = command.chars().all(|c| c.is_ascii_lowercase() || " -".contains(c));
    let value = error.get(ContextKind::InvalidValue).map(ToString::to_string);
    let is_allowed = match error.kind() {
        ErrorKind::DisplayHelp => true,
        ErrorKind::MissingRequiredArgument => is_only_a_name,
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => is_only_a_name,
        ErrorKind::ValueValidation => value.is_some_and(|it| it.contains(char::is_uppercase)),
        _ => false,
    };
    (!is_allowed).then_some(error)
}
