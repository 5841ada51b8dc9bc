//! The tokens that go before and after each document, unless its text has them already.

use crate::Tokenizer;
use crate::input::Item;

/// Follows the documents of one stream. The default adds only [`Item::End`].
#[derive(Clone, Debug, Default)]
pub(crate) struct Frame {
    bos: Vec<u32>,
    /// How a text spells the first and the last token, if they are recognized there.
    bos_text: Option<String>,
    end_text: Option<String>,
    /// `None` between documents, or else whether the text so far ends with the last token.
    has_end: Option<bool>,
}

impl Frame {
    pub fn new(tokenizer: &Tokenizer) -> Self {
        let spell = |tokens: &[u32]| {
            let text = tokenizer.decode(tokens).ok().filter(|text| !text.is_empty())?;
            (tokenizer.encode_piece(&text).ok()? == tokens).then_some(text)
        };
        Self {
            bos: tokenizer.bos().to_vec(),
            bos_text: spell(tokenizer.bos()),
            end_text: spell(&[tokenizer.end_of_text()]),
            has_end: None,
        }
    }

    /// Whether a document has begun and not ended.
    pub fn is_open(&self) -> bool {
        self.has_end.is_some()
    }

    /// What the stream gets for the next `item`. An empty document gives nothing.
    pub fn wrap(&mut self, item: Item) -> impl Iterator<Item = Item> + use<> {
        let had_end = self.has_end.take();
        let mut bos = None;
        match &item {
            Item::End if had_end != Some(false) => return [None, None].into_iter().flatten(),
            Item::End => {}
            Item::Tokens(_) => self.has_end = Some(false),
            Item::Text(text) => {
                let has_bos = self.bos_text.as_deref().is_some_and(|it| text.starts_with(it));
                if had_end.is_none() && !has_bos && !self.bos.is_empty() {
                    bos = Some(Item::Tokens(self.bos.clone()));
                }
                self.has_end = Some(self.end_text.as_deref().is_some_and(|it| text.ends_with(it)));
            }
        }
        [bos, Some(item)].into_iter().flatten()
    }
}
