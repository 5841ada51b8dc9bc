//! Reads the prompts of `chat`: from the command line, stdin or a file.

use std::fs;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::Args;
use crate::cli::Failure;

/// The prompts to answer. There are none if no PROMPT is given and stdin is empty.
pub fn read_prompts(args: &Args) -> Result<Vec<String>, Failure> {
    if let Some(file) = &args.prompts {
        return read_lines(file);
    }
    let piped = match &args.prompt {
        _ if io::stdin().is_terminal() => String::new(),
        Some(_) if !wait_for_stdin() => {
            tracing::warn!(
                "ignoring stdin, which was silent for {STDIN_WAIT_S} s. To skip this wait, add \
                 </dev/null; to wait for a slow pipe, send the whole prompt through it"
            );
            String::new()
        }
        _ => read_stdin()?,
    };
    Ok(match args.prompt.as_deref() {
        None if piped.is_empty() => Vec::new(),
        None | Some("") => vec![piped],
        Some(prompt) if piped.is_empty() => vec![prompt.to_owned()],
        Some(prompt) => vec![format!("{piped}\n\n{prompt}")],
    })
}

fn read_lines(file: &Path) -> Result<Vec<String>, Failure> {
    let flag = format!("--prompts {}", file.display());
    let text = fs::read_to_string(file).map_err(|error| Failure::from(error).at(&flag))?;
    let text = text.trim_start_matches(BYTE_ORDER_MARK);
    if text.is_empty() {
        return Err(format!("{flag}: the file is empty; write one prompt per line").into());
    }
    Ok(text.lines().map(str::to_owned).collect())
}

/// Whether stdin has data or ends soon. ssh, CI jobs and many programs leave their children a stdin
/// that never does either.
fn wait_for_stdin() -> bool {
    let stdin = io::stdin();
    let timeout = Timespec { tv_sec: STDIN_WAIT_S, tv_nsec: 0 };
    // After an error, reading tells more.
    poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&timeout)) != Ok(0)
}

/// All of stdin, without its last line break.
fn read_stdin() -> Result<String, Failure> {
    let mut bytes = Vec::new();
    let read = io::stdin().take(MAX_STDIN_BYTES + 1).read_to_end(&mut bytes);
    read.map_err(|error| format!("cannot read stdin: {error}; to ignore it, add </dev/null"))?;
    if bytes.len() as u64 > MAX_STDIN_BYTES {
        let mib = MAX_STDIN_BYTES >> 20;
        return Err(format!("stdin has more than {mib} MiB; send a shorter text").into());
    }
    let text = String::from_utf8(bytes).map_err(|_| "stdin is not UTF-8 text; convert it first")?;
    let text = text.trim_start_matches(BYTE_ORDER_MARK);
    Ok(text.strip_suffix("\r\n").or(text.strip_suffix('\n')).unwrap_or(text).to_owned())
}

/// Editors on Windows start a file with it.
const BYTE_ORDER_MARK: char = '\u{feff}';
const STDIN_WAIT_S: i64 = 3;
/// More than any context holds.
const MAX_STDIN_BYTES: u64 = 8 << 20;
