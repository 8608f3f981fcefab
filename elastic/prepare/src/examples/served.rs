//! Puts an answer after the prompt that a server sends for it: the earlier messages with the
//! template's generation prompt. A template may write them differently once the answer follows.
//! Gemma 4's leaves out an empty thought channel, and gpt-oss's the reasoning before a tool call.

use std::ops::Range;

use anyhow::Result;
use chat::{Prompter, Rendered, message};
use hub::tokenizer::Tokenizer;
use minijinja::Value;

use super::{
    record::Conversation,
    render::{ADD_PROMPT, NO_PROMPT, appears, shared_bytes},
    turn::{Turn, entries, field, items},
};
use crate::text::char_start;

/// The variable by which a request turns reasoning on or off.
const THINKING: &str = "enable_thinking";
const REASONING_WORDS: [&str; 4] = ["think", "thought", "reason", "step"];
/// Unicode noncharacters that stand for an answer, and for the message before it.
const ANSWER: &str = "\u{fdd1}";
const QUESTION: &str = "\u{fdd2}";
/// The bytes on each side of a prompt's end that are tokenized to check its last tokens.
const CONTEXT_BYTES: usize = 64;

/// A conversation that ends with an answer.
#[derive(Clone)]
pub(super) struct Answered {
    pub(super) text: String,
    /// Where the answer begins.
    pub(super) start: usize,
    /// The template's `generation` blocks.
    pub(super) blocks: Vec<Range<usize>>,
    /// The prompt alone ends with other tokens than it has within `text`.
    pub(super) is_merged: bool,
}

pub(super) struct Versions {
    /// As the template writes a finished conversation.
    pub(super) written: Answered,
    /// After a server's prompt. `None` if the answer would make no sense there.
    pub(super) served: Option<Answered>,
    /// The generation prompt, unless `served` has another.
    pub(super) prompt: String,
}

pub(super) struct Server<'a> {
    pub(super) prompter: &'a Prompter<'a>,
    pub(super) tokenizer: &'a Tokenizer,
    pub(super) conversation: &'a Conversation,
}

impl Server<'_> {
    /// `messages` end with the answer `turn`.
    pub(super) fn versions(&self, messages: &[Value], turn: &Turn) -> Result<Versions> {
        let (prompt, full) = self.prompt_and_chat(messages, None)?;
        let mut start = prompt.len();
        if !full.text.starts_with(&prompt) {
            // The answer begins where the text departs from that of another answer.
            let other = self.render(&with_answer(messages, ANSWER), None, NO_PROMPT)?;
            start = shared_bytes(&other.text, &full.text);
        }
        let blocks = full.responses.clone();
        let written = Answered { text: full.text.clone(), start, blocks, is_merged: false };

        let thought = thought(turn);
        let reasons = |it: &Answered| !thought.is_empty() && appears(thought, &it.text[it.start..]);
        let chosen = self.conversation.variables.as_ref().map(|it| field(it, THINKING));
        let is_free = chosen.is_none_or(|it| it.is_undefined()) && self.prompter.mentions(THINKING);
        let with_thinking = |is_on| {
            let (prompt, full) = self.prompt_and_chat(messages, Some(is_on)).ok()?;
            self.serve(messages, Some(is_on), &prompt, full, reasons(&written))
        };
        let mut served = None;
        if is_free && !thought.is_empty() {
            served = with_thinking(true).filter(reasons);
        }
        if served.is_none() {
            served = self.serve(messages, None, &prompt, full, reasons(&written));
            let is_as_written = |it: &Answered| it.text == written.text && !it.is_merged;
            if is_free && !reasons(&written) && !served.as_ref().is_some_and(is_as_written) {
                let off = with_thinking(false);
                served = if off.as_ref().is_some_and(is_as_written) { off } else { served.or(off) };
            }
        }
        Ok(Versions { written, served, prompt })
    }

    /// The answer of `full` after `prompt`. `reasons`: the answer has a reasoning block.
    fn serve(
        &self,
        messages: &[Value],
        thinking: Option<bool>,
        prompt: &str,
        full: Rendered,
        reasons: bool,
    ) -> Option<Answered> {
        let answer_bytes = match full.text.strip_prefix(prompt) {
            Some(answer) => answer.len(),
            None => {
                let answer = self.answer(messages, thinking, reasons)?;
                full.text.ends_with(&answer).then_some(answer.len())?
            }
        };
        let from = full.text.len() - answer_bytes;
        let start = prompt.len();
        let text = [prompt, &full.text[from..]].concat();
        let moved = |at: usize| start + at.saturating_sub(from);
        let blocks = full.responses.iter().map(|it| moved(it.start)..moved(it.end)).collect();
        let first = char_start(&text, start.saturating_sub(CONTEXT_BYTES));
        let last = char_start(&text, text.len().min(start + CONTEXT_BYTES));
        let encode = |end| self.tokenizer.encode_one(&text[first..end]).ok();
        let is_merged = !encode(last)?.starts_with(&encode(start)?);
        Some(Answered { text, start, blocks, is_merged })
    }

    /// What the model must generate after the prompt. It compares only the text after the last
    /// question, since the template may rewrite anything before that.
    fn answer(&self, messages: &[Value], thinking: Option<bool>, reasons: bool) -> Option<String> {
        let mut marked = messages.to_vec();
        let question = marked.iter_mut().nth_back(1)?;
        let content = match items(&field(question, "content")) {
            Some(_) => vec![Value::from_pairs([("type", "text"), ("text", QUESTION)])].into(),
            None => Value::from(QUESTION),
        };
        *question = with_field(Some(question), "content", content);
        let tail = |messages: &[Value], add_prompt| {
            let text = self.render(messages, thinking, add_prompt).ok()?.text;
            Some(text.rsplit_once(QUESTION)?.1.to_owned())
        };
        let prompt = tail(&marked[..marked.len() - 1], ADD_PROMPT)?;
        let full = tail(&marked, NO_PROMPT)?;
        if let Some(answer) = full.strip_prefix(&prompt) {
            return Some(answer.into());
        }
        // Nemotron's template prints an empty reasoning block, unless the answer closes one.
        let (added, answer) =
            [ANSWER, &format!("{ANSWER}</think>")].into_iter().find_map(|it| {
                let other = tail(&with_answer(&marked, it), NO_PROMPT)?;
                let opening = other.split_once(ANSWER)?.0;
                prompt.strip_prefix(opening.trim_end()).zip(full.strip_prefix(opening))
            })?;
        let fits = match last_tag(added) {
            // Words can open a reasoning block too, such as "Here are my reasoning steps:".
            None => !REASONING_WORDS.iter().any(|it| added.to_lowercase().contains(it)),
            // A second reasoning block must not follow the prompt's.
            Some(tag) if is_closing(tag) => !reasons,
            Some(tag) => {
                let closing = [&tag[..1], "/", &tag[1..]].concat();
                answer.split(tag).next()?.contains(&closing)
            }
        };
        fits.then(|| answer.into())
    }

    fn prompt_and_chat(
        &self,
        messages: &[Value],
        thinking: Option<bool>,
    ) -> Result<(String, Rendered)> {
        let prompt = self.render(&messages[..messages.len() - 1], thinking, ADD_PROMPT)?.text;
        Ok((prompt, self.render(messages, thinking, NO_PROMPT)?))
    }

    /// Renders with the record's tools and variables, and with `thinking` if that is given.
    pub(super) fn render(
        &self,
        messages: &[Value],
        thinking: Option<bool>,
        add_prompt: bool,
    ) -> Result<Rendered> {
        let Conversation { tools, variables, .. } = self.conversation;
        let switched = thinking.map(|it| with_field(variables.as_ref(), THINKING, it.into()));
        let variables = switched.as_ref().or(variables.as_ref());
        self.prompter.render(messages, tools.as_ref(), variables, add_prompt)
    }
}

impl Answered {
    pub(super) fn prompt(&self) -> &str {
        &self.text[..self.start]
    }
}

/// The first piece of `prompt` that `text` lacks, or else the prompt's end.
pub(super) fn difference(prompt: &str, text: &str) -> String {
    let at = shared_bytes(prompt, text);
    let is_unfinished = |start: &usize| at - start < 20 && !prompt[*start..at].contains('>');
    let start = match at < prompt.len() {
        true => prompt[..at].rfind('<').filter(is_unfinished).unwrap_or(at),
        false => char_start(prompt, at.saturating_sub(20)),
    };
    prompt[start..].chars().take(40).collect()
}

/// The reasoning of an answer, from its field or its `<think>` block.
fn thought(turn: &Turn) -> &str {
    let inline = turn.text("content").rsplit_once("</think>").map_or("", |it| it.0);
    let inline = inline.trim().trim_start_matches("<think>").trim();
    if inline.is_empty() { turn.reasoning().trim() } else { inline }
}

/// The last marker such as `<think>` or `[/THINK]`.
fn last_tag(text: &str) -> Option<&str> {
    text[text.rfind(['<', '['])?..].split_inclusive(['>', ']']).next()
}

/// True for `</think>`, `<channel|>` and `<|END_THINKING|>`. In doubt, a tag opens a block.
fn is_closing(tag: &str) -> bool {
    tag.contains('/')
        || tag.to_lowercase().contains("end")
        || tag.ends_with("|>") && !tag.starts_with("<|")
}

/// The messages with this answer in place of the last.
fn with_answer(messages: &[Value], answer: &str) -> Vec<Value> {
    [&messages[..messages.len() - 1], &[message("assistant", answer)]].concat()
}

fn with_field(object: Option<&Value>, key: &str, value: Value) -> Value {
    let others = object.and_then(entries).into_iter().flatten().filter(|it| it.0 != key);
    Value::from_pairs(others.chain([(key.to_owned(), value)]))
}
