//! `neuroshard completions` and `neuroshard man`: shell completions and man pages, generated from
//! the clap definitions.

use std::fs;
use std::path::{Path, PathBuf};

use clap::CommandFactory;
use clap_complete::Shell;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use super::output::Stdout;
use super::{Cli, CommandStatus, Failure};

/// Arguments of `completions`.
#[derive(Debug, clap::Args)]
#[command(after_help = COMPLETIONS)]
pub struct CompletionsArgs {
    /// The shell.
    shell: Shell,
}

/// Arguments of `man`.
#[derive(Debug, clap::Args)]
#[command(after_help = PAGES)]
pub struct ManArgs {
    /// The output directory. It is created if necessary, and existing pages are replaced.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

/// Prints the completions.
pub fn completions(args: &CompletionsArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), NAME, &mut script);
    out.print(&String::from_utf8_lossy(&script))?;
    Ok(CommandStatus::Done)
}

/// Writes a page for every command.
pub fn man(args: &ManArgs, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let dir = &args.out;
    fs::create_dir_all(dir).map_err(|e| format!("cannot create {}: {e}", dir.display()))?;
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    let pages = write_pages(&command, dir)?;
    out.line(format_args!("pages       {pages} in {}", dir.display()))?;
    Ok(CommandStatus::Done)
}

/// Writes the page of a command and of all its subcommands. Returns the number of pages.
fn write_pages(command: &clap::Command, dir: &Path) -> Result<usize, Failure> {
    let source = concat!("neuroshard ", env!("CARGO_PKG_VERSION"));
    let page = Man::new(command.clone()).source(source).manual("NeuroShard");
    let mut text = Vec::new();
    page.render_title(&mut text)?;
    page.render_name_section(&mut text)?;
    page.render_synopsis_section(&mut text)?;
    page.render_description_section(&mut text)?;
    page.render_options_section(&mut text)?;
    if command.has_subcommands() {
        page.render_subcommands_section(&mut text)?;
    }
    if let Some(notes) = command.get_after_help() {
        // The page's own section would join these lines, which are examples and lists.
        let mut lines = Roff::new();
        lines.control("SH", ["NOTES"]).control("nf", []);
        for line in notes.to_string().lines() {
            lines.text([roman(line)]);
        }
        lines.control("fi", []).to_writer(&mut text)?;
    }
    let path = dir.join(page.get_filename());
    fs::write(&path, text).map_err(|e| format!("cannot write {}: {e}", path.display()))?;
    let below = command.get_subcommands().filter(|below| !below.is_hide_set());
    below.map(|below| write_pages(below, dir)).try_fold(1, |sum, pages| Ok(sum + pages?))
}

const NAME: &str = "neuroshard";

const COMPLETIONS: &str = "\
To install them for your user (create the directory if needed, then open a new shell):
  neuroshard completions bash > ~/.local/share/bash-completion/completions/neuroshard
  neuroshard completions fish > ~/.config/fish/completions/neuroshard.fish
  neuroshard completions zsh > DIR/_neuroshard     # DIR: a directory in your $fpath";

const PAGES: &str = "\
To read them as `man neuroshard`, `man neuroshard-train` and so on:
  neuroshard man --out ~/.local/share/man/man1";
