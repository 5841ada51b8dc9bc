//! The files of `node --join` and `--invite`, and an invitee's checklist.

use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read};
use std::path::Path;

use neuroshard_base::error_chain::one_line;
use neuroshard_base::files;
use neuroshard_node::node::Invitation;

use super::node_status::log_line;
use super::tolerance::change_lines;
use crate::cli::Failure;
use crate::cli::output::{Stdout, print_to_stderr};
use crate::job::federation::{InvitationConfig, NodeDir, Readiness};

/// Reads an invitation. It is never an argument, because `ps` shows those to every user.
pub fn read_invitation(file: &Path) -> Result<String, Failure> {
    if Invitation::resembles(&file.to_string_lossy()) {
        return Err("--join takes a file with the invitation, or `-` for standard input, because \
            `ps` shows arguments to every user. If others use this machine, ask for a new one"
            .into());
    }
    let mut text = String::new();
    let input = io::stdin().lock();
    let read = match file == Path::new("-") {
        true if input.is_terminal() => {
            print_to_stderr("paste the invitation, and press Enter: ");
            input.take(MAX_INVITATION_BYTES).read_line(&mut text)
        }
        true => input.take(MAX_INVITATION_BYTES).read_to_string(&mut text),
        false => {
            File::open(file).and_then(|it| it.take(MAX_INVITATION_BYTES).read_to_string(&mut text))
        }
    };
    read.map_err(|error| {
        format!("--join {}: {error}; name the file with the invitation", file.display())
    })?;
    Ok(text)
}

/// Handles `node --invite`. A failure does not stop the node.
pub fn write_invitation(dir: &NodeDir, file: &Path) {
    let write = || -> Result<(), Failure> {
        if file.exists() {
            return Err("the file exists".into());
        }
        let config = InvitationConfig::default();
        if let Some(change) = dir.tolerance_after_invitation(&config)? {
            for line in change_lines(&change, AFTER_JOINING) {
                log_line(&line);
            }
            if change.is_worse {
                return Err(
                    "the federation would survive fewer faults; use `federation invite`".into()
                );
            }
        }
        let text = dir.invite(&config)? + "\n";
        Ok(files::replace_private(file, text.as_bytes())?)
    };
    let file = file.display();
    match write() {
        Ok(()) => log_line(&format!("invitation: in {file}; treat it like a password")),
        Err(error) => tracing::warn!("--invite {file}: {}; no new invitation", one_line(&*error)),
    }
}

pub fn print_checks(
    checks: &[(&str, Readiness)],
    port: u16,
    out: &mut Stdout,
) -> Result<(), Failure> {
    out.line(format_args!(
        "port    good  UDP {port} is free; open it in your firewall if you can"
    ))?;
    print_readiness(checks, out)
}

pub fn print_readiness(checks: &[(&str, Readiness)], out: &mut Stdout) -> Result<(), Failure> {
    for (name, check) in checks {
        let (verdict, what, remedy) = match check {
            Readiness::Good(what) => ("good", what, None),
            Readiness::Poor(what, remedy) => ("poor", what, Some(remedy)),
            Readiness::Bad(what, remedy) => ("bad ", what, Some(remedy)),
        };
        out.line(format_args!("{name:<7} {verdict}  {what}"))?;
        if let Some(remedy) = remedy {
            out.line(format_args!("              {remedy}"))?;
        }
    }
    Ok(())
}

const AFTER_JOINING: &str = "once the invitee has joined";
/// Room for an invitation that a mail program has wrapped.
const MAX_INVITATION_BYTES: u64 = 64 << 10;
