//! Runs a volunteer as a user service: a systemd unit on Linux, and a launchd agent on macOS.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use neuroshard_base::diagnostic::Diagnostic;
use neuroshard_base::files;
use neuroshard_base::naming::named;
use neuroshard_page::escape_html;
use neuroshard_run::job::Error;

/// The service of the volunteer in one directory. It need not be installed.
pub struct Service {
    name: String,
    file: PathBuf,
}

/// When an installed service starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceStart {
    AtBoot,
    AtLogin,
}

impl Service {
    /// The service for `dir`, which must exist. `None` for a user without a home directory.
    pub fn new(dir: &Path) -> Option<Self> {
        let dir = dir.canonicalize().ok()?;
        let id = blake3::hash(dir.as_os_str().as_encoded_bytes()).to_hex();
        let name = format!("neuroshard-volunteer-{}", &id[..8]);
        let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
        let file = if IS_LAUNCHD {
            absolute("HOME")?.join(format!("Library/LaunchAgents/{name}.plist"))
        } else {
            let config = absolute("XDG_CONFIG_HOME");
            let config = config.or_else(|| Some(absolute("HOME")?.join(".config")))?;
            config.join(format!("systemd/user/{name}.service"))
        };
        Some(Self { name, file })
    }

    /// The file that defines it.
    pub fn file(&self) -> &Path {
        &self.file
    }

    pub fn is_installed(&self) -> bool {
        self.file.exists()
    }

    /// Installs it to run `command`, and starts it. It replaces an earlier one.
    ///
    /// # Errors
    /// If the user has no service manager.
    pub fn install(&self, command: &[String]) -> Result<ServiceStart, Error> {
        let variables = VARIABLES.iter().filter_map(|name| Some((*name, env::var(name).ok()?)));
        let variables = Vec::from_iter(variables);
        let text = if IS_LAUNCHD {
            launchd_agent(&self.name, command, &variables)
        } else {
            systemd_unit(command, &variables)
        };
        files::create_dir(self.file.parent().unwrap_or(&self.file), 0o755)?;
        // The address has a code, and that of a proxy may have a password.
        files::replace_private(&self.file, text.as_bytes())?;
        if IS_LAUNCHD {
            let file = self.file.to_string_lossy();
            _ = self.manage("launchctl", &["unload", &file]);
            self.manage("launchctl", &["load", "-w", &file])?;
            return Ok(ServiceStart::AtLogin);
        }
        self.manage("systemctl", &["--user", "daemon-reload"])?;
        self.manage("systemctl", &["--user", "enable", &self.name])?;
        self.manage("systemctl", &["--user", "restart", &self.name])?;
        // Otherwise a user's services run only from login to logout.
        Ok(match self.manage("loginctl", &["--no-ask-password", "enable-linger"]) {
            Ok(()) => ServiceStart::AtBoot,
            Err(_) => ServiceStart::AtLogin,
        })
    }

    /// Stops and removes it. Without its file it never starts again, so that is all that must work.
    pub fn remove(&self) -> Result<(), Error> {
        _ = match IS_LAUNCHD {
            true => self.manage("launchctl", &["unload", &self.file.to_string_lossy()]),
            false => self.manage("systemctl", &["--user", "disable", "--now", &self.name]),
        };
        files::remove_file(&self.file)?;
        if !IS_LAUNCHD {
            _ = self.manage("systemctl", &["--user", "daemon-reload"]);
        }
        Ok(())
    }

    fn manage(&self, program: &str, arguments: &[&str]) -> Result<(), Diagnostic> {
        let why = match Command::new(program).args(arguments).stdin(Stdio::null()).output() {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => error.to_string(),
        };
        let command = format!("{program} {}", arguments.join(" "));
        Err(Diagnostic::new(format!(
            "{} is written, but `{command}` has failed: {why}",
            self.file.display()
        ))
        .with_remedy(format!(
            "try again in a session of your own, not under su or sudo, or run the volunteer \
             without {}",
            named("Service")
        )))
    }
}

/// It needs no ordering after the network, because a volunteer waits for its host.
fn systemd_unit(command: &[String], variables: &[(&str, String)]) -> String {
    // The colon turns off the expansion of variables.
    let prefixes = std::iter::once(":").chain(std::iter::repeat(""));
    let words = prefixes.zip(command).map(|(prefix, word)| unit_word(&format!("{prefix}{word}")));
    let command = Vec::from_iter(words).join(" ");
    let environment =
        String::from_iter(variables.iter().map(|(name, value)| {
            format!("Environment={}\n", unit_word(&format!("{name}={value}")))
        }));
    format!(
        "# Written by `neuroshard join --service`. `neuroshard federation leave` removes \
         it.\n[Unit]\nDescription=NeuroShard \
         volunteer\n\n[Service]\nExecStart={command}\n{environment}# It retries by itself, so an \
         error is permanent. Only a crash is worth a \
         restart.\nRestart=on-failure\nRestartPreventExitStatus=1 \
         2\nRestartSec=60\nNoNewPrivileges=yes\n\n[Install]\nWantedBy=default.target\n"
    )
}

/// Quotes a word as systemd.syntax(7) describes, and hides it from specifiers.
fn unit_word(word: &str) -> String {
    let escaped = word.chars().map(|c| match c {
        '"' | '\\' => format!("\\{c}"),
        '%' => "%%".into(),
        c if c.is_ascii_control() => format!("\\x{:02x}", c as u8),
        c => c.into(),
    });
    format!("\"{}\"", String::from_iter(escaped))
}

/// launchd cannot tell a crash from an error, so it restarts both, but rarely. It would never
/// shorten a log, so there is none.
fn launchd_agent(name: &str, command: &[String], variables: &[(&str, String)]) -> String {
    let string = |text: &str| format!("<string>{}</string>", escape_html(text));
    let arguments = String::from_iter(command.iter().map(|word| string(word)));
    let environment = variables.iter().map(|(name, it)| format!("<key>{name}</key>{}", string(it)));
    let environment = String::from_iter(environment);
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<plist \
         version=\"1.0\"><dict>\n<key>Label</key>{}\n<key>ProgramArguments</\
         key><array>{arguments}</array>\n<key>EnvironmentVariables</key><dict>{environment}</\
         dict>\n<key>RunAtLoad</key><true/>\n<key>KeepAlive</key><dict><key>SuccessfulExit</\
         key><false/></dict>\n<key>ThrottleInterval</key><integer>600</integer>\n</dict></plist>\n",
        string(name)
    )
}

const IS_LAUNCHD: bool = cfg!(target_os = "macos");
/// What a service would not inherit from the shell, and needs to behave as it does there.
const VARIABLES: [&str; 7] = [
    "HTTPS_PROXY",
    "https_proxy",
    "NO_PROXY",
    "no_proxy",
    "CUDA_VISIBLE_DEVICES",
    "LD_LIBRARY_PATH",
    "TZ",
];

#[cfg(test)]
mod tests {
    use super::*;

    const AWKWARD: &str = "/my \"disk\"\\50%h $HOME <&>\n;";

    #[test]
    fn awkward_words_stay_one_argument() {
        let command = ["/bin/sh", AWKWARD].map(String::from);
        let variables = [("TZ", "a b%".to_owned())];
        let unit = systemd_unit(&command, &variables);
        let expected = r#"ExecStart=":/bin/sh" "/my \"disk\"\\50%%h $HOME <&>\x0a;"
Environment="TZ=a b%%"
"#;
        assert!(unit.contains(expected), "{unit}");
        let agent = launchd_agent("name", &command, &variables);
        assert!(agent.contains("$HOME &lt;&amp;&gt;\n;</string></array>"), "{agent}");

        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("volunteer.service");
        std::fs::write(&file, unit).unwrap();
        // Not every system has systemd.
        if let Ok(output) = Command::new("systemd-analyze").arg("verify").arg(&file).output() {
            let complaints = String::from_utf8_lossy(&output.stderr);
            assert!(!complaints.contains("volunteer.service"), "{complaints}");
        }
    }
}
