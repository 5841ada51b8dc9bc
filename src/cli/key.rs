//! `neuroshard key`.

use std::path::PathBuf;

use neuroshard_base::crypto::{KEY_FILE, SigningKey};

use super::output::{Stdout, print_to_stderr};
use super::{CommandStatus, Failure};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  neuroshard key
  neuroshard key publisher

The secret key is the file `key` in the directory, and is never overwritten. It identifies a member,
owns NEURO and signs datasets. Pass the directory to `prepare --sign`, or to any --key.")]
pub struct Args {
    /// A directory that has a key or should get one, or an existing key file.
    #[arg(value_name = "PATH", default_value = "member")]
    path: PathBuf,
}

/// Standard output gets only the public key.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    if args.path.is_file() {
        out.line(SigningKey::load(&args.path)?.public_key())?;
        return Ok(CommandStatus::Done);
    }
    let file = args.path.join(KEY_FILE);
    let is_new = !file.exists();
    let public_key = super::federation::load_or_create_key(&args.path)?;
    if is_new {
        let file = file.display();
        print_to_stderr(format_args!("created {file}; keep it secret, and back it up\n"));
    }
    out.line(public_key)?;
    Ok(CommandStatus::Done)
}
