//! Tokenizes a fine-tuning example up to the sequence length, and marks its response tokens.

use std::ops::Range;

use anyhow::{Result, bail};
use chat::{Endings, Prompter};
use hub::tokenizer::{Tokenizer, verbatim};

use super::{
    notes::{Remark, Remarks},
    record::{Conversation, Example},
    render::Chat,
    served::{Server, difference},
    stops::Stops,
    turn::Spelling,
};
use crate::{Reader, records::UNSUPPORTED, text::char_start};

/// Extra tokens to encode, because truncating a text can change its last few tokens.
const MARGIN: usize = 256;

/// The sequences of a record.
#[derive(Default)]
pub(super) struct Encoded {
    /// Each token comes with whether it is part of a response.
    pub(super) sequences: Vec<Vec<(u32, bool)>>,
    /// Whether responses were dropped because they begin beyond the sequence length.
    pub(super) is_cut: bool,
    /// Whether the record has its own loss mask, which applies even without `sft.mask_prompt`.
    pub(super) has_excluded: bool,
    /// Whether the text has neither a chat template nor Alpaca's prompt.
    pub(super) is_plain: bool,
}

pub(super) struct Encoder<'a> {
    pub(super) tokenizer: &'a Tokenizer,
    pub(super) prompter: &'a Prompter<'a>,
    pub(super) endings: Option<Endings>,
    pub(super) stops: Stops<'a>,
    pub(super) reader: Reader,
    /// The token before a plain text.
    pub(super) prefix: Option<u32>,
    pub(super) max_len: usize,
}

/// Token IDs with their byte ranges in the text.
type Tokens = Vec<(u32, Range<usize>)>;

impl Encoder<'_> {
    /// The sequences of several examples that one record has given.
    pub(super) fn encode_all(
        &self,
        examples: &[Example],
        remarks: &mut Remarks,
    ) -> Result<Encoded> {
        let mut all = Encoded::default();
        for example in examples {
            let Encoded { sequences, is_cut, has_excluded, is_plain } =
                self.encode(example, remarks)?;
            all.sequences.extend(sequences);
            all.is_cut |= is_cut;
            all.has_excluded |= has_excluded;
            all.is_plain = is_plain;
        }
        Ok(all)
    }

    pub(super) fn encode(&self, example: &Example, remarks: &mut Remarks) -> Result<Encoded> {
        let bos = self.tokenizer.bos();
        let eos = self.tokenizer.eos().or(bos).map(|id| (id, true));
        let tokens = match example {
            Example::Empty => return Ok(Encoded::default()),
            Example::Conversation(conversation) => return self.conversation(conversation, remarks),
            Example::Tokens(tokens) => return self.pretokenized(tokens),
            Example::Instruction(record) => {
                let prompt = self.head(&record.alpaca())?.into_iter().map(|(id, _)| id);
                let response = self.head(&record.output)?.into_iter().map(|(id, _)| (id, true));
                let prompt = bos.into_iter().chain(prompt).map(|id| (id, false));
                prompt.chain(response).chain(eos).collect()
            }
            Example::Plain { prompt, completion } => {
                // As in TRL, the completion begins at the first token that `prompt` alone lacks.
                let alone = self.head(prompt)?;
                let all = self.head(&format!("{prompt}{completion}"))?;
                let start = alone.iter().zip(&all).take_while(|(a, b)| a.0 == b.0).count();
                let mut tokens =
                    Vec::from_iter((0..).zip(all).map(|(at, (id, _))| (id, at >= start)));
                let bos = self.prefix.filter(|id| tokens.first().is_none_or(|it| it.0 != *id));
                tokens.splice(..0, bos.map(|id| (id, false)));
                tokens.extend(eos.filter(|eos| tokens.last() != Some(eos)));
                tokens
            }
        };
        // A `text` record may be a conversation that was rendered with the model's template.
        let is_plain = matches!(example, Example::Plain { prompt, .. }
            if !prompt.is_empty() || self.prompter.stamp().is_none());
        Ok(Encoded { sequences: vec![tokens], is_plain, ..Encoded::default() })
    }

    /// How the template takes the tool calls of these examples.
    pub(super) fn spelling(&self, examples: &[Example]) -> Result<Spelling> {
        let mut all = Spelling::default();
        for example in examples {
            if let Example::Conversation(conversation) = example
                && conversation.turns.iter().any(|turn| turn.get("tool_calls").is_some())
            {
                let server =
                    Server { prompter: self.prompter, tokenizer: self.tokenizer, conversation };
                let own = Chat::new(&server, None, /* is_served */ false)?.spelling;
                all.quoted_arguments |= own.quoted_arguments;
                all.empty_content |= own.empty_content;
            }
        }
        Ok(all)
    }

    /// Whether the chat template could format `text`, which it has not done already.
    pub(super) fn is_question(&self, text: &str) -> bool {
        let tokens = self.tokenizer.encode_one(text).unwrap_or_default();
        let mut tokens = tokens.into_iter().filter_map(|id| self.tokenizer.token(id));
        self.prompter.stamp().is_some()
            && !tokens.any(|it| self.tokenizer.control_token(&it).is_some())
    }

    fn pretokenized(&self, tokens: &[(u32, bool)]) -> Result<Encoded> {
        let size = self.tokenizer.vocab_size();
        if let Some((id, _)) = tokens.iter().find(|(id, _)| u64::from(*id) >= size) {
            bail!(
                "it has the token {id}, but the model's tokenizer has only {size}: tokenize with that one"
            );
        }
        let sequences = vec![tokens.iter().take(self.max_len + 1).copied().collect()];
        Ok(Encoded { sequences, has_excluded: true, ..Encoded::default() })
    }

    fn conversation(&self, conversation: &Conversation, remarks: &mut Remarks) -> Result<Encoded> {
        let endings = if self.reader > Reader::Third { self.endings.as_ref() } else { None };
        let server = Server { prompter: self.prompter, tokenizer: self.tokenizer, conversation };
        let chat = Chat::new(&server, endings, self.reader > Reader::Sixth)?;
        chat.check_inputs(remarks);
        let whole = self.head(&chat.whole.text)?;
        let end = whole.get(self.max_len).map_or(usize::MAX, |(_, bytes)| bytes.end);
        let mut sequences = Vec::new();
        let mut stop_remark = None;
        let mut merge_remark = None;
        let is_cut = chat.texts(end, remarks, &mut |text, responses, awaits_tool, merged| {
            let closed = self.stops.close(text, responses, awaits_tool);
            let (text, responses) = match self.reader > Reader::Fourth {
                true => (closed.text.as_str(), closed.responses.as_slice()),
                false => (text, responses),
            };
            if responses != closed.responses {
                stop_remark = Some(Remark::WithoutStop("set training.dataset_reader to 5"));
            } else if closed.lacks_stop {
                let advice = "set sft.chat_template to a template that ends each answer with one";
                stop_remark = Some(Remark::WithoutStop(advice));
            }
            let mut other = (text != chat.whole.text).then(|| self.head(text)).transpose()?;
            if let Some(start) = merged {
                let apart = self.apart(text, start, other.as_ref().unwrap_or(&whole))?;
                if apart.is_none() {
                    let difference = difference(&text[..start], text);
                    merge_remark = Some(Remark::OtherPrompt { is_outdated: false, difference });
                }
                other = apart.or(other);
            }
            sequences.push(mark_responses(other.as_ref().unwrap_or(&whole), responses));
            Ok(())
        })?;
        remarks.extend(stop_remark.into_iter().chain(chat.other_prompt().or(merge_remark)));
        if sequences.len() > 1 {
            let is_old_reader = endings.is_none() && self.endings.is_some();
            remarks.insert(if is_old_reader { Remark::SplitByReader } else { Remark::Split });
        }
        let has_excluded = conversation.turns.iter().any(|turn| turn.is_excluded);
        Ok(Encoded { sequences, is_cut, has_excluded, is_plain: false })
    }

    /// Replaces the first of the `tokens` of `text` by those of the prompt `text[..start]` alone.
    /// Returns `None` if the result would be another text.
    fn apart(&self, text: &str, start: usize, tokens: &Tokens) -> Result<Option<Tokens>> {
        let Some(end) = tokens.iter().map(|it| it.1.end).find(|end| *end > start) else {
            return Ok(Some(tokens.clone()));
        };
        let (merged, later) = tokens.split_at(tokens.partition_point(|it| it.1.end <= end));
        let decode = |tokens: &[(u32, _)]| {
            verbatim::decode(self.tokenizer, &Vec::from_iter(tokens.iter().map(|it| it.0))).ok()
        };
        let first = &text[start..char_start(text, end)];
        // SentencePiece puts a space before a text. A newline can take that, and is then dropped.
        for lead in ["", "\n"] {
            let rest = self.tokenizer.encode_with_offsets(&[lead, first].concat())?;
            let rest = rest.into_iter().filter(|it| it.1.end > lead.len());
            let mut apart = self.tokenizer.encode_with_offsets(&text[..start])?;
            apart.extend(rest.map(|(id, _)| (id, start..end)));
            if decode(&apart) == decode(merged) {
                return Ok(Some([&apart, later].concat()));
            }
        }
        Ok(None)
    }

    /// Encodes the first `max_len + 1` tokens. The extra one shows that the text is too long.
    fn head(&self, text: &str) -> Result<Tokens> {
        // The reader has replaced each value that JSON cannot hold by its type, between two marks.
        if let Some((_, rest)) = text.split_once(UNSUPPORTED)
            && let Some((kind, _)) = rest.split_once(UNSUPPORTED)
        {
            bail!("it has a value of type {kind:.60}: store that as a string");
        }
        // To avoid tokenizing all of a huge text, guess 6 bytes per token, and double as needed.
        let mut bytes = 6 * (self.max_len + MARGIN);
        loop {
            let head = &text[..char_start(text, bytes.min(text.len()))];
            let mut tokens = self.tokenizer.encode_with_offsets(head)?;
            if head.len() == text.len() || tokens.len() > self.max_len + MARGIN {
                tokens.truncate(self.max_len + 1);
                return Ok(tokens);
            }
            bytes *= 2;
        }
    }
}

/// Marks the tokens that overlap one of the sorted `responses`.
fn mark_responses(tokens: &Tokens, responses: &[Range<usize>]) -> Vec<(u32, bool)> {
    let mark = |(id, bytes): &(u32, Range<usize>)| {
        // Some tokenizers give whitespace an empty range at its end.
        let next =
            responses.partition_point(|span| span.end <= bytes.start && span.end != bytes.end);
        (*id, responses.get(next).is_some_and(|span| bytes.end > span.start))
    };
    tokens.iter().map(mark).collect()
}
