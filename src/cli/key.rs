//! `neuroshard key`.

use std::path::{Path, PathBuf};

use neuroshard_base::crypto::{KEY_FILE, PeerId, SigningKey};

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
    let public_key = load_or_create(&args.path)?;
    if is_new {
        let file = file.display();
        print_to_stderr(format_args!("created {file}; keep it secret, and back it up\n"));
    }
    out.line(public_key)?;
    Ok(CommandStatus::Done)
}

/// Any directory with a key may become that of a member.
#[cfg(feature = "federation")]
fn load_or_create(dir: &Path) -> Result<PeerId, Failure> {
    Ok(crate::job::federation::NodeDir::new(dir).create_key()?)
}

#[cfg(not(feature = "federation"))]
fn load_or_create(dir: &Path) -> Result<PeerId, Failure> {
    neuroshard_base::files::create_dir(dir, 0o755)?;
    let file = dir.join(KEY_FILE);
    let key = if file.exists() { SigningKey::load(&file) } else { SigningKey::create(&file) };
    Ok(key?.public_key())
}
