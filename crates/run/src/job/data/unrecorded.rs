//! Prepares text again for a run that has no recipe of its dataset, but only the hash of its
//! tokens.

use std::path::{Path, PathBuf};

use neuroshard_base::files;
use neuroshard_data::{Options, Preparation};

use super::{cache, options_for_text, restore, trained_on};
use crate::config::RunConfig;
use crate::job::inputs::newest_checkpoint;
use crate::job::{Error, Request, TOKENIZER_FILE};

/// The options with which `train` may have prepared the text of a run with these `settings`: with
/// each of the `tokenizers` that exists, and then with a learned one. A run does not record whether
/// its sizes were given or followed from the text. Never empty.
pub fn likely_options(
    settings: &RunConfig,
    tokenizers: impl IntoIterator<Item = PathBuf>,
) -> Vec<Options> {
    let given = tokenizers.into_iter().filter(|it| is_file(it)).map(|it| (Some(it), None));
    let mut all = Vec::new();
    for (tokenizer, vocab) in given.chain([(None, settings.model.vocab), (None, None)]) {
        for seq_len in [None, Some(settings.train.seq_len)] {
            all.push(options_for_text(tokenizer.clone(), vocab, seq_len));
        }
    }
    all.dedup();
    all
}

fn is_file(path: &Path) -> bool {
    files::metadata(path).is_ok_and(|found| found.is_file())
}

impl Request {
    /// Prepares the deleted dataset of the run with these `settings` again, from `paths`.
    pub(super) fn restore_unrecorded(
        &self,
        paths: &[PathBuf],
        settings: &RunConfig,
    ) -> Result<PathBuf, Error> {
        let run = &settings.run.dir;
        let Some((checkpoint, manifest)) = newest_checkpoint(run)? else {
            return cache::prepare_cached(paths, &self.text_options()?, run);
        };
        let attempt = |options: Options| {
            let options = Options { text: self.text.clone(), ..options };
            let preparation =
                cache::show_progress(paths, |show| Preparation::new(paths, &options, show))?;
            restore(preparation.into_version_3(), paths, run, Some(trained_on(&manifest)))
        };
        let all = likely_options(settings, [checkpoint.join(TOKENIZER_FILE)]);
        let mut first_error = None;
        for options in all.into_iter().filter(|options| options.tokenizer.is_some()) {
            match attempt(options) {
                Ok(dir) => return Ok(dir),
                Err(error) => _ = first_error.get_or_insert(error),
            }
        }
        let changed = || Error::TextChanged { run: run.clone(), data: super::names(paths) };
        Err(first_error.unwrap_or_else(changed))
    }
}
