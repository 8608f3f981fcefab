//! Applies the chat template to a conversation, and finds the byte ranges of the responses, for the
//! loss mask. They come from the template's `{% generation %}` blocks if it has any, and otherwise
//! from rendering parts of the conversation and comparing the texts.

use std::{cell::Cell, collections::BTreeSet, ops::Range};

use anyhow::Result;
use chat::{Endings, Rendered};
use minijinja::Value;

use super::{
    notes::{Remark, Remarks},
    record::Conversation,
    served::{Answered, Server, Versions, difference},
    turn::{Spelling, Turn, entries, field, items},
    unread::{Search, has_media},
};

/// Bounds the searches of the rendered text in each check, so that the time stays linear.
const MAX_SEARCHES: usize = 32;
/// Values of `add_generation_prompt`, which appends the opening of the assistant's next message.
pub(super) const ADD_PROMPT: bool = true;
pub(super) const NO_PROMPT: bool = false;

/// The index of an assistant message, and its bytes in a text.
type Span = (usize, Range<usize>);

/// Receives a text to train on, the sorted ranges of its responses, whether the last of these calls
/// a tool, and the end of its prompt if the tokenizer would merge that with the response.
pub(super) type Emit<'a> =
    &'a mut dyn FnMut(&str, &[Range<usize>], bool, Option<usize>) -> Result<()>;

pub(super) struct Chat<'a> {
    server: &'a Server<'a>,
    endings: Option<&'a Endings>,
    /// Whether responses follow a server's prompt. Earlier readers only warn if they do not.
    is_served: bool,
    /// Describes the first trained response that does not.
    other_prompt: Cell<Option<Remark>>,
    pub(super) spelling: Spelling,
    messages: Vec<Value>,
    /// The whole conversation, as transformers' `apply_chat_template` renders it.
    pub(super) whole: Rendered,
}

impl<'a> Chat<'a> {
    /// Renders the conversation, trying each [`Spelling`] until the template accepts one.
    pub(super) fn new(
        server: &'a Server,
        endings: Option<&'a Endings>,
        is_served: bool,
    ) -> Result<Self> {
        let turns = &server.conversation.turns;
        let render_as = |spelling| {
            let messages = Vec::from_iter(turns.iter().map(|turn| turn.message(spelling, &[])));
            let whole = server.render(&messages, None, NO_PROMPT)?;
            let other_prompt = Cell::default();
            anyhow::Ok(Self { server, endings, is_served, other_prompt, spelling, messages, whole })
        };
        let functions: Vec<_> = turns.iter().flat_map(Turn::functions).collect();
        let lacks_content = turns.iter().any(|turn| turn.get("content").is_none());
        let mut chat = render_as(Spelling::default());
        for (quoted_arguments, empty_content) in [(false, true), (true, false), (true, true)] {
            let differs =
                (!quoted_arguments || !functions.is_empty()) && (!empty_content || lacks_content);
            if chat.is_err() && differs {
                chat =
                    render_as(Spelling { parts: false, quoted_arguments, empty_content }).or(chat);
            }
        }
        // A template that expects a string would print an object as Python does.
        let key = |function| Some(entries(&field(function, "arguments"))?.first()?.0.clone());
        if let Ok(first) = &chat
            && let Some(printed) = functions.iter().find_map(key).map(|key| format!("{{'{key}': "))
            && first.whole.text.contains(&printed)
            && let Ok(quoted) = render_as(Spelling { quoted_arguments: true, ..first.spelling })
            && !quoted.whole.text.contains(&printed)
        {
            chat = Ok(quoted);
        }
        // Parts stay a list if the template reads them, instead of printing or skipping the list.
        if turns.iter().any(Turn::has_parts) {
            let (spelling, joined) =
                chat.as_ref().map_or((Spelling::default(), ""), |it| (it.spelling, &it.whole.text));
            let keys =
                |text: &str| text.matches("'text'").count() + text.matches("\"text\"").count();
            let letters = |text: &str| text.chars().filter(|it| !it.is_whitespace()).count();
            if let Ok(listed) = render_as(Spelling { parts: true, ..spelling })
                && keys(&listed.whole.text) <= keys(joined)
                && letters(&listed.whole.text) >= letters(joined)
            {
                return Ok(listed);
            }
        }
        chat
    }

    /// Emits the texts to train on, and returns whether responses were left out because they lie
    /// beyond byte `end` of the whole text.
    pub(super) fn texts(&self, end: usize, remarks: &mut Remarks, emit: Emit) -> Result<bool> {
        let turns = &self.server.conversation.turns;
        let mut finish = |text: &str, spans: &[Span], merged| {
            let trained = || spans.iter().filter(|(index, _)| turns[*index].is_trained);
            for (index, range) in trained() {
                check_response(&turns[*index], &text[range.clone()], remarks);
            }
            let awaits_tool = trained().next_back().is_some_and(|span| self.awaits_tool(span.0));
            let ranges = Vec::from_iter(trained().map(|(_, range)| range.clone()));
            emit(text, &ranges, awaits_tool, merged)
        };
        let mut responses =
            Vec::from_iter((0..turns.len()).filter(|at| turns[*at].role() == "assistant"));
        let blocks = &self.whole.responses;
        if blocks.is_empty() || !self.keeps_blocks(&responses, end) {
            // An assistant message that opens the conversation has no prompt, and is not trained.
            responses.retain(|index| *index > 0);
            return match self.by_windows(&responses, end) {
                Some(spans) => finish(&self.whole.text, &spans, None).map(|()| false),
                None => self.by_prefixes(&responses, end, &mut finish),
            };
        }
        if blocks.len() == responses.len() {
            let spans = Vec::from_iter(responses.into_iter().zip(blocks.iter().cloned()));
            return finish(&self.whole.text, &spans, None).map(|()| false);
        }
        // Blocks do not map one to one to responses: some message has none, or several.
        let joined: String = blocks.iter().map(|block| &self.whole.text[block.clone()]).collect();
        for turn in turns.iter().filter(|turn| turn.is_trained).take(MAX_SEARCHES) {
            check_response(turn, &joined, remarks);
        }
        let mut is_trained = vec![true; blocks.len()];
        // Count the blocks in a response's prompt: a template may add one after a final response.
        let blocks_before = |response: Option<&usize>| match response {
            None => Ok(blocks.len()),
            Some(0) => Ok(0),
            Some(index) => {
                let prompt = self.server.render(&self.messages[..*index], None, ADD_PROMPT);
                prompt.map(|it| it.responses.len())
            }
        };
        for at in (0..responses.len()).filter(|at| !turns[responses[*at]].is_trained) {
            let from = blocks_before(responses.get(at))?;
            if blocks.get(from).is_none_or(|block| block.start >= end) {
                break;
            }
            let to = blocks_before(responses.get(at + 1))?;
            is_trained.iter_mut().take(to).skip(from).for_each(|it| *it = false);
        }
        let trained = blocks.iter().zip(is_trained).filter(|it| it.1).map(|it| it.0.clone());
        let awaits_tool = responses.last().is_some_and(|index| self.awaits_tool(*index));
        emit(&self.whole.text, &trained.collect::<Vec<_>>(), awaits_tool, None).map(|()| false)
    }

    /// The warning about prompts that [`Self::texts`] has found, if any.
    pub(super) fn other_prompt(&self) -> Option<Remark> {
        self.other_prompt.take()
    }

    /// Whether to train the whole text with the mask of its `generation` blocks. From reader 7 on,
    /// each response in it must follow a server's prompt if it can.
    fn keeps_blocks(&self, responses: &[usize], end: usize) -> bool {
        let turns = &self.server.conversation.turns;
        let responses = responses.strip_prefix(&[0]).unwrap_or(responses);
        if self.by_windows(responses, end).is_some() {
            return true;
        }
        let whole = &self.whole.text;
        for &index in responses.iter().filter(|index| turns[**index].is_trained) {
            // A template with blocks need not accept a part of the conversation.
            let Ok(found) = self.server.versions(&self.messages[..=index], &turns[index]) else {
                continue;
            };
            let prompt = found.served.as_ref().map_or(&*found.prompt, Answered::prompt);
            if !whole.starts_with(prompt) || found.served.as_ref().is_some_and(|it| it.is_merged) {
                if self.is_served && found.served.is_some() {
                    return false;
                }
                self.note_other_prompt(&found, whole);
            }
            if found.written.start >= end {
                break;
            }
        }
        true
    }

    fn awaits_tool(&self, response: usize) -> bool {
        let turns = &self.server.conversation.turns;
        turns[response].get("tool_calls").is_some()
            || turns
                .get(response + 1)
                .is_some_and(|next| ["tool", "observation"].contains(&next.role()))
    }

    /// Reports the prompts, tools and fields that have no effect on the text.
    pub(super) fn check_inputs(&self, remarks: &mut Remarks) {
        let Conversation { turns, tools, variables } = self.server.conversation;
        for turn in turns.iter().filter(|turn| turn.role() != "assistant").take(MAX_SEARCHES) {
            if !appears(turn.text("content"), &self.whole.text) {
                remarks.insert(Remark::Dropped(match turn.role() {
                    "user" => "a user message",
                    "system" => "a system message",
                    "developer" => "a developer message",
                    "tool" | "ipython" => "a tool result",
                    _ => "a message of another role",
                }));
            }
        }
        let others = turns.iter().filter(|turn| turn.has_other_role());
        remarks.extend(others.map(|turn| Remark::OtherRole(turn.role().into())));
        let is_same = |messages: &[Value], tools| {
            let other = self.server.prompter.render(messages, tools, variables.as_ref(), NO_PROMPT);
            other.is_ok_and(|other| other.text == self.whole.text)
        };
        if tools.is_some() && is_same(&self.messages, None) {
            remarks.insert(Remark::Dropped("the \"tools\""));
        }
        let is_ignored = |keys: &[&str]| {
            let messages = Vec::from_iter(turns.iter().map(|it| it.message(self.spelling, keys)));
            is_same(&messages, tools.as_ref())
        };
        let keys = BTreeSet::from_iter(turns.iter().flat_map(Turn::other_keys));
        let mut keys = Vec::from_iter(keys.into_iter().take(MAX_SEARCHES));
        if !keys.is_empty() && !is_ignored(&keys) {
            keys.retain(|key| is_ignored(&[key]));
        }
        let mut search = Search::new(vec![&self.whole.text]);
        for key in keys {
            let name = format!("messages.{key}");
            let values = || turns.iter().filter_map(|turn| turn.get(key));
            if values().any(|value| has_media(key, value)) {
                remarks.insert(Remark::Media(name.clone()));
            } else if values().any(|value| search.lacks(key, value)) {
                let advice = "move it to the message's \"content\" or \"reasoning_content\"".into();
                remarks.insert(Remark::Unread { field: name.clone(), advice });
            }
            remarks.insert(Remark::Ignored(name));
        }
        let template = self.server.prompter.stamp().unwrap_or_default();
        for (name, _) in variables.iter().filter_map(entries).flatten().take(MAX_SEARCHES) {
            if !template.contains(&name) {
                remarks.insert(Remark::Ignored(format!("chat_template_kwargs.{name}")));
            }
        }
    }

    /// The text of `messages`, which end with response `index`.
    fn last_response(&self, messages: &[Value], index: usize) -> Result<Answered> {
        let turn = &self.server.conversation.turns[index];
        let found = self.server.versions(messages, turn)?;
        match &found.served {
            _ if !turn.is_trained => {}
            Some(served) if self.is_served => return Ok(served.clone()),
            Some(served) if served.text == found.written.text && !served.is_merged => {}
            _ => self.note_other_prompt(&found, &found.written.text),
        }
        Ok(found.written)
    }

    fn note_other_prompt(&self, found: &Versions, text: &str) {
        let prompt = found.served.as_ref().map_or(&*found.prompt, Answered::prompt);
        let is_outdated = found.served.is_some();
        let remark = || Remark::OtherPrompt { is_outdated, difference: difference(prompt, text) };
        self.other_prompt.set(Some(self.other_prompt.take().unwrap_or_else(remark)));
    }

    /// Gives `text` the template's mid-conversation ending if messages follow response `index`.
    fn adjust_ending(&self, text: String, index: usize) -> String {
        match self.endings {
            Some(endings) if index + 1 < self.messages.len() => {
                endings.continued(&text).unwrap_or(text)
            }
            _ => text,
        }
    }

    /// Whether `longer` starts with `text`, allowing another ending of the last response. In that
    /// case, the last of the `spans` is adjusted to the new ending.
    fn continues(&self, text: &str, longer: &str, spans: &mut [Span]) -> bool {
        if longer.starts_with(text) {
            return true;
        }
        let continued = self.endings.and_then(|endings| endings.continued(text));
        match (continued, spans.last_mut()) {
            (Some(text), Some((_, range))) if longer.starts_with(&text) => {
                *range = range.start.min(text.len())..text.len();
                true
            }
            _ => false,
        }
    }

    /// Finds the responses in linear time, by rendering each after only the opening messages and
    /// the previous response. That fails if the pieces do not add up to the whole text.
    fn by_windows(&self, responses: &[usize], end: usize) -> Option<Vec<Span>> {
        // For a short conversation, `by_prefixes` needs fewer renderings.
        let first = if responses.len() > 4 { responses[0] } else { return None };
        let whole = &self.whole.text;
        let last_response = |messages: &[Value], index| {
            self.last_response(messages, index).ok().filter(|it| !it.is_merged)
        };
        let Answered { text, start, .. } = last_response(&self.messages[..=first], first)?;
        let text = self.adjust_ending(text, first);
        let mut at = whole.starts_with(&text).then_some(text.len())?;
        let mut spans = vec![(first, start.min(at)..at)];
        for pair in responses.windows(2) {
            if at >= end {
                break;
            }
            let window = [&self.messages[..first], &self.messages[pair[0]..=pair[1]]].concat();
            let before = self.server.render(&window[..=first], None, NO_PROMPT).ok()?.text;
            let before = self.adjust_ending(before, pair[0]);
            let Answered { text, start, .. } = last_response(&window, pair[1])?;
            let text = self.adjust_ending(text, pair[1]);
            let start = start.min(text.len());
            let added = text.strip_prefix(&before).filter(|it| whole[at..].starts_with(it))?;
            spans.push((pair[1], at + start.checked_sub(before.len())?..at + added.len()));
            at += added.len();
        }
        Some(spans)
    }

    /// Renders the conversation up to each response. A template may rewrite earlier turns, as
    /// Qwen3's drops their reasoning. Then a new text begins, so that each response is trained in
    /// the context that it has during inference.
    fn by_prefixes(
        &self,
        responses: &[usize],
        end: usize,
        finish: &mut impl FnMut(&str, &[Span], Option<usize>) -> Result<()>,
    ) -> Result<bool> {
        let mut last = String::new();
        let mut spans = Vec::new();
        let mut is_cut = false;
        let mut merged = None;
        // The windows, which have failed, may have had other prompts.
        self.other_prompt.take();
        for &index in
            responses.iter().filter(|index| self.server.conversation.turns[**index].is_trained)
        {
            let Answered { text, start, blocks, is_merged } =
                self.last_response(&self.messages[..=index], index)?;
            // Text that the template removes later does not count, up to 8 times the limit.
            is_cut = start.min(shared_bytes(&text, &self.whole.text)) >= end || start / 8 >= end;
            if is_cut {
                break;
            }
            // A later prompt has the merged tokens, so its response needs another text.
            if merged.is_some() || !self.continues(&last, &text, &mut spans) {
                finish(&last, &std::mem::take(&mut spans), merged)?;
            }
            let mut range = start..text.len();
            if !self.whole.responses.is_empty() {
                let own = || blocks.iter().filter(|block| block.end > start);
                range.start = own().next().map_or(text.len(), |block| block.start.max(start));
                range.end = own().next_back().map_or(text.len(), |block| block.end);
            }
            spans.push((index, range));
            merged = is_merged.then_some(start);
            last = text;
        }
        if !spans.is_empty() {
            let is_whole = self.continues(&last, &self.whole.text, &mut spans);
            finish(if is_whole { &self.whole.text } else { &last }, &spans, merged)?;
        }
        Ok(is_cut)
    }
}

/// Reports the parts of a response that `text` lacks.
fn check_response(turn: &Turn, text: &str, remarks: &mut Remarks) {
    let content = turn.text("content");
    let (thought, answer) = content.rsplit_once("</think>").unwrap_or(("", content));
    let mut calls = Vec::new();
    for function in turn.functions() {
        calls.push(field(&function, "name"));
        let arguments = field(&function, "arguments");
        let values = entries(&arguments).into_iter().flatten().map(|(_, value)| value);
        calls.extend(values.flat_map(|value| items(&value).unwrap_or_else(|| vec![value])));
    }
    let calls = Vec::from_iter(calls.iter().filter_map(Value::as_str).take(MAX_SEARCHES));
    for (pieces, part) in [
        (&[answer][..], "text of a response"),
        (&[thought], "the <think> block of a response"),
        (&[turn.reasoning()], "the reasoning of a response"),
        (&calls, "a tool call or its arguments"),
    ] {
        if !pieces.iter().all(|piece| appears(piece, text)) {
            remarks.insert(Remark::Dropped(part));
        }
    }
}

/// Whether the words of `piece` are in `text`, in order. Templates may trim, quote and tag them.
pub(super) fn appears(piece: &str, mut text: &str) -> bool {
    let mut words = piece.split(|c: char| !c.is_alphanumeric()).filter(|word| *word != "think");
    text.contains(piece.trim())
        || words.all(|word| text.split_once(word).map(|(_, rest)| text = rest).is_some())
}

pub(super) fn shared_bytes(first: &str, second: &str) -> usize {
    let same = first.bytes().zip(second.bytes()).take_while(|(a, b)| a == b).count();
    crate::text::char_start(first, same)
}
