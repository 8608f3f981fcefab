//! Tokenizes a corpus, caching the tokens of frequent words.
//!
//! The pre-tokenizers of GPT-2, Llama 3 and Qwen always split before a space that follows a
//! non-whitespace character, and neither side affects the other. So the words between such places
//! can be tokenized separately, and a cache hit skips the regex and the offset tracking, which cost
//! more than BPE. Other tokenizers get each text whole.

use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{Error, Tokenizer};

/// The split patterns of Llama 3 and of Qwen.
const PATTERNS: [&str; 2] = [
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
];
/// Cache slots of all threads together: 128 MiB.
const SLOTS: usize = 1 << 21;
const MAX_SLOTS_PER_THREAD: usize = 1 << 18;

/// A tokenizer for use on rayon's threads.
pub struct Encoder<'a> {
    tokenizer: &'a Tokenizer,
    /// A direct-mapped cache per thread. Empty if words cannot be tokenized separately.
    caches: Vec<Mutex<Vec<Slot>>>,
}

/// A cached word and its token IDs, sized to fill 64 bytes.
#[derive(Clone, Copy, Default)]
struct Slot {
    word: [u8; 26],
    word_len: u8,
    ids: [u32; 9],
    ids_len: u8,
}

impl<'a> Encoder<'a> {
    /// An encoder for this tokenizer.
    pub fn new(tokenizer: &'a Tokenizer) -> Self {
        let threads = match tokenizer {
            Tokenizer::File(file) if splits_at_words(&file.inner) => rayon::current_num_threads(),
            _ => 0,
        };
        Self { tokenizer, caches: (0..threads).map(|_| Mutex::default()).collect() }
    }

    /// Appends the same tokens as [`Tokenizer::encode_one`].
    pub fn encode(&self, text: &str, ids: &mut Vec<u32>) -> Result<(), Error> {
        let Some(cache) = self.caches.get(rayon::current_thread_index().unwrap_or(0)) else {
            ids.extend(self.tokenizer.encode_one(text)?);
            return Ok(());
        };
        let mut cache = cache.lock();
        let slots = (SLOTS / self.caches.len()).min(MAX_SLOTS_PER_THREAD);
        cache.resize(slots, Slot::default());
        let ends = memchr::memchr_iter(b' ', text.as_bytes())
            .filter(|at| text[..*at].ends_with(|last: char| !last.is_whitespace()));
        let mut start = 0;
        for end in ends.chain([text.len()]) {
            let word = &text[std::mem::replace(&mut start, end)..end];
            let slot = &mut cache[crc32c::crc32c(word.as_bytes()) as usize % slots];
            if &slot.word[..usize::from(slot.word_len)] == word.as_bytes() {
                ids.extend_from_slice(&slot.ids[..usize::from(slot.ids_len)]);
                continue;
            }
            let tokens = self.tokenizer.encode_one(word)?;
            if word.len() <= slot.word.len() && tokens.len() <= slot.ids.len() {
                slot.word[..word.len()].copy_from_slice(word.as_bytes());
                slot.ids[..tokens.len()].copy_from_slice(&tokens);
                (slot.word_len, slot.ids_len) = (word.len() as u8, tokens.len() as u8);
            }
            ids.extend(tokens);
        }
        Ok(())
    }
}

/// Whether this is one of the tokenizers that give the same tokens word by word.
fn splits_at_words(tokenizer: &tokenizers::Tokenizer) -> bool {
    let normalizer = json!(tokenizer.get_normalizer());
    let pre = json!(tokenizer.get_pre_tokenizer());
    let byte_level = |step: &Value, use_regex: bool| {
        step["type"] == "ByteLevel"
            && step["add_prefix_space"] == false
            && step["use_regex"] == use_regex
    };
    let is_known = match pre["pretokenizers"].as_array().map(Vec::as_slice) {
        Some([first, last]) if first["type"] == "Digits" => byte_level(last, true),
        Some([first, last]) => {
            PATTERNS.iter().any(|pattern| first["pattern"]["Regex"] == *pattern)
                && first["behavior"] == "Isolated"
                && byte_level(last, false)
        }
        _ => byte_level(&pre, true),
    };
    let added = tokenizer.get_added_tokens_decoder();
    let spans_words =
        added.values().any(|token| token.rstrip || token.content.contains(char::is_whitespace));
    is_known && !spans_words && (normalizer.is_null() || normalizer["type"] == "NFC")
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, sample::select, test_runner::TestRunner};
    use tokenizers::pre_tokenizers::byte_level::ByteLevel;

    use super::{super::FileTokenizer, *};

    /// Marks the last byte of each pre-token, so that any other split gives other ids.
    fn tokenizer(pre: &Value, rstrip: bool) -> Tokenizer {
        let tokens = ByteLevel::alphabet().into_iter().flat_map(|c| [c.into(), format!("{c}$")]);
        let vocab: std::collections::BTreeMap<String, u32> = tokens.zip(0..).collect();
        let json = json!({
            "normalizer": {"type": "NFC"},
            "pre_tokenizer": pre,
            "added_tokens": [{"id": 512, "content": "<s>", "single_word": false, "lstrip": true,
                "rstrip": rstrip, "normalized": false, "special": true}],
            "model": {"type": "BPE", "vocab": vocab, "merges": [], "end_of_word_suffix": "$"},
        });
        let file = FileTokenizer::parse(json.to_string().into_bytes(), "".as_ref());
        Tokenizer::File(Box::new(file.expect("a tokenizer")))
    }

    #[test]
    fn cached_words_give_the_tokens_of_the_whole_text() {
        let bytes = |regex: bool| {
            json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true,
                "use_regex": regex})
        };
        let both = |steps: [Value; 2]| json!({"type": "Sequence", "pretokenizers": steps});
        let split = |pattern: &str| {
            let split = json!({"type": "Split", "pattern": {"Regex": pattern},
                "behavior": "Isolated", "invert": false});
            both([split, bytes(false)])
        };
        let digits = both([json!({"type": "Digits", "individual_digits": true}), bytes(true)]);
        let cases = [
            (bytes(true), false, true),
            (digits, false, true),
            (split(PATTERNS[0]), false, true),
            (split(PATTERNS[1]), false, true),
            (split("a "), false, false),
            (bytes(false), false, false),
            (bytes(true), true, false),
        ];
        let parts: Vec<_> = " | | |\n|\r|\t|\u{a0}|\u{301}|a|s|'|12|.|語|<s>".split('|').collect();
        for (pre, rstrip, is_cached) in cases {
            let tokenizer = tokenizer(&pre, rstrip);
            let encoder = Encoder::new(&tokenizer);
            assert_eq!(!encoder.caches.is_empty(), is_cached, "{pre}");
            let checked =
                TestRunner::deterministic().run(&vec(select(parts.clone()), 0..40), |text| {
                    let (text, mut ids) = (text.concat(), Vec::new());
                    encoder.encode(&text, &mut ids)?;
                    proptest::prop_assert_eq!(ids, tokenizer.encode_one(&text)?);
                    Ok(())
                });
            checked.expect("equal tokens");
        }
    }
}
