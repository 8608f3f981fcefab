//! Tells an unread field that a model should have seen from metadata, and from a copy of what the
//! example has already.

use minijinja::Value;

use super::turn::{decoded, entries, items};
use crate::records::BINARY;

/// Ids, dates, categories and sources have fewer words than this.
const MANY_WORDS: usize = 8;
/// Texts of a record that are searched for in its example, so that the time stays linear.
const MAX_SEARCHES: usize = 256;

/// Names for the parts of an example in Axolotl, LLaMA-Factory, LitGPT and TRL. Their text matters
/// however short it is.
pub(super) const SYSTEM_NAMES: &str = "system system_prompt";
const PROMPT_NAMES: &str = "article choices context conversation conversations history input \
                            inputs instruction messages prompt query question";
pub(super) const ANSWER_NAMES: &str = "answer completion corrected explanation generation output \
                                       reflection response revision solution summary target targets";
const MEDIA_NAMES: &str = "audio audios image image_path image_url images video videos";
const MEDIA_EXTENSIONS: &str = "flac gif jpeg jpg mp3 mp4 png wav webp";

/// What an example lacks of a field.
pub(super) enum Missing {
    Text,
    Media,
}

/// Looks for the content of fields among the texts of an example.
pub(super) struct Search<'a> {
    texts: Vec<&'a str>,
    searches: usize,
}

impl<'a> Search<'a> {
    pub(super) fn new(texts: Vec<&'a str>) -> Self {
        Self { texts, searches: 0 }
    }

    pub(super) fn missing(&mut self, name: &str, value: &Value) -> Option<Missing> {
        let leaves = leaves(decoded(value.clone()));
        let texts =
            || leaves.iter().filter_map(Value::as_str).map(str::trim).filter(|it| !it.is_empty());
        if texts().any(|text| is_among(name, MEDIA_NAMES) || is_media(text)) {
            return Some(Missing::Media);
        }
        let is_part =
            [SYSTEM_NAMES, PROMPT_NAMES, ANSWER_NAMES].iter().any(|it| is_among(name, it));
        let is_missing = |text| (is_part || has_many_words(text)) && !self.finds(text);
        texts().any(is_missing).then_some(Missing::Text)
    }

    /// Whether the example has this text, or the text is the example in another format, like the
    /// `text` column of Alpaca. An example of token ids cannot be compared.
    fn finds(&mut self, text: &str) -> bool {
        self.searches += 1;
        self.searches <= MAX_SEARCHES
            && (self.texts.iter().any(|own| own.contains(text))
                || self
                    .texts
                    .iter()
                    .flat_map(|own| own.split("\n\n"))
                    .take(MAX_SEARCHES)
                    .all(|own| text.contains(own.trim())))
    }
}

/// Whether `name` is one of the space-separated `names`, in any letter case and with any separator.
pub(super) fn is_among(name: &str, names: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.trim().bytes().filter(|it| !b" _-".contains(it)).map(|it| it.to_ascii_lowercase())
    }
    names.split(' ').any(|known| letters(known).eq(letters(name)))
}

/// The values within lists and objects, apart from the roles of messages.
fn leaves(value: Value) -> Vec<Value> {
    let contents = entries(&value).map(|entries| {
        let kept = entries.into_iter().filter(|(key, _)| !is_among(key, "role from type"));
        kept.map(|(_, value)| value).collect()
    });
    match contents.or_else(|| items(&value)) {
        Some(values) => values.into_iter().flat_map(leaves).collect(),
        None => vec![value],
    }
}

fn is_media(text: &str) -> bool {
    text == BINARY
        || text.starts_with("data:image/")
        || text.rsplit_once('.').is_some_and(|(_, end)| is_among(end, MEDIA_EXTENSIONS))
            && !has_many_words(text)
}

/// Thai, Chinese and Japanese have no spaces, so two of their letters count as a word.
fn has_many_words(text: &str) -> bool {
    let letters = text.chars().filter(|it| *it >= '\u{e00}').take(2 * MANY_WORDS).count();
    text.split_whitespace().take(MANY_WORDS).count() + letters / 2 >= MANY_WORDS
}
