//! Writes records as the JSON Lines that TRL trains on: preference pairs, and chats with images.
//!
//! Their text is also tokenized like any example's, so they get the same checks, notes and split.

use std::{
    fs::File,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
};

use anyhow::{Result, bail, ensure};
use common::print::counted;
use datasets::Split;
use minijinja::Value;
use serde::Serialize;
use settings::Config;

use super::{
    encode::Encoder,
    images::{self, Image, Store},
    notes::{Remark, Remarks},
    pairs,
    record::{Conversation, Example, Forms},
    turn::{Spelling, Turn},
};
use crate::{note, records::Object};

/// Beside the token files, by [`Split`]. The Python package's `_chats.py` reads them.
const FILES: [&str; 2] = ["train.jsonl", "validation.jsonl"];

/// What the records have besides chats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Content {
    pub(super) pairs: bool,
    pub(super) images: bool,
}

impl Content {
    pub(super) fn of(config: &Config) -> Option<Self> {
        config.needs_trl().then_some(Self { pairs: config.dpo.enable, images: config.sft.images })
    }

    /// The examples of a record: a chat, or the two sides of a pair. None if it teaches nothing.
    pub(super) fn read(
        self,
        forms: &Forms,
        encoder: &Encoder,
        fields: &Object,
        remarks: &mut Remarks,
    ) -> Result<Chat> {
        let mut fields = fields.clone();
        let column = if self.images {
            images::take_column(&mut fields, &forms.columns)?
        } else {
            Vec::new()
        };
        let is_question = |text: &str| self.images || encoder.is_question(text);
        let sides = if self.pairs {
            pairs::sides(fields, &forms.columns, &is_question)?.into()
        } else {
            vec![fields]
        };
        let (mut examples, mut images) = (Vec::new(), Vec::new());
        for mut side in sides {
            // Both sides of a pair have the prompt's images.
            images = if self.images { images::mark(&mut side, &column)? } else { Vec::new() };
            examples.push(forms.example(&side, remarks)?);
        }
        remarks.remove(&Remark::Unformatted);
        if self.images {
            examples.iter().try_for_each(check_for_processor)?;
        }
        let (count, spelling) = (images.len(), encoder.spelling(&examples)?);
        let mut lines = match &examples[..] {
            _ if examples.iter().any(|it| matches!(it, Example::Empty)) => Vec::new(),
            [Example::Conversation(chat)] => answers(chat, count, spelling)?,
            [Example::Conversation(chosen), Example::Conversation(rejected)] => {
                Vec::from_iter(pair(chosen, rejected, count, spelling)?)
            }
            [chosen, rejected] if images.is_empty() => {
                Vec::from_iter(plain_pair(chosen, rejected)?)
            }
            _ => bail!(
                "it is no chat: give its messages, or a prompt that the chat template formats"
            ),
        };
        if lines.is_empty() {
            remarks.extend(
                (self.pairs && !examples.iter().any(|it| matches!(it, Example::Empty)))
                    .then_some(Remark::EqualSides),
            );
            examples.clear();
        }
        remarks.extend((lines.len() > 1).then_some(Remark::SplitAnswers));
        lines.iter_mut().for_each(|line| line.images = images[..line.image_count].to_vec());
        Ok(Chat { examples, lines })
    }
}

/// Refuses what TRL's collators for images would drop, or fail on in the middle of a job.
fn check_for_processor(example: &Example) -> Result<()> {
    let Example::Conversation(chat) = example else { return Ok(()) };
    ensure!(
        chat.tools.is_none(),
        "it has tools, which TRL leaves out of chats with images: describe them in a system prompt"
    );
    let mut roles = chat.turns.iter().map(Turn::role);
    match roles.find(|it| !["system", "user", "assistant", "tool"].contains(it)) {
        Some(role) => bail!("TRL does not take the role {role:?} in chats with images"),
        None => Ok(()),
    }
}

pub(super) struct Chat {
    pub(super) examples: Vec<Example>,
    pub(super) lines: Vec<Line>,
}

/// What TRL takes as one example.
#[derive(Default, Hash)]
pub(super) struct Line {
    /// A JSON object, without the images.
    text: String,
    image_count: usize,
    images: Vec<Image>,
}

impl Line {
    fn new(fields: Vec<(&str, Value)>, image_count: usize) -> Result<Self> {
        let text = serde_json::to_string(&Value::from_pairs(fields))?;
        Ok(Self { text, image_count, images: Vec::new() })
    }

    /// A `prompt` that is the first turns of `chat`, and the messages that follow it.
    fn after(
        chat: &Conversation,
        prompt: usize,
        (images, spelling): (usize, Spelling),
        mut fields: Vec<(&str, Value)>,
    ) -> Result<Self> {
        let (messages, count) = images::messages(&chat.turns, prompt, images, spelling)?;
        fields.insert(0, ("prompt", messages));
        fields.extend(chat.tools.clone().map(|tools| ("tools", tools)));
        fields.extend(chat.variables.clone().map(|it| ("chat_template_kwargs", it)));
        Self::new(fields, count)
    }
}

fn messages(turns: &[Turn], spelling: Spelling) -> Value {
    turns.iter().map(|turn| turn.message(spelling, &[])).collect()
}

/// TRL can leave only a prompt out of the loss, so each answer is an example of its own.
fn answers(chat: &Conversation, images: usize, spelling: Spelling) -> Result<Vec<Line>> {
    let trained = chat.turns.iter().enumerate().filter(|(at, turn)| *at > 0 && turn.is_trained);
    let line = |(at, _)| {
        Line::after(
            chat,
            at,
            (images, spelling),
            vec![("completion", messages(&chat.turns[at..=at], spelling))],
        )
    };
    trained.map(line).collect()
}

/// The prompt is what both sides begin with. `None` if that is all.
fn pair(
    chosen: &Conversation,
    rejected: &Conversation,
    images: usize,
    spelling: Spelling,
) -> Result<Option<Line>> {
    let messages = |turns: &[Turn]| messages(turns, spelling);
    let sides = [&chosen.turns[..], &rejected.turns[..]];
    let same = |at: &usize| messages(&sides[0][*at..=*at]) == messages(&sides[1][*at..=*at]);
    let prompt = (0..sides[0].len().min(sides[1].len())).take_while(same).count();
    let [better, worse] = sides.map(|turns| &turns[prompt..]);
    if better.is_empty() && worse.is_empty() {
        return Ok(None);
    }
    let is_answer = |turns: &[Turn]| turns.first().is_some_and(|turn| turn.role() == "assistant");
    ensure!(
        prompt > 0 && is_answer(better) && is_answer(worse),
        "its chosen and rejected messages are not two answers to the same prompt"
    );
    ensure!(
        better.iter().chain(worse).all(|turn| turn.role() == "assistant"),
        "its sides go on with messages that are no answers, which TRL would put into the loss: end both after the first answer that differs"
    );
    let sides = vec![("chosen", messages(better)), ("rejected", messages(worse))];
    Line::after(chosen, prompt, (images, spelling), sides).map(Some)
}

/// Texts that are joined as they are. Without a prompt, TRL takes what both begin with.
fn plain_pair(chosen: &Example, rejected: &Example) -> Result<Option<Line>> {
    let [(prompt, better), (_, worse)] = match [chosen, rejected] {
        [
            Example::Plain { prompt, completion: better },
            Example::Plain { completion: worse, .. },
        ] => [better, worse].map(|answer| (prompt.clone(), answer)),
        [Example::Instruction(better), Example::Instruction(worse)] => {
            [better, worse].map(|it| (it.alpaca(), &it.output))
        }
        _ => bail!("its chosen and rejected answers have different forms"),
    };
    let fields = [("prompt", &prompt), ("chosen", better), ("rejected", worse)];
    let fields = fields.into_iter().filter(|(_, text)| !text.is_empty());
    let fields = fields.map(|(name, text)| (name, Value::from(text.as_str())));
    (better != worse).then(|| Line::new(fields.collect(), 0)).transpose()
}

/// The files of a dataset that is being prepared.
pub(super) struct Writer {
    folder: PathBuf,
    train: BufWriter<File>,
    trained: usize,
    /// By the number of their record. Those that are also trained on go in the end.
    held_out: Vec<(u32, String)>,
    images: Store,
}

impl Writer {
    pub(super) fn new(folder: &Path) -> io::Result<Self> {
        let train = BufWriter::new(File::create(folder.join(FILES[0]))?);
        Ok(Self {
            folder: folder.into(),
            train,
            trained: 0,
            held_out: Vec::new(),
            images: Store::new(folder),
        })
    }

    /// Adds the `lines` of the record with this `number`, which is at `place` in the file `source`.
    pub(super) fn add(
        &mut self,
        lines: &[Line],
        (split, number): (Split, u32),
        source: &Path,
        place: String,
    ) -> Result<()> {
        for line in lines {
            let images = line.images.iter().map(|image| self.images.add(image, source));
            let images = serde_json::json!(images.collect::<Result<Vec<_>>>()?);
            // The record stays text, so that the keys of its tools keep their order.
            let text = format!("[{}, {images}, {}]\n", line.text, serde_json::json!(place));
            match split {
                Split::Train => {
                    self.train.write_all(text.as_bytes())?;
                    self.trained += 1;
                }
                Split::Validation => self.held_out.push((number, text)),
            }
        }
        Ok(())
    }

    pub(super) fn finish(mut self, is_held_out: impl Fn(u32) -> bool) -> io::Result<()> {
        self.held_out.retain(|(number, _)| is_held_out(*number));
        note(&format!("{}; {} held out", counted(self.trained, "example"), self.held_out.len()));
        let text = String::from_iter(self.held_out.into_iter().map(|(_, text)| text));
        std::fs::write(self.folder.join(FILES[1]), text)?;
        self.images.finish()?;
        self.train.into_inner()?.sync_all()
    }
}
