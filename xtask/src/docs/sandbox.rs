//! The place where documented commands run: an empty directory, on a machine without a network.
//!
//! Each script gets private namespaces. So the documented ports are free, no packet leaves, and
//! every process ends with the script. `terminal.sh` and `inputs.sh` are its shell functions.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

use crate::process::{TempDir, cmd, search_path};
use crate::{Result, workspace};

/// Only detects hangs: next to the labs, a script may get a twentieth of a core.
const TIMEOUT_S: &str = "600";
const NAMESPACES: [&str; 6] = ["--pid", "--fork", "--kill-child", "--mount-proc", "--net", "--ipc"];
const PRELUDE: &str = r#"
. "$REPOSITORY/xtask/src/docs/terminal.sh"
. "$REPOSITORY/xtask/src/docs/inputs.sh"
"#;

pub(super) struct Sandbox {
    dir: TempDir,
}

impl Sandbox {
    /// Creates the sandbox, and runs the commands that make the files that pages may ask for.
    pub(super) fn new(program: &Path, setup: &str) -> Result<Self> {
        let sandbox = Self { dir: TempDir::new()? };
        fs::create_dir(sandbox.dir.path().join("bin"))?;
        symlink(program, sandbox.program())?;
        sandbox.run("the inputs", setup)?;
        // Runs remember where their datasets are, so `given` copies these back to the same place.
        fs::rename(sandbox.path(""), sandbox.dir.path().join("inputs"))?;
        Ok(sandbox)
    }

    fn program(&self) -> PathBuf {
        self.dir.path().join("bin/neuroshard")
    }

    /// A file that the last script has left.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("work").join(name)
    }

    /// The program, in the directory of the last script.
    pub(super) fn neuroshard(&self, arguments: &str) -> Command {
        let mut command = self.enter(cmd!(self.program()));
        command.args(arguments.split_whitespace());
        command
    }

    fn enter(&self, mut command: Command) -> Command {
        let mut path = self.dir.path().join("bin").into_os_string();
        path.push(":");
        path.push(search_path());
        command.env_clear().current_dir(self.path("")).stdin(Stdio::null());
        command.env("PATH", path).env("HOME", self.path("")).env("HF_HUB_OFFLINE", "1");
        command.env("SANDBOX", self.dir.path()).env("REPOSITORY", workspace::root());
        command
    }

    /// Runs shell commands in an empty directory, up to the first that fails. Returns their output.
    pub(super) fn run(&self, name: &str, commands: &str) -> Result<String> {
        let start = Instant::now();
        for dir in [self.path(""), self.dir.path().join("terminals")] {
            fs::remove_dir_all(&dir).ok();
            fs::create_dir(&dir)?;
        }
        let [script, log] = ["script.sh", "output.log"].map(|name| self.dir.path().join(name));
        fs::write(&script, format!("{PRELUDE}\n{commands}\nclose_terminals\n"))?;
        let file = File::create(&log)?;
        let mut shell = self.enter(cmd!("timeout", "--foreground", "--signal=KILL", TIMEOUT_S));
        shell.arg("unshare").args(NAMESPACES).arg("bash").arg(script);
        let status = shell.stdout(file.try_clone()?).stderr(file).status()?;
        let output = read_lossy(&log)?;
        println!("-- {name}: {:.1} s", start.elapsed().as_secs_f64());
        if !status.success() {
            let mut message = format!("{name} has failed ({status}):\n{}", tail(&output, 25));
            for terminal in fs::read_dir(self.dir.path().join("terminals"))? {
                let output = read_lossy(&terminal?.path())?;
                message += &format!("\n-- in a terminal that is still open:\n{}", tail(&output, 8));
            }
            return Err(message.into());
        }
        Ok(output)
    }
}

/// Untrained models print broken characters.
fn read_lossy(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(path)?).into_owned())
}

fn tail(output: &str, count: usize) -> String {
    let lines = Vec::from_iter(output.lines());
    lines[lines.len().saturating_sub(count)..].join("\n")
}
