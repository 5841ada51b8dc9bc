//! Mutation tests of the emulator: plants bugs in the kernels, one at a time, and requires that a
//! test catches each.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Mutex;
use std::{env, fmt, fs, process, thread};

use super::emulator::on_emulator;
use super::machine_code::{ARCHITECTURES, is_empty, is_performance_note, kernel_files};
use crate::process::{TempDir, read_file};
use crate::{Result, workspace};

/// The list of bugs, which describes its own format.
const BUGS: &str = include_str!("../../../tests/emulator/planted-bugs.txt");

/// A replacement in one line of a file in `kernels/`.
#[derive(Hash)]
struct Bug {
    file: &'static str,
    /// The file to recompile: `file` itself, unless that is a header.
    compiled: &'static str,
    /// A filter for the `cuda` tests.
    tests: &'static str,
    /// Which of the lines that contain `text` is changed, counted from 1.
    occurrence: usize,
    text: &'static str,
    replacement: &'static str,
    /// What the failure must say, so that it has the right cause.
    symptom: &'static str,
}

/// Plants `count` bugs, drawn with `NEUROSHARD_TEST_SEED`, with one thread per core.
pub fn check(count: usize) -> Result {
    let seed = env::var("NEUROSHARD_TEST_SEED").unwrap_or_else(|_| process::id().to_string());
    let mut bugs = all_bugs()?;
    bugs.sort_by_cached_key(|bug| {
        let mut hasher = DefaultHasher::new();
        (&seed, bug).hash(&mut hasher);
        hasher.finish()
    });
    bugs.truncate(count);
    let count = bugs.len();
    println!("-- {count} planted bugs, drawn with seed {seed}");

    let queue = Mutex::new(bugs);
    let next_bug = || queue.lock().ok()?.pop();
    let work = || std::iter::from_fn(next_bug).filter(Bug::is_caught).count();
    let cores = thread::available_parallelism()?.get();
    let caught: usize = thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        workers.into_iter().map(|worker| worker.join().unwrap_or(0)).sum()
    });
    if caught < count {
        return Err(format!("only {caught} of {count} planted bugs were caught").into());
    }
    println!("{caught} of {count} planted bugs caught");
    Ok(())
}

fn all_bugs() -> Result<Vec<Bug>> {
    let lines = BUGS.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| Bug::parse(line).ok_or(format!("not a planted bug: {line}").into())).collect()
}

impl Bug {
    fn parse(line: &'static str) -> Option<Self> {
        let fields: Vec<&str> = line.split('|').collect();
        let [files, tests, occurrence, text, replacement, symptom] = fields[..] else {
            return None;
        };
        let (file, compiled) = files.split_once(' ').unwrap_or((files, files));
        let occurrence = occurrence.parse().ok().filter(|&number| number > 0)?;
        Some(Self { file, compiled, tests, occurrence, text, replacement, symptom })
    }

    /// Tries the bug, and prints the verdict. A bug that does not compile is not caught.
    fn is_caught(&self) -> bool {
        let verdict = self.find_symptom();
        match &verdict {
            Ok(line) => println!("caught {self}\n    {line}"),
            Err(error) => println!("MISSED {self}: {error}"),
        }
        verdict.is_ok()
    }

    /// Returns the line with the symptom: from the compiler's notes, or from the failed tests.
    fn find_symptom(&self) -> Result<String> {
        let dir = TempDir::new()?;
        let kernels = dir.path().join("kernels");
        self.plant(&kernels)?;
        let stem = self.compiled.trim_end_matches(".cu").rsplit('/').next().unwrap_or_default();
        let [ampere, hopper] = ARCHITECTURES;
        let architecture = if is_empty(stem, ampere) { hopper } else { ampere };
        // The tests look for the compiler beside the folder.
        symlink(workspace::root().join("target"), dir.path().join("target"))?;
        let mut tests = on_emulator("cuda")?;
        tests.env("NEUROSHARD_KERNELS", kernels).env("XDG_CACHE_HOME", dir.path());
        // A real GPU would hang in a deadlock.
        tests.env("NEUROSHARD_EMULATOR_ARCHITECTURE", architecture).env("CUDA_VISIBLE_DEVICES", "");
        let output = tests.arg(self.tests).output()?;
        let text = String::from_utf8_lossy(&output.stdout);

        let cached = fs::read_dir(dir.path().join("neuroshard/kernels")).into_iter().flatten();
        let mut cached = cached.flatten().map(|entry| entry.path());
        let report = cached.find(|path| path.extension().is_some_and(|it| it == "report"));
        let report = read_file(report.ok_or_else(|| format!("it was not compiled:{text}"))?)?;
        let mut notes = report.lines().filter(|line| is_performance_note(line));
        if let Some(note) = notes.find(|note| note.contains(self.symptom)) {
            return Ok(note.to_owned());
        }
        match text.lines().find(|line| line.contains(self.symptom)) {
            Some(line) if !output.status.success() => Ok(line.to_owned()),
            _ => Err(format!("no test failed with `{}`:{text}", self.symptom).into()),
        }
    }

    /// Writes a folder with the headers and the one file to recompile. The others stay as embedded.
    fn plant(&self, folder: &Path) -> Result {
        for file in kernel_files()? {
            if file == Path::new(self.compiled) || file.extension().is_some_and(|it| it != "cu") {
                let copy = folder.join(&file);
                fs::create_dir_all(copy.parent().unwrap_or(folder))?;
                fs::copy(Path::new("kernels").join(file), copy)?;
            }
        }
        let path = folder.join(self.file);
        Ok(fs::write(&path, self.apply(&read_file(&path)?)?)?)
    }

    fn apply(&self, source: &str) -> Result<String> {
        let mut lines: Vec<String> = source.split_inclusive('\n').map(String::from).collect();
        let line = lines
            .iter_mut()
            .filter(|line| line.contains(self.text))
            .nth(self.occurrence - 1)
            .ok_or_else(|| format!("no line matches the planted bug {self}"))?;
        *line = line.replacen(self.text, self.replacement, 1);
        Ok(lines.concat())
    }
}

impl fmt::Display for Bug {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { file, text, occurrence, replacement, .. } = self;
        write!(f, "{file}, `{text}` ({occurrence}) -> `{replacement}`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A normal run plants only a sample, so it would not notice an outdated bug.
    #[test]
    fn every_planted_bug_still_applies() {
        for bug in all_bugs().unwrap() {
            let source = read_file(workspace::root().join("kernels").join(bug.file)).unwrap();
            assert_ne!(bug.apply(&source).unwrap(), source, "{bug}");
        }
    }
}
