//! Extends each response in a rendered chat over its stop token, so that the model learns to stop.

use std::ops::Range;

use chat::Prompter;
use hub::tokenizer::Tokenizer;

pub(super) struct Stops<'a> {
    tokenizer: &'a Tokenizer,
    /// The stop strings. If `is_implied`, the first ends an answer, and the last a tool call.
    texts: Vec<String>,
    /// The template prints nothing after an answer. See [`Prompter::implied_stops`].
    is_implied: bool,
}

/// A text whose responses include their stop tokens.
pub(super) struct Closed {
    pub(super) text: String,
    pub(super) responses: Vec<Range<usize>>,
    /// The template has no place for the stop token of some response.
    pub(super) lacks_stop: bool,
}

impl<'a> Stops<'a> {
    pub(super) fn new(prompter: &Prompter, tokenizer: &'a Tokenizer) -> Self {
        let stop = prompter.end_of_turn();
        let mut texts = Vec::from_iter(stop.tokens.iter().filter_map(|id| tokenizer.token(*id)));
        if let Some(text) = stop.text {
            texts.push(text);
            texts.extend(prompter.endings().map(|endings| endings.earlier.trim().to_owned()));
        }
        Self { tokenizer, texts, is_implied: prompter.implied_stops().is_some() }
    }

    /// Extends each byte range in `responses` over the stop token after it. If the template prints
    /// none at the end of the text, appends one. `awaits_tool`: the last response calls a tool.
    pub(super) fn close(
        &self,
        text: &str,
        responses: &[Range<usize>],
        awaits_tool: bool,
    ) -> Closed {
        let mut closed =
            Closed { text: text.into(), responses: responses.into(), lacks_stop: false };
        let appended = if awaits_tool { self.texts.last() } else { self.texts.first() };
        for (index, range) in closed.responses.iter_mut().enumerate() {
            let response = text[range.clone()].trim_end();
            let has_stop = |stop: &String| match self.is_implied {
                true => response.ends_with(stop),
                false => response.contains(stop),
            };
            let rest = text[range.end..].trim_start();
            let rest_start = text.len() - rest.len();
            // A message may have several generation blocks.
            let next = responses.get(index + 1);
            if self.texts.iter().any(has_stop) || next.is_some_and(|it| it.start <= rest_start) {
                continue;
            }
            if let Some(stop) = self.texts.iter().find(|stop| rest.starts_with(*stop)) {
                range.end = rest_start + stop.len();
            } else if !self.is_implied {
                // A tool call may end with a token of its own, such as gpt-oss's `<|call|>`.
                closed.lacks_stop |= next.is_none()
                    && !self.texts.is_empty()
                    && !response.is_empty()
                    && !rest.is_empty()
                    && !awaits_tool
                    && self.tokenizer.control_token(response).is_none();
            } else if let Some(stop) = appended
                && rest.is_empty()
            {
                closed.text += stop;
                range.end = closed.text.len();
            } else {
                closed.lacks_stop = true;
            }
        }
        closed
    }
}
