//! A failure as plain data: what has happened, what to do about it, and who is at fault.
//!
//! An error that callers match on is a typed enum, which implements [`Diagnose`] beside its
//! definition. Any other failure is a [`Diagnostic`] from the start. Only diagnostics cross ranks,
//! and only they are printed.

use std::error::Error;
use std::fmt::{self, Debug, Display};
use std::{io, iter};

use borsh::{BorshDeserialize, BorshSerialize};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::error_chain::{self, abbreviate};
use crate::limits;

/// An error that can state its remedy, its page of the documentation and who is at fault.
pub trait Diagnose: Error + Sized + 'static {
    /// By default, only the error's message and causes. An error that wraps another passes on the
    /// diagnostic of that one.
    fn diagnose(&self) -> Diagnostic {
        Diagnostic::from_error(self)
    }
}

/// A failure. `Display` puts it on one line. `Debug` gives its [report](Self::report), so a `main`
/// can return it.
#[derive(Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct Diagnostic(Box<Parts>);

#[derive(
    Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
struct Parts {
    message: String,
    /// The root cause is last.
    causes: Vec<String>,
    remedy: Option<String>,
    section: Option<Section>,
    blame: Blame,
    origin: Option<Origin>,
    os_error: Option<OsError>,
}

/// Who is at fault. It decides whether another attempt follows, and which rank reports.
#[derive(
    Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub enum Blame {
    /// The job's inputs, or nobody in particular.
    #[default]
    Unknown,
    /// The user's settings, so every attempt fails alike.
    Settings,
    /// The files or the hardware of the machine that has failed, so another attempt may succeed.
    Machine,
    /// Other ranks of the job, which are silent, gone or different. Empty if it is unknown which.
    Ranks(Vec<usize>),
    /// The peer that keeps this machine's files, which is a pool's leader.
    Peer,
}

/// The rank that has failed, once all ranks of the job know of it.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct Origin {
    /// Its number, from 0.
    pub rank: usize,
    /// The name of its host.
    pub host: String,
    /// Whether it is the rank that holds this value, which then reports the failure.
    pub is_this_rank: bool,
}

/// The part of the documentation that is about a failure. It is displayed as its path.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub enum Section {
    Gpu,
    Hardware,
    Memory,
    Nan,
    Ranks,
    Resume,
    Start,
    /// Also about vocabularies that do not fit.
    Tokenizer,
    Upgrade,
}

impl Diagnostic {
    /// A failure that `message` describes, without a capital or a period of its own.
    pub fn new(message: impl Display) -> Self {
        Self(Box::new(Parts { message: message.to_string(), ..Parts::default() }))
    }

    /// Any error, with its causes. A refusal of the operating system among them brings its remedy.
    pub fn from_error(error: &(dyn Error + 'static)) -> Self {
        let mut causes = error_chain::messages(error);
        let message = causes.remove(0);
        let blame = error_chain::links(error).find_map(blame_for).unwrap_or_default();
        let os_error = OsError::find(error);
        Self(Box::new(Parts { message, causes, blame, os_error, ..Parts::default() }))
    }

    /// Says what to do about it.
    #[must_use]
    pub fn with_remedy(mut self, remedy: impl Display) -> Self {
        self.0.remedy = Some(remedy.to_string());
        self
    }

    /// Points to a part of the documentation.
    #[must_use]
    pub fn see(mut self, section: Section) -> Self {
        self.0.section = Some(section);
        self
    }

    /// Says who is at fault.
    #[must_use]
    pub fn blaming(mut self, blame: Blame) -> Self {
        self.0.blame = blame;
        self
    }

    /// Says which rank has failed.
    #[must_use]
    pub fn with_origin(mut self, origin: Origin) -> Self {
        self.0.origin = Some(origin);
        self
    }

    /// Puts `place`, such as a path or a step, before the message. The result is a failure of this
    /// rank alone, even if all ranks know of the original.
    #[must_use]
    pub fn at(mut self, place: impl Display) -> Self {
        self.0.message = format!("{place}: {}", self.headline());
        self.0.origin = None;
        self
    }

    /// Makes it the cause of a failure of this rank that `message` describes.
    #[must_use]
    pub fn context(mut self, message: impl Display) -> Self {
        self.0.causes.insert(0, self.headline());
        self.0.message = message.to_string();
        self.0.origin = None;
        self
    }

    /// Shortens it to a size that can be sent to other ranks.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        let Parts { message, causes, remedy, os_error, .. } = &mut *self.0;
        // The root cause says the most.
        causes.drain(..causes.len().saturating_sub(MAX_CAUSES));
        let os_text = os_error.as_mut().map(|error| &mut error.text);
        for text in iter::once(message).chain(causes).chain(remedy).chain(os_text) {
            *text = abbreviate(text, MAX_CHARS);
        }
        self
    }

    /// What has happened, without its causes.
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// What to do about it.
    pub fn remedy(&self) -> Option<&str> {
        self.0.remedy.as_deref()
    }

    /// The part of the documentation that is about it.
    pub fn section(&self) -> Option<Section> {
        self.0.section
    }

    /// Whether it is about a version that this program does not know. That is neither damage nor a
    /// verdict, and the program exits with 2.
    pub fn is_from_other_release(&self) -> bool {
        self.0.section == Some(Section::Upgrade)
    }

    /// Who is at fault.
    pub fn blame(&self) -> &Blame {
        &self.0.blame
    }

    /// The rank that has failed, if all ranks know of the failure.
    pub fn origin(&self) -> Option<&Origin> {
        self.0.origin.as_ref()
    }

    /// The number of the operating system's error behind it.
    pub fn errno(&self) -> Option<Errno> {
        // The number may come from another machine, and `Errno` panics outside of this range.
        let code = self.0.os_error.as_ref()?.code.filter(|code| (1..4096).contains(code));
        code.map(Errno::from_raw_os_error)
    }

    /// The message and its causes on one line, for code that recovers without the user's help.
    pub fn summary(&self) -> String {
        iter::once(self.headline()).chain(self.0.causes.clone()).collect::<Vec<_>>().join(": ")
    }

    /// The summary, and the remedy if the operating system has refused something.
    pub fn summary_with_os_remedy(&self) -> String {
        match self.errno().and_then(limits::remedy) {
            Some(remedy) => format!("{}; {remedy}", self.summary()),
            None => self.summary(),
        }
    }

    /// All of it, as the program prints it. Lines after the first are indented.
    pub fn report(&self) -> String {
        let Parts { message, causes, remedy, section, origin, .. } = &*self.0;
        let is_own = origin.as_ref().is_some_and(|origin| origin.is_this_rank);
        let mut lines = vec![if is_own { message.clone() } else { self.headline() }];
        lines.extend(causes.iter().map(|cause| format!("caused by: {cause}")));
        match remedy {
            Some(remedy) if causes.is_empty() && !message.contains('\n') => {
                lines[0] += &format!("; {remedy}");
            }
            remedy => lines.extend(remedy.clone()),
        }
        lines.extend(self.errno().and_then(limits::remedy).map(str::to_owned));
        lines.extend(section.map(|section| format!("see {section}")));
        lines.join("\n  ")
    }

    fn headline(&self) -> String {
        match &self.0.origin {
            Some(Origin { rank, host, .. }) => format!("rank {rank} on {host}: {}", self.0.message),
            None => self.0.message.clone(),
        }
    }
}

/// Whom one link in a chain of causes blames.
fn blame_for(link: &(dyn Error + 'static)) -> Option<Blame> {
    let error = link.downcast_ref::<io::Error>()?;
    Some(match error.get_ref().and_then(|inner| inner.downcast_ref::<Diagnostic>()) {
        Some(diagnostic) => diagnostic.blame().clone(),
        None if error.kind() == io::ErrorKind::PermissionDenied => Blame::Unknown,
        None => Blame::Machine,
    })
}

impl Display for Diagnostic {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.summary())?;
        self.remedy().map_or(Ok(()), |remedy| write!(formatter, "; {remedy}"))
    }
}

impl Debug for Diagnostic {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.report())
    }
}

impl Error for Diagnostic {
    /// The operating system's error, so that it stays in the chain of any error that wraps this.
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.os_error.as_ref().map(|error| error as _)
    }
}

impl<E: Diagnose> From<E> for Diagnostic {
    fn from(error: E) -> Self {
        error.diagnose()
    }
}

impl From<String> for Diagnostic {
    fn from(message: String) -> Self {
        Self::new(message)
    }
}

impl From<&str> for Diagnostic {
    fn from(message: &str) -> Self {
        Self::new(message)
    }
}

impl Display for Section {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Gpu => "docs/reference/troubleshooting.md#gpu",
            Self::Hardware => "docs/reference/troubleshooting.md#hardware",
            Self::Memory => "docs/reference/troubleshooting.md#memory",
            Self::Nan => "docs/reference/troubleshooting.md#nan",
            Self::Ranks => "docs/reference/troubleshooting.md#ranks",
            Self::Resume => "docs/reference/troubleshooting.md#resume",
            Self::Start => "docs/reference/troubleshooting.md#start",
            Self::Tokenizer => "docs/reference/troubleshooting.md#tokenizer",
            Self::Upgrade => "docs/start/upgrade.md",
        })
    }
}

/// An [`io::Error`] that can be cloned, compared and sent. Unlike its text, it keeps the number.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    thiserror::Error,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
#[error("{text}")]
pub struct OsError {
    text: String,
    code: Option<i32>,
}

impl OsError {
    /// Replaces its text, which may come from another machine.
    #[must_use]
    pub fn map_text(self, change: impl FnOnce(&str) -> String) -> Self {
        Self { text: change(&self.text), ..self }
    }

    /// The numbered error of the operating system among `error` and its causes.
    pub fn find(error: &(dyn Error + 'static)) -> Option<Self> {
        let code =
            error_chain::links(error).find_map(|link| match link.downcast_ref::<Self>() {
                Some(error) => error.code,
                None => number_in(link.downcast_ref()?),
            })?;
        Some(Self { text: io::Error::from_raw_os_error(code).to_string(), code: Some(code) })
    }
}

/// An `io::Error` hides the error that it wraps from the chain of causes.
fn number_in(error: &io::Error) -> Option<i32> {
    error.raw_os_error().or_else(|| OsError::find(error.get_ref()?)?.code)
}

impl From<io::Error> for OsError {
    fn from(error: io::Error) -> Self {
        Self { text: error.to_string(), code: Self::find(&error).and_then(|found| found.code) }
    }
}

/// A file or a message in a version of its format that this program does not read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnose())]
pub struct OtherVersion {
    /// The version that it has.
    pub found: u64,
    /// The version that this program reads.
    pub own: u64,
}

impl OtherVersion {
    /// Fails unless the versions are equal.
    pub fn check(found: impl Into<u64>, own: impl Into<u64>) -> Result<(), Self> {
        let versions = Self { found: found.into(), own: own.into() };
        if versions.found == versions.own { Ok(()) } else { Err(versions) }
    }
}

impl Diagnose for OtherVersion {
    fn diagnose(&self) -> Diagnostic {
        let Self { found, own } = self;
        let (age, remedy) = match found < own {
            true => ("an older", "go back to the release that wrote it"),
            false => ("a newer", "upgrade to the release that wrote it"),
        };
        let message = format!(
            "version {found}, but this program reads version {own}, so it is from {age} release"
        );
        Diagnostic::new(message).with_remedy(remedy).see(Section::Upgrade)
    }
}

impl Diagnose for io::Error {}
impl Diagnose for OsError {}
impl Diagnose for serde_json::Error {}
impl Diagnose for toml::ser::Error {}

/// Of each text. A list of a hundred invalid settings fits.
const MAX_CHARS: usize = 16_384;
const MAX_CAUSES: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;

    fn full_disk() -> Diagnostic {
        io::Error::from(Errno::NOSPC).diagnose().context("cannot write a")
    }

    #[test]
    fn a_remedy_survives_another_rank_and_another_error() {
        let origin = Origin { rank: 2, host: "h".into(), is_this_rank: false };
        let sent = full_disk().with_remedy("resume").see(Section::Resume).with_origin(origin);
        let received: Diagnostic = borsh::from_slice(&borsh::to_vec(&sent).unwrap()).unwrap();
        let report = received.report();
        let lines: Vec<&str> = report.lines().map(str::trim).collect();
        assert_eq!(lines[0], "rank 2 on h: cannot write a");
        assert_eq!(lines[2..4], ["resume", limits::remedy(Errno::NOSPC).unwrap()]);
        assert_eq!(lines[4], "see docs/reference/troubleshooting.md#resume");
        assert_eq!(received.blame(), &Blame::Machine);
        assert_eq!(io::Error::other(received).diagnose().errno(), Some(Errno::NOSPC));
    }

    #[test]
    fn text_that_looks_like_an_os_error_is_none() {
        let quoted = io::Error::other(io::Error::from(Errno::NOSPC).to_string());
        assert_eq!(quoted.diagnose().errno(), None);
        assert_eq!(quoted.diagnose().report(), quoted.to_string());
    }

    #[test]
    fn a_bounded_diagnostic_keeps_its_root_cause_and_its_remedy() {
        let long = "ü".repeat(10 * MAX_CHARS);
        let deep = (0..100).fold(full_disk(), |inner, _| inner.context(&long));
        let bounded = deep.with_remedy("retry").bounded();
        assert!(borsh::to_vec(&bounded).unwrap().len() < 2 * (MAX_CAUSES + 1) * MAX_CHARS);
        assert!(bounded.to_string().ends_with(&format!("{}; retry", full_disk())));
    }

    #[test]
    fn another_version_is_called_older_or_newer() {
        let text = |found: u32| OtherVersion::check(found, 5_u32).unwrap_err().to_string();
        assert!(text(4).contains("an older release; go back"), "{}", text(4));
        assert!(text(6).contains("a newer release; upgrade"), "{}", text(6));
    }
}
