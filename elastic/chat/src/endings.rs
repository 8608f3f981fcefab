//! Finds what a chat template prints after an answer, by rendering probe conversations. The last
//! answer may differ: Phi's adds EOS, and OLMo 3's has EOS in place of the end-of-turn token.

use minijinja::Value;

use super::{Prompter, message};

/// Texts that no template prints by itself.
const ANSWER: &str = "Qz7";
const QUESTION: &str = "Qz8";
const THOUGHT: &str = "Qz9";

/// What follows the text of an answer.
#[derive(Debug, PartialEq)]
pub struct Endings {
    /// At the end of the conversation.
    pub last: String,
    /// Before another message.
    pub earlier: String,
}

impl Endings {
    /// Replaces the `last` ending of `text` by the `earlier` one, so that a message can follow.
    #[must_use]
    pub fn continued(&self, text: &str) -> Option<String> {
        Some([text.strip_suffix(&self.last)?, &self.earlier].concat())
    }
}

impl Prompter<'_> {
    /// The two endings, if they differ and generation can stop at either.
    pub fn endings(&self) -> Option<Endings> {
        let last = self.last_ending()?;
        let text = self.probe(&[message("assistant", ANSWER), message("user", QUESTION)])?;
        let gap = between(&text, ANSWER, QUESTION)?;
        if gap.starts_with(&last) {
            return None;
        }
        let earlier = self.through_control_token(gap).or_else(|| self.shared_tokens(&last, gap))?;
        if earlier.trim().is_empty() || self.ends_reasoning(earlier.trim()) {
            return None;
        }
        Some(Endings { earlier: earlier.into(), last })
    }

    /// The tokens that end an answer if the template prints nothing after it, as GLM's does. The
    /// first begins a user's message, or else is EOS. The last begins a tool's result.
    pub fn implied_stops(&self) -> Option<Vec<u32>> {
        if !self.last_ending()?.trim().is_empty() {
            return None;
        }
        let opening_token = |role| {
            let text = self.probe(&[message("assistant", ANSWER), message(role, QUESTION)])?;
            let gap = text.rsplit_once(ANSWER)?.1.trim_start();
            let id = self.tokenizer.control_token(gap.split(QUESTION).next()?)?;
            gap.starts_with(&self.tokenizer.token(id)?).then_some(id)
        };
        let mut stops = Vec::from_iter(opening_token("user").or(self.tokenizer.eos()));
        stops.extend(opening_token("tool").or_else(|| opening_token("observation")));
        stops.dedup();
        Some(stops)
    }

    /// What follows an answer at the end of the conversation.
    pub(super) fn last_ending(&self) -> Option<String> {
        let text = self.probe(&[message("assistant", ANSWER)])?;
        Some(text.rsplit_once(ANSWER)?.1.into())
    }

    /// Whether the answer is still to come after this `ending`, as after gpt-oss's `<|end|>`.
    fn ends_reasoning(&self, ending: &str) -> bool {
        let fields = [("role", "assistant"), ("reasoning_content", THOUGHT), ("content", ANSWER)];
        let text = self.probe(&[Value::from_pairs(fields)]).unwrap_or_default();
        between(&text, THOUGHT, ANSWER).is_some_and(|gap| gap.contains(ending))
    }

    /// Renders a dummy question and then these messages, without tools or a generation prompt.
    fn probe(&self, further: &[Value]) -> Option<String> {
        let messages = [&[message("user", "?")], further].concat();
        Some(self.template.as_ref()?.render(&messages, None, false).ok()?.text)
    }

    /// The start of `text`, through its first special (or else added) token and any whitespace.
    fn through_control_token<'t>(&self, text: &'t str) -> Option<&'t str> {
        let token = self.tokenizer.token(self.tokenizer.control_token(text)?)?;
        let rest = text.split_once(&token)?.1.trim_start();
        text.strip_suffix(rest)
    }

    /// The longest prefix of `text` that ends before a token, and with which `other` starts too.
    fn shared_tokens<'t>(&self, text: &'t str, other: &str) -> Option<&'t str> {
        let tokens = self.tokenizer.encode_with_offsets(text).ok()?;
        let starts = tokens.iter().filter_map(|(_, bytes)| text.get(..bytes.start));
        starts.take_while(|start| other.starts_with(start)).last()
    }
}

fn between<'t>(text: &'t str, first: &str, second: &str) -> Option<&'t str> {
    Some(text.rsplit_once(first)?.1.split_once(second)?.0)
}
