//! [`TextArgs`]: how raw text is read, for every command that prepares some.

use crate::job::{Columns, TextOptions};

#[derive(Clone, Debug, Default, clap::Args)]
pub struct TextArgs {
    /// The JSON field or table column with the text, such as meta.body. `messages` reads all
    /// records as chats, and any other name as plain text. Default: chats, or else `text`.
    #[arg(long, value_name = "NAME")]
    field: Option<String>,
    /// Read each record as a chat, from these two fields or columns. Common names, such as
    /// question,answer, are recognized without it.
    #[arg(long, value_name = "QUESTION,ANSWER", value_parser = pair, conflicts_with = "field")]
    chat_columns: Option<Columns>,
    /// Keep the documents and chats that repeat an earlier one, so that they weigh more.
    #[arg(long)]
    keep_duplicates: bool,
}

impl TextArgs {
    pub fn options(&self) -> TextOptions {
        let columns = self.field.as_deref().map(Columns::from_field).or(self.chat_columns.clone());
        TextOptions { columns, keep_duplicates: self.keep_duplicates }
    }
}

/// The flags that stand for these options, for a suggested command.
pub fn text_flags(TextOptions { columns, keep_duplicates }: &TextOptions) -> Vec<String> {
    let columns = columns.as_ref().map(|columns| match columns {
        Columns::Text(field) => format!("--field={field}"),
        Columns::Chats => "--field=messages".to_owned(),
        Columns::QuestionAndAnswer(question, answer) => {
            format!("--chat-columns={question},{answer}")
        }
    });
    columns.into_iter().chain(keep_duplicates.then(|| "--keep-duplicates".to_owned())).collect()
}

fn pair(text: &str) -> Result<Columns, &'static str> {
    match Vec::from_iter(text.split(',').map(str::trim))[..] {
        [question, answer] if question != answer && !question.is_empty() && !answer.is_empty() => {
            Ok(Columns::QuestionAndAnswer(question.into(), answer.into()))
        }
        _ => Err("name two different columns with a comma between them, such as title,body"),
    }
}
