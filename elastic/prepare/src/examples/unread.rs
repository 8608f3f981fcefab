//! Decides whether an unread field of a fine-tuning record deserves a warning: it does if it holds
//! media, or text that is neither metadata nor already in the example.

use minijinja::Value;

use super::turn::{decoded, entries, items};
use crate::records::BINARY;

/// Ids, dates, categories and sources have fewer words than this.
const MANY_WORDS: usize = 8;
/// The most texts to search for in one example, so that the time stays linear.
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

/// Looks for the content of fields among the texts of an example.
pub(super) struct Search<'a> {
    texts: Vec<&'a str>,
    searches: usize,
}

impl<'a> Search<'a> {
    pub(super) fn new(texts: Vec<&'a str>) -> Self {
        Self { texts, searches: 0 }
    }

    /// Whether the field has text that matters and is not in the example. A string of JSON is
    /// parsed first. An example of token ids has no text to compare with, and so lacks nothing.
    pub(super) fn lacks(&mut self, name: &str, value: &Value) -> bool {
        let is_part =
            [SYSTEM_NAMES, PROMPT_NAMES, ANSWER_NAMES].iter().any(|it| is_among(name, it));
        !self.texts.is_empty()
            && any_text(&decoded(value.clone()), &mut |text| {
                (is_part || has_many_words(text)) && !self.finds(name, text)
            })
    }

    fn finds(&mut self, name: &str, text: &str) -> bool {
        self.searches += 1;
        if self.searches > MAX_SEARCHES {
            return false;
        }
        // Alpaca's `text` column is the whole example in another format.
        let mut paragraphs = self.texts.iter().flat_map(|own| own.split("\n\n")).take(MAX_SEARCHES);
        self.texts.iter().any(|own| own.contains(text) || normalized(own).eq(normalized(text)))
            || is_among(name, "text prompt") && paragraphs.all(|own| text.contains(own.trim()))
    }
}

/// Whether `name` is one of the space-separated `names`, in any letter case and with any separator.
pub(super) fn is_among(name: &str, names: &str) -> bool {
    names.split(' ').any(|known| normalized(known).eq(normalized(name)))
}

fn normalized(text: &str) -> impl Iterator<Item = u8> {
    text.bytes().filter(|it| !b" \t\r\n_-".contains(it)).map(|it| it.to_ascii_lowercase())
}

/// Whether a text at any depth passes `test`. The roles of messages are skipped.
fn any_text(value: &Value, test: &mut dyn FnMut(&str) -> bool) -> bool {
    if let Some(text) = value.as_str().map(str::trim) {
        return !text.is_empty() && test(text);
    }
    let members = entries(value).into_iter().flatten();
    let contents = members.filter(|(key, _)| !is_among(key, "role from type")).map(|it| it.1);
    contents.chain(items(value).unwrap_or_default()).any(|it| any_text(&it, test))
}

/// Whether a value has text at any depth that is too long for metadata.
pub(crate) fn has_prose(value: &Value) -> bool {
    any_text(value, &mut has_many_words)
}

/// Whether a field has images, audio or video. ShareGPT's `avatarUrl` is not part of the chat.
pub(super) fn has_media(name: &str, value: &Value) -> bool {
    let mut test = |text: &str| is_among(name, MEDIA_NAMES) || is_media(text);
    name != "avatarUrl" && any_text(&decoded(value.clone()), &mut test)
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
