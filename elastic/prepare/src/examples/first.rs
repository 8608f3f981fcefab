//! Reads only the first record of some data, for the commands that need no model yet.

use std::{io::Write, path::Path};

use chat::{Instruction, Prompter};
use common::error::describe;
use hub::tokenizer::Tokenizer;
use minijinja::Value;
use settings::{Config, schema::PromptStyle};
use startup::dataset;

use super::{
    columns::Columns,
    images, kind,
    notes::Remarks,
    pairs,
    record::{Example, Forms},
    turn::{Spelling, Turn},
};
use crate::{Error, Reader, cache, records::Object};

/// What a fine-tune's data has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traits {
    /// A chosen and a rejected answer.
    pub has_pair: bool,
    /// An answer that supervised fine-tuning would train on.
    pub has_answer: bool,
    /// Images.
    pub has_images: bool,
}

/// The traits of the first record at `path`, unless it cannot be read.
#[must_use]
pub fn traits(path: &Path) -> Option<Traits> {
    let mut fields = first(path).ok()?;
    let columns = Columns::parse(&[]).ok()?;
    let has_pair = pairs::sides(fields.clone(), &columns, &|_| true).is_ok();
    let column = images::take_column(&mut fields, &columns);
    // An image that cannot be used is reported by the job.
    let images = column.and_then(|column| images::mark(&mut fields, &column));
    let has_images = images.map_or(true, |images| !images.is_empty());
    Some(Traits { has_pair, has_answer: example(&fields).is_ok(), has_images })
}

/// The chat in a file or in JSON, as JSON with the `messages` and `tools` that a template takes.
/// Unless it `goes_on`, the answers at its end are left out, and so is a system prompt that
/// `has_another`.
pub fn question(given: &str, goes_on: bool, has_another: bool) -> Result<String, Error> {
    let mut file =
        tempfile::NamedTempFile::with_suffix(".json").map_err(Error::write(given.as_ref()))?;
    let is_json = given.trim_start().starts_with('{');
    file.write_all(given.as_bytes()).map_err(Error::write(given.as_ref()))?;
    let path = if is_json { file.path() } else { given.as_ref() };
    let fields = first(path)?;
    let chosen = pairs::sides(fields.clone(), &Columns::parse(&[])?, &|_| true).map(|[it, _]| it);
    let (mut turns, tools, variables) = match example(&chosen.unwrap_or(fields)) {
        Ok(Example::Conversation(chat)) => (chat.turns, chat.tools, chat.variables),
        Ok(Example::Instruction(it)) => (as_turns(&it), None, None),
        Ok(_) => return Err(Error::Setting("the record has no messages".into())),
        Err(error) => return Err(Error::Setting(describe(error))),
    };
    turns.retain(|turn| !has_another || turn.role() != "system");
    while !goes_on && turns.pop_if(|last| last.role() == "assistant").is_some() {}
    let spell = |turn: &Turn| turn.message(Spelling::default(), &[]);
    let messages = Some(turns.iter().map(spell).collect());
    let fields = [("messages", messages), ("tools", tools), ("chat_template_kwargs", variables)];
    let fields = fields.into_iter().filter_map(|(name, value)| Some((name, value?)));
    serde_json::to_string(&Value::from_pairs(fields)).map_err(|error| Error::Setup(error.into()))
}

/// As [`Forms`] makes them if there is a template.
fn as_turns(Instruction { system, instruction, input, output }: &Instruction) -> Vec<Turn> {
    let parts =
        Vec::from_iter([instruction.as_str(), input].into_iter().filter(|it| !it.is_empty()));
    let turns = [("system", system), ("user", &parts.join("\n\n")), ("assistant", output)];
    turns
        .iter()
        .filter(|(_, text)| !text.is_empty())
        .map(|(role, text)| Turn::new(role, text))
        .collect()
}

fn example(fields: &Object) -> anyhow::Result<Example> {
    let prompter = &Prompter::new(&Config::default(), &Tokenizer::Byte)?;
    let columns = Columns::parse(&[])?;
    let forms = Forms { columns, style: PromptStyle::Auto, prompter, reader: Reader::Current };
    forms.example(fields, &mut Remarks::new())
}

fn first(path: &Path) -> Result<Object, Error> {
    let cache = dataset::cache_folder(&Config::default());
    let listing = cache::list(path, &cache, Reader::Current)?;
    let columns = Columns::parse(&[])?;
    let fields = columns.with_chats();
    let mut found = None;
    if let Some(input) = listing.inputs.iter().find(|input| !input.is_image()) {
        kind::search(input, &fields, Reader::Current, &mut |record| {
            found = Some(record);
            true
        })?;
    }
    found.ok_or_else(|| Error::input(path, "has no record"))
}
