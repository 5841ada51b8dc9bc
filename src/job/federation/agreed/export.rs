//! Writes the agreed weights as a Hugging Face directory for strangers, one tensor at a time.
//!
//! The weights are those of `neuroshard export`, but this needs neither a trainer nor the memory
//! for a model, so a node can do it.

use std::cell::RefCell;
use std::ops::Range;
use std::path::Path;

use neuroshard_diloco::codec::SLAB;
use neuroshard_diloco::genesis::Genesis;
use neuroshard_diloco::history::{History, InitialWeights, OuterReader, OuterSetup};
use neuroshard_kernels::ops::Precision;
use neuroshard_train::checkpoint::Attachment;
use neuroshard_train::export::{
    self, CONFIG_FILE, Contents, DEFAULT_FILE_BYTES, ExportDtype, HfConfig, KeptFile, TextFiles,
    Weight,
};
use neuroshard_train::model::{Dims, MergeLoss, merge_adapter};
use neuroshard_train::train::provenance::{
    CARD_FILE, ChainSummary, ExportFormat, ExportManifest, FederationOrigin, ModelOrigin,
    license_metadata, publish,
};
use neuroshard_train::train::{StopSignal, merge_attachments};
use serde_json::Value;

use super::datasets::with_local_data;
use super::initial_model::model_files;
use super::job::FederatedJob;
use super::model::{RoundMixture, lineage_of, origin_of};
use crate::job::{Error, attachments};

/// The weights after some rounds of a node's history. Its files stay readable even if the node
/// prunes them meanwhile.
pub(crate) struct StreamedModel<'a> {
    genesis: &'a Genesis,
    history: &'a History,
    setup: OuterSetup,
    reader: RefCell<OuterReader>,
    /// How often the model has grown.
    size: usize,
    /// With LoRA, the base model.
    frozen: Option<InitialWeights>,
}

impl<'a> StreamedModel<'a> {
    /// Opens the snapshot before `rounds`, and their updates.
    pub fn open(
        genesis: &'a Genesis,
        history: &'a History,
        rounds: Range<u64>,
    ) -> Result<Self, Error> {
        let setup = OuterSetup::new(genesis, &genesis.member_plan(0)?)?;
        let reader = OuterReader::new(&setup, history, rounds.start, rounds.end)?;
        let size = reader.size();
        let frozen =
            genesis.frozen_weights().map(|_| history.frozen_weights(&setup)).transpose()?;
        Ok(Self { genesis, history, setup, reader: RefCell::new(reader), size, frozen })
    }

    /// The bytes of the weights that [`Self::export`] writes.
    pub fn export_bytes(&self) -> u64 {
        self.dims().without_lora().parameters().saturating_mul(4)
    }

    /// The bytes of one of the node's snapshots.
    pub fn snapshot_bytes(&self) -> u64 {
        self.setup.format().snapshot_bytes(self.size)
    }

    /// The manifest of a site's weights after `rounds`.
    pub fn manifest(
        &self,
        rounds: u64,
        mixture: Option<&RoundMixture>,
        chain: Option<ChainSummary>,
    ) -> Result<ExportManifest, Error> {
        let Self { genesis, history, .. } = self;
        let origin =
            FederationOrigin { is_from_site: true, chain, ..origin_of(genesis, rounds, mixture) };
        let origin = ModelOrigin::Federation(Box::new(origin));
        let files = model_files(genesis, history)?;
        let lineage = lineage_of(&files, history.volunteer_totals()?)?;
        let profile = genesis.numerics.profile;
        let manifest = ExportManifest::new(ExportFormat::default(), profile, origin, lineage);
        Ok(manifest.with_texts(super::training_texts(genesis, history, &files)?))
    }

    /// Creates the directory `out`. Any adapter is merged into the weights.
    pub fn export(
        &self,
        out: &Path,
        manifest: ExportManifest,
        mixture: Option<&RoundMixture>,
        stop: &StopSignal,
    ) -> Result<(), Error> {
        let mut job = FederatedJob::open(&with_local_data(self.genesis, self.history)?)?;
        if let Some(mixture) = mixture {
            job = job.on_mixture(self.history, &mixture.sources)?;
        }
        let dims = *self.dims();
        let mut own = attachments(&job.dataset);
        let inherited = model_files(self.genesis, self.history)?;
        let card = inherited.iter().find(|file| file.name == CARD_FILE);
        let card = card.map(|file| license_metadata(&file.bytes));
        merge_attachments(&mut own, inherited);
        let kept: Vec<_> = own.into_iter().filter_map(public_file).collect();
        let text = TextFiles::from_tokenizer(job.dataset.tokenizer());
        let positions = self.genesis.train.seq_len.max(inherited_context(&kept).unwrap_or(0));
        let contents = Contents {
            model: &HfConfig { dims, positions, eos_token: Some(text.eos_token) },
            tokenizer: &text.tokenizer,
            eos_text: text.eos_text.as_deref(),
            bos: text.bos.as_ref(),
            kept: &kept,
            dtype: ExportDtype::F32,
            max_file_bytes: DEFAULT_FILE_BYTES,
        };
        let precision = job.plan().precision;
        let mut fill = |weight: &Weight, values: &mut [f32]| {
            if stop.is_requested() {
                return Err("the node was asked to stop".into());
            }
            self.read_merged(precision, &weight.name, values)?;
            export::round_as_computed(precision, &dims, &weight.name, values);
            Ok(())
        };
        publish(out, manifest, card.as_deref(), |draft| {
            export::write(draft, &contents, &mut fill)
        })?;
        Ok(())
    }

    fn dims(&self) -> &Dims {
        self.setup.format().dims(self.size)
    }

    fn read_merged(
        &self,
        precision: Precision,
        name: &str,
        values: &mut [f32],
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let Some(frozen) = &self.frozen else { return Ok(self.read_trained(name, values)?) };
        frozen.read(name, 0, values)?;
        let read = |factor: &str, values: &mut [f32]| Ok(self.read_trained(factor, values)?);
        // The export is in f32, which loses nothing.
        merge_adapter(self.dims(), precision, name, values, &mut MergeLoss::default(), read)
    }

    /// Reads slab by slab, so that the largest tensor is not in memory twice.
    fn read_trained(&self, name: &str, values: &mut [f32]) -> Result<(), Error> {
        let tensors = self.setup.format().layout(self.size).tensors();
        let Some(tensor) = tensors.iter().position(|it| it.name == name) else {
            unreachable!("the model has {name}")
        };
        let mut reader = self.reader.borrow_mut();
        for (first, slab) in (0..).step_by(SLAB).zip(values.chunks_mut(SLAB)) {
            slab.copy_from_slice(&reader.read(tensor, first..first + slab.len())?);
        }
        Ok(())
    }
}

/// A file of the model as strangers get it, or `None` if they do not need it. The initial model may
/// have come with a model card or logs.
fn public_file(attachment: Attachment) -> Option<KeptFile> {
    let mut file = KeptFile::from_checkpoint(&attachment.name, attachment.bytes)?;
    if file.is_notice() {
        // A web server would run `LICENSE.html` as a page of the host's site, and some run
        // `LICENSE.php.txt` as a program. With an underscore, no server knows the extension.
        if let Some((stem, ending)) = file.name.split_once('.')
            && !["txt", "md"].contains(&ending)
        {
            file.name = format!("{stem}.{}_.txt", ending.replace('.', "_"));
        }
        return Some(file);
    }
    let is_needed = KeptFile::is_essential(&file.name) && file.name != export::TOKENIZER_FILE;
    is_needed.then_some(file)
}

/// The context length with which the initial model was trained, in tokens.
fn inherited_context(kept: &[KeptFile]) -> Option<usize> {
    let config = kept.iter().find(|file| file.name == CONFIG_FILE)?;
    let config: Value = serde_json::from_slice(&config.bytes).ok()?;
    config["max_position_embeddings"].as_u64()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_files_lose_their_notes_and_keep_their_license() {
        let published = |name: &str, text: &str| {
            let file = public_file(Attachment { name: name.into(), bytes: text.into() })?;
            Some(String::from_utf8(file.bytes).unwrap())
        };
        assert_eq!(published("LICENSE", "terms").unwrap(), "terms");
        for name in ["README.md", "trainer_state.json", "modeling.py"] {
            assert_eq!(published(name, "/home/ada"), None);
        }
    }

    #[test]
    fn a_notice_is_published_as_plain_text() {
        for (name, published) in [
            ("LICENSE", "LICENSE"),
            ("NOTICE.md", "NOTICE.md"),
            ("LICENSE.html", "LICENSE.html_.txt"),
            ("NOTICE.SVG", "NOTICE.SVG_.txt"),
            ("LICENSE.php.txt", "LICENSE.php_txt_.txt"),
        ] {
            let file = public_file(Attachment { name: name.into(), bytes: Vec::new() }).unwrap();
            assert!(file.name == published && file.is_notice(), "{}", file.name);
        }
    }
}
