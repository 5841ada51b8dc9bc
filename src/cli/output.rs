//! Standard output and standard error that never panic on a broken pipe, and silently continue when
//! their terminal is gone: a run must still write its checkpoint.
//!
//! Every text is made [`printable`] here, or when a [`ScreenLine`] is rendered. That includes pipes
//! and files, because logs end up on terminals. Only [`Stdout::print_data`] spares those.

use std::fmt;
use std::io::{self, IsTerminal, Write};

use neuroshard_base::files;
use rustix::io::Errno;

use super::Failure;
pub use super::terminal::printable;
use super::terminal::{self, Appearance, ScreenLine};

/// Standard output, or no output: with several ranks, only rank 0 prints.
#[derive(Debug)]
pub struct Stdout {
    out: Option<io::Stdout>,
    /// Whether it was a terminal at startup; a closed terminal no longer reports as one.
    on_terminal: bool,
}

impl Stdout {
    pub fn new() -> Self {
        let out = io::stdout();
        Self { on_terminal: out.is_terminal(), out: Some(out) }
    }

    /// Prints nothing.
    pub fn quiet() -> Self {
        Self { out: None, on_terminal: false }
    }

    pub fn line(&mut self, text: impl fmt::Display) -> Result<(), Failure> {
        if !terminal::is_live() {
            return self.print(&format!("{text}\n"));
        }
        let text = text.to_string();
        self.show(&Vec::from_iter(text.split('\n').map(|line| ScreenLine::Text(line.into()))))
    }

    /// Prints an opening or a result. A live terminal wraps and colors it.
    pub fn show(&mut self, lines: &[ScreenLine]) -> Result<(), Failure> {
        if !terminal::is_live() {
            let rows = lines.iter().map(|line| line.render(&Appearance::PLAIN));
            return self.print(&String::from_iter(rows));
        }
        if self.out.is_some() {
            terminal::show(lines);
        }
        Ok(())
    }

    /// Prints a part of a line immediately.
    pub fn print(&mut self, text: &str) -> Result<(), Failure> {
        self.write(&printable(text))
    }

    /// Prints what a command produces for other programs, such as a model's answer or a script. A
    /// pipe or a file gets it unchanged.
    pub fn print_data(&mut self, text: &str) -> Result<(), Failure> {
        if self.on_terminal { self.print(text) } else { self.write(text) }
    }

    /// Prints a part of a line in green, or in double brackets where there is no color.
    pub fn print_highlighted(&mut self, text: &str) -> Result<(), Failure> {
        if self.on_terminal && Appearance::detect().has_color {
            self.write(&format!("\x1b[1;32m{}\x1b[0m", printable(text)))
        } else {
            self.print(&format!("[[{text}]]"))
        }
    }

    fn write(&mut self, text: &str) -> Result<(), Failure> {
        let write = |out: &mut io::Stdout| match self.on_terminal {
            true => terminal::write_above(out, text.as_bytes()),
            false => out.write_all(text.as_bytes()).and_then(|()| out.flush()),
        };
        let written = self.out.as_mut().map_or(Ok(()), write);
        self.check(written)
    }

    fn check(&self, written: io::Result<()>) -> Result<(), Failure> {
        match written {
            Err(error) if self.on_terminal && Errno::from_io_error(&error) == Some(Errno::IO) => {
                Ok(())
            }
            // The output of a long-running command is a log, and not worth its end.
            Err(error) if files::are_retries_enabled() && files::is_transient(&error) => Ok(()),
            written => Ok(written?),
        }
    }

    /// Prints a value as JSON over several lines.
    pub fn json(&mut self, value: &serde_json::Value) -> Result<(), Failure> {
        self.line(serde_json::to_string_pretty(value)?)
    }
}

/// Standard error for text that is rendered already. It ignores failures, while `eprintln!` panics
/// when the terminal is gone.
#[derive(Clone, Copy, Debug)]
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let _ = terminal::write_above(&mut io::stderr(), bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Prints to stderr in a single write, since other ranks and the launcher share it.
pub fn print_to_stderr(text: impl fmt::Display) {
    print_rendered(&printable(&text.to_string()));
}

/// Like [`print_to_stderr`], for rows that are printable, and may have colors.
pub(super) fn print_rendered(rows: &str) {
    let _ = Stderr.write_all(rows.as_bytes());
}

/// Whether writing failed because the reader of a pipe is gone.
pub fn is_broken_pipe(failure: &Failure) -> bool {
    // Any other broken pipe, such as a socket's, comes with more than the bare error.
    *failure == Failure::from(io::Error::from(Errno::PIPE))
}
