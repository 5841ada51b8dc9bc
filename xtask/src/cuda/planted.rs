//! Mutation tests of the emulator: plants bugs in the kernels, one at a time, and requires that a
//! replay catches each.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::path::Path;
use std::sync::Mutex;
use std::{env, fmt, process, thread};

use super::emulator::{BUILD_SCRIPT, OUT, REPLAYS, Replay};
use crate::Result;
use crate::process::{Run, cmd, read_file};

/// The list of bugs, which describes its own format.
const BUGS: &str = include_str!("../../../emulator/planted-bugs.txt");

/// A replacement in one line of a file in `kernels/`.
#[derive(Hash)]
struct Bug {
    file: &'static str,
    /// The file to recompile: `file` itself, unless that is a header.
    compiled: &'static str,
    /// Only kernels whose names start with this are replayed.
    kernels: &'static str,
    /// Which of the lines that contain `text` is changed, counted from 1.
    occurrence: usize,
    text: &'static str,
    replacement: &'static str,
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
    let work = |worker: usize| {
        let dir = Path::new(OUT).join(format!("planted-{worker}"));
        std::iter::from_fn(next_bug).filter(|bug| bug.is_caught(&dir)).count()
    };
    let cores = thread::available_parallelism()?.get();
    let caught: usize = thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|worker| scope.spawn(move || work(worker))).collect();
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
        let [files, kernels, occurrence, text, replacement] = fields[..] else { return None };
        let (file, compiled) = files.split_once(' ').unwrap_or((files, files));
        let occurrence = occurrence.parse().ok().filter(|&number| number > 0)?;
        Some(Self { file, compiled, kernels, occurrence, text, replacement })
    }

    /// Tries the bug in the scratch directory `dir`, and prints the verdict. A bug that does not
    /// compile is not caught.
    fn is_caught(&self, dir: &Path) -> bool {
        fs::remove_dir_all(dir).ok();
        let verdict = self.first_failing_replay(dir);
        fs::remove_dir_all(dir).ok();
        match &verdict {
            Ok(Some(replay)) => println!("caught by {}: {self}", replay.name),
            Ok(None) => println!("MISSED: {self}"),
            Err(error) => println!("FAILED to try {self}: {error}"),
        }
        matches!(verdict, Ok(Some(_)))
    }

    fn first_failing_replay(&self, dir: &Path) -> Result<Option<&'static Replay>> {
        fs::create_dir_all(dir)?;
        cmd!("cp", "-a", "kernels", dir).run()?;
        let path = dir.join("kernels").join(self.file);
        let source = self.apply(&read_file(&path)?)?;
        // With its old time stamp, a header does not cause all other kernels to be recompiled.
        let modified = fs::metadata(&path)?.modified()?;
        let mut file = File::create(&path)?;
        file.write_all(source.as_bytes())?;
        file.set_modified(modified)?;

        for replay in REPLAYS {
            if !dir.join(replay.program).exists() {
                self.build(replay, dir)?;
            }
            if !replay.command(dir).args(["--only", self.kernels]).succeeds() {
                return Ok(Some(replay));
            }
        }
        Ok(None)
    }

    /// Builds the replay's program in `dir`, reusing the objects of all other kernels.
    fn build(&self, replay: &Replay, dir: &Path) -> Result {
        cmd!("cp", "-a", Path::new(OUT).join(replay.objects), dir).run()?;
        let object = Path::new(self.compiled).with_extension("kernel.o");
        fs::remove_file(dir.join(replay.objects).join(object))?;
        cmd!(BUILD_SCRIPT, "--kernels", dir.join("kernels"), "--out", dir, replay.program)
            .read()?;
        Ok(())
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
    use crate::workspace;

    /// A normal run plants only a sample, so it would not notice an outdated bug.
    #[test]
    fn every_planted_bug_still_applies() {
        for bug in all_bugs().unwrap() {
            let source = read_file(workspace::root().join("kernels").join(bug.file)).unwrap();
            assert_ne!(bug.apply(&source).unwrap(), source, "{bug}");
        }
    }
}
