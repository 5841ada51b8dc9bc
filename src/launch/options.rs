//! The options of `sbatch`: those that `launch` computes, and any that the user adds.

use std::fmt;

use neuroshard_base::diagnostic::Diagnostic;

/// A long option of `sbatch`. It is displayed as one word of a command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SbatchOption {
    name: String,
    value: Option<String>,
}

impl SbatchOption {
    /// `--name=value`, if a line of a script can hold the value.
    pub fn new(name: &str, value: impl fmt::Display) -> Result<Self, Diagnostic> {
        let value = value.to_string();
        if value.contains(char::is_control) {
            let value = value.escape_debug();
            return Err(Diagnostic::new(format!("--{name}: `{value}` has a control character")));
        }
        Ok(Self { name: name.into(), value: Some(value) })
    }

    /// `--name`.
    pub fn flag(name: &str) -> Self {
        Self { name: name.into(), value: None }
    }

    /// Parses the argument of `launch --sbatch`: `NAME` or `NAME=VALUE`, with or without dashes.
    pub fn parse(text: &str) -> Result<Self, Diagnostic> {
        let refuse = |problem: &str, remedy: &str| {
            let text = text.escape_debug();
            Err(Diagnostic::new(format!("--sbatch `{text}`: {problem}")).with_remedy(remedy))
        };
        let option = text.strip_prefix("--").unwrap_or(text);
        let (name, value) = option.split_once(['=', ' ']).unzip();
        let name = name.unwrap_or(option);
        let is_name = name.len() > 1
            && !name.starts_with('-')
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
        if !is_name || text.contains(" --") {
            let remedy = "name one long option each time: --sbatch qos=long --sbatch exclusive";
            return refuse("this is not one long option of sbatch", remedy);
        }
        // sbatch accepts abbreviations.
        if let Some((_, remedy)) = RESERVED.iter().find(|(full, _)| full.starts_with(name)) {
            return refuse("`launch` has to set this itself", remedy);
        }
        value.map_or(Ok(Self::flag(name)), |value| Self::new(name, value))
    }

    /// Whether it reserves GPUs.
    pub fn requests_gpus(&self) -> bool {
        let resources = self.value.as_deref().filter(|_| self.name == "gres").unwrap_or_default();
        self.name.starts_with("gpus") || resources.split(',').any(|it| it.starts_with("gpu"))
    }

    /// Whether it takes the place of `default`.
    pub(super) fn replaces(&self, default: &Self) -> bool {
        self.name.trim_start_matches("no-") == default.name
            || self.requests_gpus() && default.requests_gpus()
    }

    /// Its line in a script. sbatch reads quotes, backslashes and comments there, but no variables.
    pub(super) fn directive(&self) -> String {
        match &self.value {
            Some(value) if value.contains(|c: char| c.is_whitespace() || "\"'\\#".contains(c)) => {
                let value = value.replace('\\', r"\\").replace('"', r#"\""#);
                format!("#SBATCH --{}=\"{value}\"", self.name)
            }
            _ => format!("#SBATCH {self}"),
        }
    }
}

impl fmt::Display for SbatchOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--{}", self.name)?;
        self.value.iter().try_for_each(|value| write!(f, "={value}"))
    }
}

/// The options that would start another job than the one that `launch` has checked, with what to
/// use instead.
const RESERVED: [(&str, &str); 8] = [
    ("nodes", "use --nodes"),
    ("ntasks-per-node", "use --nodes and --tasks-per-node"),
    ("tasks-per-node", "use --tasks-per-node"),
    ("ntasks-per-gpu", "use --tasks-per-node"),
    ("cpus-per-task", "use --cpus-per-task"),
    ("array", "use --array with a file of settings"),
    ("chdir", "run `launch` in that directory"),
    ("wrap", "name the command after the options of `launch`"),
];
