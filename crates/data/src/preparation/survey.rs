//! What a preparation learns from its inputs before it writes anything.

use super::inputs::Preparation;
use super::left_out::LeftOut;
use super::prepare::{PrepareProgress, PrepareStage, ProgressFn};
use super::scan::{Scan, ScannedInput, scan_inputs};
use crate::input::{ChatEncoder, Input, MIN_CHAT_SEQ_LEN, ReadOptions, RecordNotes};
use crate::storage::report::LEFT_OUT;
use crate::{DataError, FilterEntry, Manifest, Report, Tokenizer};

/// The inputs, after they have been read.
pub(super) struct Survey {
    /// Those that can be read.
    pub inputs: Vec<Input>,
    /// One for each of `inputs`.
    pub found: Vec<ScannedInput>,
    /// The kept documents of each input of the recipe.
    pub documents: Vec<u64>,
    /// Set if the inputs are chats.
    pub chats: Option<ChatEncoder>,
    pub filters: Vec<FilterEntry>,
    left_out: LeftOut,
    notes: RecordNotes,
}

impl Preparation {
    /// Reads and checks all inputs. Chats need the `tokenizer` for that.
    pub(super) fn survey(
        &self,
        tokenizer: Option<&Tokenizer>,
        progress: ProgressFn<'_>,
    ) -> Result<Survey, DataError> {
        let options = &self.recipe.options;
        let encoder = |seq_len| ChatEncoder::for_inputs(&self.inputs, tokenizer, seq_len);
        let max_seq_len = options.max_seq_len.unwrap_or(MIN_CHAT_SEQ_LEN);
        let mut chats = encoder(options.chat_seq_len().unwrap_or(max_seq_len))?;
        let (mut scan, mut left_out) = self.scan(chats.as_ref(), progress)?;
        left_out.check(options.max_bad_records, scan.records)?;
        if let Some(chats) = chats.as_mut().filter(|_| options.chat_seq_len().is_none())
            && chats.fit_seq_len()
        {
            // The outliers are truncated now. One that loses its whole answer is not at fault, so
            // the limit on bad records does not apply again.
            (scan, left_out) = self.scan(Some(chats), progress)?;
        }
        if scan.inputs.iter().flatten().all(|input| input.text_bytes == 0) {
            let path = self.inputs.first().map(|input| input.path.clone()).unwrap_or_default();
            return Err(DataError::EmptyText { path });
        }
        let mut filters = vec![
            FilterEntry::new(FilterEntry::EMPTY, scan.empty),
            FilterEntry::new(FilterEntry::DUPLICATE, scan.duplicates),
        ];
        filters.extend(left_out.filter());
        let documents = scan.inputs.iter().map(|it| it.as_ref().map_or(0, |it| it.documents));
        let documents = documents.collect();
        let scanned = self.inputs.iter().zip(scan.inputs);
        let (inputs, found): (Vec<_>, _) =
            scanned.filter_map(|(input, found)| Some((input.clone(), found?))).unzip();
        let notes =
            chats.as_ref().map_or_else(|| RecordNotes::of_text(&inputs), ChatEncoder::notes);
        if chats.is_some() {
            filters.push(FilterEntry::new(FilterEntry::TRUNCATED, notes.truncated_chats));
        }
        if notes.split_chats > 0 {
            filters.push(FilterEntry::new(FilterEntry::SPLIT_CHATS, 0));
        }
        Ok(Survey { inputs, found, documents, chats, filters, left_out, notes })
    }

    fn scan(
        &self,
        chats: Option<&ChatEncoder>,
        progress: ProgressFn<'_>,
    ) -> Result<(Scan, LeftOut), DataError> {
        let total_bytes = self.recipe.inputs.bytes;
        let mut left_out = LeftOut::default();
        let advance = |done_bytes| {
            progress(PrepareProgress { stage: PrepareStage::Check, done_bytes, total_bytes });
        };
        let read_options = ReadOptions { chats, ..self.read_options() };
        let scan = scan_inputs(
            &self.inputs,
            &self.list,
            &self.recipe,
            read_options,
            &mut left_out,
            &advance,
        )?;
        Ok((scan, left_out))
    }

    /// The report of the dataset with this `manifest`, whose text the `tokenizer` has encoded.
    pub(super) fn report(
        &self,
        survey: Survey,
        manifest: &Manifest,
        tokenizer: &Tokenizer,
    ) -> Report {
        let Survey { left_out, notes, .. } = survey;
        // The manifest only counts the unreadable records, and this lists them.
        let mut others = manifest.clone();
        others.filters.retain(|filter| filter.name != FilterEntry::UNREADABLE);
        let mut report = Report::from_manifest(&others);
        for text in (LeftOut { files: self.findings.passed_over.clone(), ..left_out }).describe() {
            report.add(LEFT_OUT, text);
        }
        if notes.split_chats > 0 {
            let why = "into several examples: the template rewrites earlier turns";
            report.add("split", format!("{} chats {why}", notes.split_chats));
        }
        let warnings = &mut report.warnings;
        warnings.clone_from(&self.findings.warnings);
        warnings.extend(tokenizer.warnings());
        if manifest.is_masked() {
            warnings.extend(notes.chat_warnings());
        }
        Report { unused_fields: notes.unused_fields, first_chat: notes.first_chat, ..report }
    }
}
