//! `neuroshard checkpoint diff`: what differs between two checkpoints.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::path::PathBuf;

use rayon::prelude::*;
use serde::Serialize;
use serde_json::json;

use super::output::{Stdout, print_to_stderr};
use super::{CommandStatus, Failure, error_lines};
use crate::checkpoint;
use crate::checkpoint::SavedCheckpoint;
use crate::checkpoint::TensorEntry;
use crate::job::{checkpoints_of, find_checkpoint};
use crate::train;

/// Arguments of `checkpoint diff`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub struct Args {
    /// A checkpoint, or a run folder. Of two run folders, the newest step that both have is compared.
    a: PathBuf,
    /// The other one.
    b: PathBuf,
    /// Prints JSON.
    #[arg(long)]
    json: bool,
}

const AFTER_HELP: &str = "\
Example:
  neuroshard checkpoint diff runs/a runs/b

Exit codes, as of `diff`: 0 equal to the last bit, 1 different, 2 cannot be compared.
Tensors are compared by the hashes in the checkpoints. Only those that differ are read.";

/// Runs the command.
pub fn run(args: &Args, out: &mut Stdout) -> Result<CommandStatus, Failure> {
    let difference = match Difference::find(&args.a, &args.b) {
        Ok(difference) => difference,
        Err(error) => {
            print_to_stderr(error_lines(error.as_ref()));
            return Ok(CommandStatus::Unusable);
        }
    };
    match args.json {
        true => out.json(&difference.to_json())?,
        false => difference.print(out)?,
    }
    Ok(if difference.is_none() { CommandStatus::Done } else { CommandStatus::Failed })
}

/// Two checkpoints and what differs.
struct Difference {
    checkpoints: [SavedCheckpoint; 2],
    /// Settings that decide results, in words.
    settings: Vec<String>,
    tensors: Vec<TensorDifference>,
}

/// A tensor that is not the same in both.
#[derive(Debug, Serialize)]
struct TensorDifference {
    /// Its name in the files.
    name: String,
    /// Hash and shape in each checkpoint. `None` where there is none of this name.
    found: [Option<(String, Vec<usize>)>; 2],
    /// How the elements differ, if the shapes are equal.
    elements: Option<ElementDifference>,
}

/// How the elements of two tensors differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
struct ElementDifference {
    /// Number of elements with other bits.
    count: u64,
    /// Number of elements in all.
    of: u64,
    /// The largest absolute difference.
    largest: f32,
    /// Number of differences that are no number, because an element is NaN or infinite.
    not_finite: u64,
}

impl Difference {
    fn find(a: &Path, b: &Path) -> Result<Self, Failure> {
        let checkpoints = match newest_common(a, b)? {
            Some([a, b]) => [SavedCheckpoint::open(&a)?, SavedCheckpoint::open(&b)?],
            None => [find_checkpoint(a)?, find_checkpoint(b)?],
        };
        let [of_a, of_b] = checkpoints.each_ref().map(SavedCheckpoint::manifest);
        let settings = train::differing_settings(&of_a.plan, &of_b.plan);
        let key = |entry: &TensorEntry| entry.group.key(&entry.name);
        let named = |entries: &[TensorEntry], name: &str| {
            entries.iter().find(|entry| key(entry) == name).cloned()
        };
        let only_in_b = of_b.tensors.iter().map(key);
        let only_in_b = only_in_b.filter(|name| named(&of_a.tensors, name).is_none());
        let names: Vec<String> = of_a.tensors.iter().map(key).chain(only_in_b).collect();
        let compare = |name: String| {
            let entries = [named(&of_a.tensors, &name), named(&of_b.tensors, &name)];
            TensorDifference::find(name, entries, checkpoints.each_ref()).transpose()
        };
        let tensors = names.into_par_iter().filter_map(compare).collect::<Result<_, _>>()?;
        Ok(Self { settings, tensors, checkpoints })
    }

    /// Whether the states and the jobs are equal to the last bit.
    fn is_none(&self) -> bool {
        let [a, b] = self.checkpoints.each_ref().map(|saved| saved.manifest().state_hash);
        a == b && self.settings.is_empty()
    }

    fn print(&self, out: &mut Stdout) -> Result<(), Failure> {
        for (name, saved) in ["a", "b"].iter().zip(&self.checkpoints) {
            let (manifest, path) = (saved.manifest(), saved.path().display());
            out.line(format_args!("{name}         {path}, step {}", manifest.progress.step))?;
            out.line(format_args!("          state {}", manifest.state_hash))?;
        }
        for (i, setting) in self.settings.iter().enumerate() {
            out.line(format_args!("{:9} {setting}", if i == 0 { "settings" } else { "" }))?;
        }
        let all = self.checkpoints[0].manifest().tensors.len();
        out.line(format_args!("tensors   {} of {all} differ", self.tensors.len()))?;
        let width = self.tensors.iter().map(|tensor| tensor.name.len()).max().unwrap_or(0);
        for tensor in &self.tensors {
            out.line(format_args!("  {:width$}  {}", tensor.name, tensor.describe()))?;
        }
        let progress = self.checkpoints.each_ref().map(|saved| &saved.manifest().progress);
        out.line(match self.is_none() {
            true => "equal     to the last bit",
            false if !self.tensors.is_empty() => "different",
            false if progress[0] != progress[1] => {
                "different only in the position: step, data or random numbers"
            }
            false => "different only in the settings",
        })
    }

    fn to_json(&self) -> serde_json::Value {
        let [a, b] = self.checkpoints.each_ref().map(|saved| {
            let manifest = saved.manifest();
            json!({
                "path": saved.path(),
                "progress": manifest.progress,
                "state_hash": manifest.state_hash,
                "plan_hash": manifest.plan_hash,
            })
        });
        json!({
            "equal": self.is_none(),
            "a": a,
            "b": b,
            "settings": self.settings,
            "tensors": self.tensors,
        })
    }
}

impl TensorDifference {
    /// Compares the tensor `name`. `None` if it is the same in both.
    fn find(
        name: String,
        entries: [Option<TensorEntry>; 2],
        checkpoints: [&SavedCheckpoint; 2],
    ) -> Result<Option<Self>, Failure> {
        let elements = match &entries {
            [Some(a), Some(b)] if a.hash == b.hash && a.shape == b.shape => return Ok(None),
            [Some(a), Some(b)] if a.shape == b.shape => {
                let [a, b] = [open(checkpoints[0], a)?, open(checkpoints[1], b)?];
                Some(compare_elements(&a, &b)?)
            }
            _ => None,
        };
        let found = entries.map(|entry| entry.map(|entry| (entry.hash.to_string(), entry.shape)));
        Ok(Some(Self { name, found, elements }))
    }

    fn describe(&self) -> String {
        let hashes = self.found.each_ref().map(|found| match found {
            Some((hash, _)) => hash.get(..12).unwrap_or(hash),
            None => "missing",
        });
        let hashes = format!("{} {}", hashes[0], hashes[1]);
        let shapes = self.found.each_ref().map(|found| found.as_ref().map(|(_, shape)| shape));
        match (&self.elements, shapes) {
            (Some(elements), _) => {
                let ElementDifference { count, of, largest, not_finite } = elements;
                let strange = match not_finite {
                    0 => String::new(),
                    n => format!(", {n} not finite"),
                };
                format!("{hashes}  {count} of {of} elements, by at most {largest:.3e}{strange}")
            }
            (None, [Some(a), Some(b)]) => format!("{hashes}  shape {a:?} and {b:?}"),
            (None, _) => hashes,
        }
    }
}

/// The bytes of a tensor in its file.
struct TensorBytes {
    path: PathBuf,
    file: File,
    start: u64,
    size_bytes: u64,
}

/// Opens the file of a tensor, and checks that its bytes are those that were written.
fn open(saved: &SavedCheckpoint, entry: &TensorEntry) -> Result<TensorBytes, Failure> {
    let path = saved.path().join(entry.group.file());
    let cannot = |error| format!("cannot read {}: {error}", path.display());
    let file = File::open(&path).map_err(cannot)?;
    let size_bytes = entry.size_bytes().ok_or("a tensor is too large")?;
    let hash = checkpoint::hash_range(&file, entry.offset, size_bytes).map_err(cannot)?;
    if hash != entry.hash {
        let name = entry.group.key(&entry.name);
        return Err(format!("{}: the bytes of {name} are damaged", path.display()).into());
    }
    Ok(TensorBytes { path, file, start: entry.offset, size_bytes })
}

fn compare_elements(a: &TensorBytes, b: &TensorBytes) -> Result<ElementDifference, Failure> {
    let mut found = ElementDifference { of: a.size_bytes / 4, ..Default::default() };
    let mut at = 0;
    while at < a.size_bytes {
        let len = (a.size_bytes - at).min(PIECE_BYTES) as usize;
        let read = |tensor: &TensorBytes| {
            let mut bytes = vec![0; len];
            match tensor.file.read_exact_at(&mut bytes, tensor.start + at) {
                Ok(()) => Ok(bytes),
                Err(error) => Err(format!("cannot read {}: {error}", tensor.path.display())),
            }
        };
        found.add(&read(a)?, &read(b)?);
        at += len as u64;
    }
    Ok(found)
}

impl ElementDifference {
    /// Adds two equally long pieces of little-endian f32.
    fn add(&mut self, a: &[u8], b: &[u8]) {
        for (a, b) in a.as_chunks().0.iter().zip(b.as_chunks().0) {
            if a == b {
                continue;
            }
            self.count += 1;
            let difference = (f32::from_le_bytes(*a) - f32::from_le_bytes(*b)).abs();
            match difference.is_finite() {
                true => self.largest = self.largest.max(difference),
                false => self.not_finite += 1,
            }
        }
    }
}

/// The checkpoints of the newest step that two run folders both have. `None` if one is a checkpoint,
/// or they have no step in common.
fn newest_common(a: &Path, b: &Path) -> Result<Option<[PathBuf; 2]>, Failure> {
    let (Some(a), Some(b)) = (checkpoints_of(a), checkpoints_of(b)) else { return Ok(None) };
    let of_b = checkpoint::list_steps(&b)?;
    let step = checkpoint::list_steps(&a)?.into_iter().rev().find(|step| of_b.contains(step));
    Ok(step.map(|step| [a, b].map(|dir| checkpoint::path_for_step(&dir, step))))
}

/// Bytes read at a time.
const PIECE_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elements_are_compared_by_bits_and_by_value() {
        let bytes =
            |values: &[f32]| values.iter().flat_map(|v| v.to_le_bytes()).collect::<Vec<_>>();
        let mut found = ElementDifference::default();
        let a = bytes(&[1.0, 0.0, 2.0, f32::NAN, f32::NAN]);
        found.add(&a, &bytes(&[1.0, -0.0, 2.5, 1.0, f32::NAN]));
        let want = ElementDifference { count: 3, of: 0, largest: 0.5, not_finite: 1 };
        assert_eq!(found, want);
    }
}
