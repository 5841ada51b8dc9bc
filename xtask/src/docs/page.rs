//! Turns a Markdown page into the shell script that its reader would type.
//!
//! | In the page | In the script |
//! |---|---|
//! | a block of `sh` | its lines. One that ends in `# fails` must exit with 1 |
//! | a block of `console` | the lines after `$ `. The others must be in the output |
//! | a block of `python` | a call of `python`, if the caller asks for those |
//! | `<!-- test: COMMANDS -->` | the commands, which supply inputs (`inputs.sh`) |
//! | `<!-- not run: REASON -->` | nothing, and neither for the next block |

use std::fmt::Write;

use super::ensure;
use super::sandbox::Sandbox;
use crate::Result;

const FAILS: &str = "# fails";

/// Whether blocks of Python are run. Each takes seconds to import PyTorch.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Python {
    Run,
    Skip,
}

#[derive(Default)]
pub(super) struct Script {
    code: String,
    /// Why blocks were left out.
    not_run: Vec<String>,
    /// The lines that the page shows as output.
    shown: Vec<String>,
}

impl Script {
    pub(super) fn from_code(code: String) -> Self {
        Self { code, ..Self::default() }
    }

    pub(super) fn from_page(page: &str, python: Python) -> Self {
        let mut script = Self::default();
        let mut skips_next = false;
        let mut lines = page.lines();
        while let Some(line) = lines.next() {
            if let Some(commands) = comment(line, "test") {
                _ = writeln!(script.code, "{commands}");
            } else if let Some(reason) = comment(line, "not run") {
                script.not_run.push(reason.to_owned());
                skips_next = true;
            } else if let Some(language) = line.strip_prefix("```") {
                let block = Vec::from_iter(lines.by_ref().take_while(|line| *line != "```"));
                if !std::mem::take(&mut skips_next) {
                    script.add_block(language, &block, python);
                }
            }
        }
        script
    }

    fn add_block(&mut self, language: &str, block: &[&str], python: Python) {
        match language {
            "sh" => {
                for line in block {
                    let line = line.replace(FAILS, "&& exit 1 || [ $? = 1 ]");
                    _ = writeln!(self.code, "{line}");
                }
            }
            "console" => {
                for line in block {
                    match line.strip_prefix("$ ") {
                        Some(command) => _ = writeln!(self.code, "{command}"),
                        None => self.shown.push(single_spaced(line)),
                    }
                }
            }
            "python" if python == Python::Run => {
                _ = writeln!(self.code, "python - <<'PYTHON'\n{}\nPYTHON", block.join("\n"));
            }
            _ => {}
        }
    }

    /// Runs the commands of the page `name`, and returns their output.
    pub(super) fn run(&self, name: &str, sandbox: &Sandbox) -> Result<String> {
        for reason in &self.not_run {
            println!("not run in {name}: {reason}");
        }
        let output =
            if self.code.is_empty() { String::new() } else { sandbox.run(name, &self.code)? };
        self.check_output(&output)?;
        Ok(output)
    }

    /// Fails unless `output` has every line that the page shows.
    fn check_output(&self, output: &str) -> Result {
        let printed = single_spaced(output);
        for line in &self.shown {
            ensure(printed.contains(line), &format!("no command prints {line:?}:\n{output}"))?;
        }
        Ok(())
    }
}

/// The text of `<!-- KIND: TEXT -->`.
fn comment<'a>(line: &'a str, kind: &str) -> Option<&'a str> {
    line.strip_prefix("<!-- ")?.strip_prefix(kind)?.strip_prefix(": ")?.strip_suffix(" -->")
}

fn single_spaced(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "<!-- test: given book.txt -->
```sh
one
```
<!-- not run: it needs a GPU -->
```sh
two
```
```text
three
```
```console
$ four
state   good
```";

    #[test]
    fn a_script_has_the_inputs_and_the_commands_in_order() {
        let script = Script::from_page(PAGE, Python::Skip);
        assert_eq!(script.code, "given book.txt\none\nfour\n");
        assert_eq!(script.not_run, ["it needs a GPU"]);
    }

    #[test]
    fn output_that_a_page_shows_must_be_printed() {
        let script = Script::from_page(PAGE, Python::Skip);
        assert!(script.check_output("state good\n").is_ok());
        assert!(script.check_output("state bad\n").is_err());
    }
}
