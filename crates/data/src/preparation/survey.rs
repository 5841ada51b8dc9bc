//! What a preparation learns from its inputs before it writes any shard.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use super::inputs::Preparation;
use super::left_out::LeftOut;
use super::packing::{Chats, SpilledChat};
use super::prepare::{PrepareProgress, PrepareStage, ProgressFn};
use super::scan::{Scan, ScannedInput, Scanner};
use super::spill::Spill;
use crate::input::{ChatEncoder, Input, MIN_CHAT_SEQ_LEN, RecordNotes};
use crate::storage::report::LEFT_OUT;
use crate::{DataError, FilterEntry, Manifest, NamedSplit, Report, Tokenizer};

/// The inputs, after they have been read.
pub(super) struct Survey {
    /// Those that can be read.
    pub inputs: Vec<Input>,
    /// One for each of `inputs`.
    pub found: Vec<ScannedInput>,
    /// The kept documents of each input of the recipe.
    pub documents: Vec<u64>,
    /// Set if the inputs are chats.
    pub chats: Option<Chats>,
    pub heldout_below: u64,
    pub filters: Vec<FilterEntry>,
    left_out: LeftOut,
    notes: RecordNotes,
}

impl Preparation {
    /// Reads and checks all inputs. Chats need the `tokenizer` for that, and their tokens wait in a
    /// file in `dir`.
    pub(super) fn survey(
        &self,
        tokenizer: Option<&Tokenizer>,
        dir: &Path,
        progress: ProgressFn<'_>,
    ) -> Result<Survey, DataError> {
        let options = &self.recipe.options;
        let given = Some(options.seq_len).filter(|&seq_len| seq_len > 0);
        let max_seq_len = given.or(options.max_seq_len).unwrap_or(MIN_CHAT_SEQ_LEN);
        let mut encoder = ChatEncoder::for_inputs(&self.inputs, tokenizer, max_seq_len)?;
        let spill = encoder.as_ref().map(|_| Spill::create(dir, "chats")).transpose()?;
        let mut scan = self.scan(encoder.as_ref().zip(spill.as_ref()), progress)?;
        if let Some(encoder) = encoder.as_mut().filter(|_| given.is_none()) {
            encoder.fit_seq_len();
        }
        let chats = encoder.as_ref().zip(spill).map(|(it, spill)| self.sort(&mut scan, it, spill));
        let Scan { inputs: found, empty, duplicates, heldout_below, left_out, .. } = scan;
        let mut filters = vec![
            FilterEntry::new(FilterEntry::EMPTY, empty),
            FilterEntry::new(FilterEntry::DUPLICATE, duplicates),
        ];
        filters.extend(left_out.filter());
        let count = |found: &ScannedInput| found.kept.iter().filter(|&&it| it).count() as u64;
        let documents = found.iter().map(|found| found.as_ref().map_or(0, count)).collect();
        let scanned = self.inputs.iter().zip(found);
        let (inputs, found): (Vec<_>, _) =
            scanned.filter_map(|(input, found)| Some((input.clone(), found?))).unzip();
        let notes = encoder.map_or_else(|| RecordNotes::of_text(&inputs), |it| it.notes());
        if chats.is_some() {
            filters.push(FilterEntry::new(FilterEntry::TRUNCATED, notes.truncated_chats));
        }
        if notes.split_chats > 0 {
            filters.push(FilterEntry::new(FilterEntry::SPLIT_CHATS, 0));
        }
        Ok(Survey { inputs, found, documents, chats, heldout_below, filters, left_out, notes })
    }

    fn scan(
        &self,
        chats: Option<(&ChatEncoder, &Spill)>,
        progress: ProgressFn<'_>,
    ) -> Result<Scan, DataError> {
        let options = &self.recipe.options;
        let total_bytes = self.recipe.inputs.bytes;
        let done = AtomicU64::new(0);
        let advance = |bytes| {
            let done_bytes = done.fetch_add(bytes, Ordering::Relaxed) + bytes;
            progress(PrepareProgress { stage: PrepareStage::Check, done_bytes, total_bytes });
        };
        let read_options = self.read_options();
        let scanner = Scanner { options, read_options, chats, progress: &advance };
        let scan = scanner.scan(&self.inputs, self.list.entries())?;
        scan.left_out.check(options.max_bad_records, scan.records)?;
        if scan.inputs.iter().flatten().all(|input| input.text_bytes == 0) {
            let path = self.inputs.first().map(|input| input.path.clone()).unwrap_or_default();
            return Err(DataError::EmptyText { path });
        }
        Ok(scan)
    }

    /// Sorts the scanned chats into their streams, and cuts off the ends of outliers. One that
    /// loses its whole answer is not at fault, so the limit on bad records does not apply.
    fn sort(&self, scan: &mut Scan, encoder: &ChatEncoder, spill: Spill) -> Chats {
        let seq_len = encoder.seq_len();
        let mut places: [Vec<_>; 3] = Default::default();
        for (input, found) in self.inputs.iter().zip(&mut scan.inputs) {
            let Some(ScannedInput { chats, kept, .. }) = found else { continue };
            for (chat, is_kept) in std::mem::take(chats).into_iter().zip(kept) {
                let SpilledChat { tokens, key, number, first_target, is_earliest } = chat;
                let has_answer = u64::from(first_target) < seq_len;
                if *is_kept && is_earliest && !has_answer {
                    scan.left_out.add_record(&input.name, encoder.late_answer(input, number));
                }
                *is_kept &= has_answer;
                let is_held_out = input.split.is_train() && key < scan.heldout_below;
                let split = if is_held_out { NamedSplit::Validation } else { input.split };
                let place = tokens.start..tokens.end.min(tokens.start + seq_len);
                places[split as usize].extend(is_kept.then_some(place));
            }
        }
        Chats { spill, places, seq_len }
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
