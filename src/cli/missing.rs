//! What to say where a folder should have a run or a checkpoint, and has none.

use std::fs;
use std::path::Path;
use std::path::PathBuf;

use super::Failure;
use super::next::command_line;
use super::start::run_of;
use crate::checkpoint;
use crate::data;
use crate::metrics::RunFolder;
use crate::nearest::nearest;

/// Checks that there is a folder.
pub fn check_folder(dir: &Path) -> Result<(), Failure> {
    let shown = dir.display();
    match fs::metadata(dir) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(format!("{shown} is a file; name the folder of a run").into()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let meant = did_you_mean(dir);
            let remedy = if meant.is_empty() { "; name the folder of a run" } else { &meant };
            Err(format!("there is no folder {shown}{remedy}").into())
        }
        Err(error) => Err(format!("cannot read {shown}: {error}").into()),
    }
}

/// Why no checkpoint could be opened in `dir`, and what to name instead.
pub fn explain(dir: &Path, error: checkpoint::Error) -> Failure {
    if let Err(missing) = check_folder(dir) {
        return missing;
    }
    let (shown, name) = (dir.display(), dir.to_string_lossy());
    if data::Manifest::load(dir).is_ok() {
        let set = format!("data.dir={name}");
        let command = command_line(["train", "runs/NAME", "--set", &set]);
        return format!("{shown} has prepared data and no run; this trains one:\n  {command}")
            .into();
    }
    if !matches!(error, checkpoint::Error::NotACheckpoint { .. }) {
        return error.into();
    }
    if RunFolder::new(dir).has_run() {
        let command = command_line(["train", &name, "--resume"]);
        return format!("the run {shown} has no checkpoint yet; this trains on:\n  {command}")
            .into();
    }
    if dir.join("config.json").is_file() {
        let command = command_line(["import", "--hf", &name, "--out", "runs/NAME"]);
        return format!("{shown} is a Hugging Face folder; this makes a run of it:\n  {command}")
            .into();
    }
    match runs_in(dir).into_iter().min() {
        Some(run) => {
            format!("{shown} is no run; name one in it, such as {}", dir.join(run).display()).into()
        }
        None => error.into(),
    }
}

/// A question that names the run beside `dir` whose name is most similar, if one is.
pub fn did_you_mean(dir: &Path) -> String {
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    let names = runs_in(parent.unwrap_or_else(|| Path::new(".")));
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let near = nearest(&name, names.iter().map(String::as_str));
    let near: Option<PathBuf> = near.map(|near| dir.with_file_name(near));
    near.map_or_else(String::new, |near| format!("; did you mean {}?", near.display()))
}

/// The names of the runs in a folder.
fn runs_in(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let runs = entries.filter(|entry| RunFolder::new(&entry.path()).has_run());
    runs.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

/// Why a run cannot be resumed, with the run that was probably meant.
pub fn no_run(dir: &Path) -> String {
    let (shown, meant) = (dir.display(), did_you_mean(dir));
    if let Some(run) = run_of(dir).filter(|_| dir.is_dir()) {
        return format!(
            "{shown} is a checkpoint; resume its run {}, or begin a new run there with --from",
            run.display()
        );
    }
    format!(
        "there is no run in {shown} to resume{meant}\n  \
         --resume-or-start begins one where there is none"
    )
}
