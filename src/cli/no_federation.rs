//! What the other commands call in `federation/`, for a build without that cargo feature.

use std::path::Path;

use neuroshard_base::crypto::{KEY_FILE, PeerId, SigningKey};
use neuroshard_run::job::Request;
use neuroshard_serve::{Server, ServerOptions};
use neuroshard_train::provenance::FederationOrigin;

use super::output::Stdout;
use super::{CommandStatus, Failure};
use crate::config::RunConfig;
use crate::job::DeviceConfig;

#[derive(Debug, clap::Subcommand)]
pub enum Command {}

impl Command {
    pub fn is_daemon(&self) -> bool {
        match *self {}
    }

    pub fn is_live(&self) -> bool {
        match *self {}
    }

    pub fn writes_drafts(&self) -> bool {
        match *self {}
    }
}

pub fn run(command: Command, _out: &mut Stdout) -> Result<CommandStatus, Failure> {
    match command {}
}

#[derive(Debug, clap::Args)]
pub struct ForecastArgs {}

impl ForecastArgs {
    pub fn is_given(&self) -> bool {
        false
    }

    pub fn forecast(
        &self,
        _: &Request,
        _: DeviceConfig,
    ) -> Result<(RunConfig, NoForecast), Failure> {
        Err(ABSENT.into())
    }
}

pub enum NoForecast {}

impl NoForecast {
    pub fn to_json(&self) -> serde_json::Value {
        match *self {}
    }

    pub fn print(&self, _out: &mut Stdout) -> Result<(), Failure> {
        match *self {}
    }
}

#[derive(Debug, clap::Args)]
pub struct ServeArgs {}

impl ServeArgs {
    pub fn configure(&self, options: ServerOptions) -> Result<ServerOptions, Failure> {
        Ok(options)
    }

    pub fn expose(&self, server: Server, _out: &mut Stdout) -> Result<Server, Failure> {
        Ok(server)
    }
}

const ABSENT: &str = "this program was built without the feature `federation`";

pub fn member_config(_dir: &Path, _overrides: &[String]) -> Result<RunConfig, Failure> {
    Err(ABSENT.into())
}

pub fn load_or_create_key(dir: &Path) -> Result<PeerId, Failure> {
    neuroshard_base::files::create_dir(dir, 0o755)?;
    let file = dir.join(KEY_FILE);
    let key = if file.exists() { SigningKey::load(&file) } else { SigningKey::create(&file) };
    Ok(key?.public_key())
}

pub fn warn_of_missing_history(_dir: &Path, _origin: &FederationOrigin) {}

pub mod status {
    use std::path::Path;

    use crate::cli::Failure;
    use crate::cli::status::StatusView;
    use crate::job::PathKind;

    pub fn view(path: &Path, kind: PathKind) -> Result<StatusView, Failure> {
        Err(kind.needs_federation(path))
    }

    pub fn page(_dir: &Path, _kind: PathKind) -> Result<Option<neuroshard_page::Page>, Failure> {
        Ok(None)
    }

    pub fn member_summary(_dir: &Path) -> Result<String, Failure> {
        Ok(PathKind::Member.to_string())
    }
}
