//! [`RunArgs`]: the arguments that describe a run, which `train` and `plan` share.

use std::path::{Path, PathBuf};

use neuroshard_base::metrics::RunDir;
use neuroshard_base::shell::quote;
use neuroshard_collective as collective;
use neuroshard_run::job::{check_data, command_line, list_directory};

use super::Failure;
use super::job_args::JobArgs;
use crate::job::{JobConfig, PathKind, ResumeMode};

#[derive(Clone, Debug, Default, clap::Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub job: JobArgs,
    /// Also measure the loss on this text: a file, a directory, a prepared dataset, or
    /// OWNER/DATASET[:SUBSET[:SPLIT]] on the Hub. Repeatable.
    #[arg(long, value_name = "TEXT")]
    pub eval: Vec<PathBuf>,
    /// Directory of the new run. Default: runs/NAME, after the first DATA.
    #[arg(long, value_name = "RUN")]
    pub out: Option<PathBuf>,
    /// Continue a run from its latest checkpoint, exactly as if it had never stopped. Name the run,
    /// unless it is the only one here, or add --resume to the command that started it.
    #[arg(long, value_name = "RUN", conflicts_with = "resume_or_start")]
    pub resume: Option<Option<PathBuf>>,
    /// Resume the run if it exists, and start it otherwise. For jobs that a scheduler requeues.
    #[arg(long, help_heading = "Advanced")]
    pub resume_or_start: bool,
    /// Run this many ranks as threads of one process. Under mpirun or srun, each process is a rank
    /// and this flag is not needed.
    #[arg(long, value_name = "N", help_heading = "Advanced")]
    pub ranks: Option<usize>,
}

impl RunArgs {
    /// The job that these arguments describe. Fails if a flag and `--set` decide the same thing.
    pub fn job_config(&self) -> Result<JobConfig, Failure> {
        let job = self.job.job_config()?;
        let resumed = self.resumed_run()?;
        for (flag, dir) in [("--out", &self.out), ("--resume", &resumed)] {
            if dir.is_some() {
                self.job.check_not_set(flag, "run.dir")?;
            }
        }
        let resume = match (&self.resume, self.resume_or_start) {
            (Some(_), _) => ResumeMode::Always,
            (None, true) => ResumeMode::IfPresent,
            (None, false) => ResumeMode::Never,
        };
        let dir = resumed.or_else(|| self.out.clone());
        let mut config = JobConfig { dir, eval: self.eval.clone(), resume, ..job };
        // Of several processes, only rank 0 needs the text, and it checks that once they have met.
        if collective::launched_processes() == 1 {
            config.data.iter().try_for_each(|path| check_data(path))?;
        }
        let default = JobConfig::default().run_dir()?;
        if resume == ResumeMode::Always
            && config.dir.is_none()
            && config.file.is_none()
            && config.run_dir().is_ok_and(|dir| dir == default && !RunDir::new(&dir).has_run())
        {
            config.dir = only_run()?;
        }
        Ok(config)
    }

    /// The run that `--resume` names, if it names one.
    fn resumed_run(&self) -> Result<Option<PathBuf>, Failure> {
        let Some(Some(run)) = &self.resume else { return Ok(None) };
        let problem = if run.is_file() {
            "names a file instead of a run; to resume the run on that text, put --resume last"
        } else if self.out.is_some() || self.job.from.is_some() {
            "continues that run in place; for a new run that starts from it, write --from RUN \
             --out NEW"
        } else {
            return Ok(Some(run.clone()));
        };
        Err(format!("--resume {} {problem}", quote(run)).into())
    }
}

/// The run that `--resume` means if nothing names one: the current directory, or else the only run
/// that `status` lists.
fn only_run() -> Result<Option<PathBuf>, Failure> {
    let here = Path::new(".");
    // Any project may have one of the two.
    if RunDir::new(here).config().is_file() && RunDir::new(here).checkpoints().is_dir() {
        return Ok(Some(here.into()));
    }
    let listed = list_directory(here);
    let runs = listed.iter().filter(|(_, kind)| *kind == PathKind::Run);
    let runs = Vec::from_iter(runs.map(|(path, _)| path.strip_prefix(".").unwrap_or(path)));
    if runs.len() <= 1 {
        return Ok(runs.first().map(PathBuf::from));
    }
    let command = |run: &&Path| command_line(["train", "--resume", &run.to_string_lossy()]);
    let commands = Vec::from_iter(runs.iter().map(command)).join("\n  ");
    Err(format!("--resume: there are {} runs here; name one:\n  {commands}", runs.len()).into())
}
