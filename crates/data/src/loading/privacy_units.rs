//! What DP-SGD samples and clips: single chats, or in any other data whole sequences.

use rayon::prelude::*;

use crate::{Corpus, DataError, Dataset, MASKED};

impl Dataset {
    /// The unit of privacy, for messages: `chat` or `sequence`.
    pub fn privacy_unit_name(&self) -> &'static str {
        if self.chats().is_some() { "chat" } else { "sequence" }
    }

    /// The number of privacy units in the training data. The first call reads all chats.
    ///
    /// # Errors
    /// If the chats were packed for another `seq_len`.
    pub fn num_privacy_units(&self, seq_len: usize) -> Result<u64, DataError> {
        let sequences = self.num_train_sequences(seq_len)?;
        let Some(corpus) = self.chats() else { return Ok(sequences) };
        Ok(corpus.count_chats(seq_len)?.last().copied().unwrap_or(0))
    }

    /// Privacy unit `index`, as a sequence of `seq_len + 1` tokens. A chat is alone in it, so
    /// nothing that is computed from it depends on the chats that it was packed with.
    pub fn privacy_unit(&self, index: u64, seq_len: usize) -> Result<Vec<u32>, DataError> {
        let Some(corpus) = self.chats() else { return self.train_sequence(index, seq_len) };
        let count = self.num_privacy_units(seq_len)?;
        if index >= count {
            return Err(DataError::NoSuchSequence { part: "training", index, count });
        }
        let ends = corpus.count_chats(seq_len)?;
        let block = ends.partition_point(|&end| end <= index);
        let first = ends[..block].last().copied().unwrap_or(0);
        let mut chat = corpus.chats_in(block as u64)?.swap_remove((index - first) as usize);
        chat.resize(seq_len + 1, self.tokenizer().end_of_text() | MASKED);
        Ok(chat)
    }

    fn chats(&self) -> Option<&Corpus> {
        Some(self.corpus())
            .filter(|corpus| self.sources().is_empty() && corpus.manifest().is_masked())
    }
}

impl Corpus {
    /// The number of chats up to the end of each training block.
    fn count_chats(&self, seq_len: usize) -> Result<&[u64], DataError> {
        if let Some(problem) = self.manifest().cut_chats(seq_len) {
            let reason = format!("differential privacy needs each chat on its own, but {problem}");
            return Err(DataError::Input { path: self.dir().to_owned(), reason });
        }
        if let Some(ends) = self.chat_ends.get() {
            return Ok(ends);
        }
        let blocks = (0..self.split().num_train(seq_len as u64)).into_par_iter();
        let counts = blocks.map(|block| Ok(self.chats_in(block)?.len() as u64));
        let mut ends: Vec<u64> = counts.collect::<Result<_, DataError>>()?;
        for block in 1..ends.len() {
            ends[block] += ends[block - 1];
        }
        Ok(self.chat_ends.get_or_init(|| ends))
    }

    /// The chats of a training block.
    fn chats_in(&self, block: u64) -> Result<Vec<Vec<u32>>, DataError> {
        let seq_len = self.split().max_seq_len();
        let mut tokens = vec![0; seq_len as usize + 1];
        self.read(self.split().train_start(block, seq_len), &mut tokens)?;
        let chats = tokens.split(|&token| Some(token) == self.manifest().separator);
        Ok(chats.filter(|chat| !chat.is_empty()).map(<[u32]>::to_vec).collect())
    }
}
