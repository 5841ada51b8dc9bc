//! The export on a host's public site. It has the weights of `neuroshard export`, and fewer files.

use std::path::Path;

use neuroshard_formats::checkpoint::Attachment;
use neuroshard_formats::export;
use neuroshard_formats::export::{CONFIG_FILE, KeptFile};
use neuroshard_train::StopSignal;
use neuroshard_train::provenance::{
    CARD_FILE, ChainSummary, ExportFormat, ExportManifest, FederationOrigin, Lineage, ModelOrigin,
    license_metadata,
};
use neuroshard_train::weights::{Exporter, ModelFiles, StoredWeights};
use serde_json::Value;

use super::agreed::{AgreedModel, open_dataset};
use crate::job::Error;
use crate::job::model::pretrained::to_attachment;

impl AgreedModel {
    /// The manifest of these weights on a site.
    pub fn site_manifest(
        &self,
        mut chain: Option<ChainSummary>,
        stop: &StopSignal,
    ) -> Result<ExportManifest, Error> {
        self.complete_statement(chain.as_mut(), stop);
        let mut lineage = Lineage::from_attachments(&self.files)?;
        if chain.as_ref().is_some_and(ChainSummary::has_private_work) {
            lineage.add_private_work(&self.origin);
        }
        let origin = FederationOrigin { is_from_site: true, chain, ..self.origin.clone() };
        let origin = ModelOrigin::Federation(Box::new(origin));
        let profile = self.genesis.numerics.profile;
        let manifest = ExportManifest::new(ExportFormat::default(), profile, origin, lineage);
        Ok(manifest.with_texts(self.texts()?))
    }

    /// Creates the directory `out` for strangers.
    pub fn export_for_site(
        mut self,
        out: &Path,
        manifest: ExportManifest,
        stop: &StopSignal,
    ) -> Result<(), Error> {
        let dataset = open_dataset(&self.genesis, self.config())?;
        let card = self.attachment(CARD_FILE)?.map(|card| license_metadata(&card));
        let kept = Vec::from_iter(self.files.drain(..).filter_map(public_file));
        self.context = self.genesis.train.seq_len.max(inherited_context(&kept).unwrap_or(0));
        self.files.extend(kept.into_iter().map(to_attachment));
        self.files.extend(card.map(|bytes| Attachment { name: CARD_FILE.into(), bytes }));
        let mut exporter = Exporter::new(&self, Some(dataset.tokenizer()), self.plan().precision);
        exporter.stop = stop.clone();
        exporter.write(out, manifest)?;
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
