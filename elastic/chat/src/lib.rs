//! Turns instructions and conversations into tokens, and marks the responses among them.

mod conversation;
mod endings;
mod limits;
mod python;
mod rewrite;
mod stop;
mod template;
#[cfg(test)]
mod tests;
mod tojson;

use std::{ops::Range, path::Path};

use anyhow::{Context, Result, anyhow, bail};
use common::text::decode;
use hub::{
    assets::{self, Assets},
    tokenizer::{Tokenizer, verbatim},
};
use minijinja::Value;
use settings::{Config, schema::PromptStyle, value::Field};

use self::template::Template;
pub use self::{
    endings::Endings,
    stop::{ALPACA, Stop, add_eos_tokens, add_litgpt_style, add_prompt_format, add_template},
};

/// The model's chat template, if it is not in `tokenizer_config.json`.
const TEMPLATE_FILE: &str = "chat_template.jinja";

const NO_TEMPLATE: &str = "the model has no chat template: use its instruction-tuned version, or \
                           set sft.chat_template to a Jinja file";

/// One record of a fine-tuning dataset.
pub enum Example {
    Instruction(Instruction),
    Conversation { messages: Vec<Value>, tools: Option<Value> },
}

/// An Alpaca record. A missing field is empty.
#[derive(Default)]
pub struct Instruction {
    pub system: String,
    pub instruction: String,
    pub input: String,
    pub output: String,
}

/// A text, and the byte ranges of the responses in it.
#[derive(Default)]
pub struct Rendered {
    pub text: String,
    pub responses: Vec<Range<usize>>,
}

/// Formats prompts as the `[sft]` keys of a job say.
pub struct Prompter<'a> {
    tokenizer: &'a Tokenizer,
    /// `None` selects Alpaca's prompt.
    template: Option<Template>,
    style: PromptStyle,
}

/// Reads `sft.chat_template`, under the name of the model's file that it replaces.
pub fn custom_template(config: &Config) -> Result<Assets> {
    let Some(path) = &config.sft.chat_template else { return Ok(Assets::new()) };
    let text = std::fs::read(path).and_then(|bytes| decode(&bytes));
    let text = text.with_context(|| format!("sft.chat_template: cannot read {path}"))?;
    Ok([(TEMPLATE_FILE.into(), text.into_bytes())].into())
}

/// Points `config` at the tokenizer and the template in a job's checkpoint folder, through a local
/// copy that lasts as long as the result.
pub fn use_job_assets(config: &mut Config, checkpoint_folder: &Path) -> Result<tempfile::TempDir> {
    let copy = tempfile::tempdir()?;
    let files = assets::read(&checkpoint_folder.join(assets::FOLDER))?;
    if !files.is_empty() {
        assets::write(copy.path(), files)?;
        config.model.hf_assets_path = Some(copy.path().display().to_string());
        config.sft.chat_template = None;
    }
    Ok(copy)
}

impl<'a> Prompter<'a> {
    /// Reads the chat template. Fails if it is invalid, or required and missing.
    pub fn new(config: &Config, tokenizer: &'a Tokenizer) -> Result<Self> {
        let style = config.sft.prompt_style;
        let mut files = Assets::new();
        if matches!(style, PromptStyle::Auto | PromptStyle::Chat) {
            let folder = config.model.hf_assets_path.as_deref().map(Path::new);
            files = folder.map(assets::read).transpose()?.unwrap_or_default();
            files.extend(custom_template(config)?);
        }
        Self::with_files(style, &files, tokenizer)
    }

    fn with_files(style: PromptStyle, files: &Assets, tokenizer: &'a Tokenizer) -> Result<Self> {
        // Our exported Alpaca template cannot tell an instruction from its input, so avoid it.
        let is_exported = files.get(TEMPLATE_FILE).is_some_and(|it| it == ALPACA.as_bytes());
        let is_used = style == PromptStyle::Chat || style == PromptStyle::Auto && !is_exported;
        let template = if is_used { Template::find(files)? } else { None };
        if template.is_none() && style == PromptStyle::Chat {
            bail!("sft.prompt_style = \"chat\", but {NO_TEMPLATE}");
        }
        Ok(Self { tokenizer, template, style })
    }

    /// Renders with minijinja's own semantics instead of transformers', as earlier releases did.
    /// Their jobs must resume on the same tokens.
    #[must_use]
    pub fn legacy(self) -> Self {
        Self { template: self.template.map(Template::legacy), ..self }
    }

    /// The tokens after which the model answers `instruction`. The `system` prompt may be empty.
    pub fn prompt(&self, system: &str, instruction: &str) -> Result<Vec<i64>> {
        if self.style == PromptStyle::Plain && !system.is_empty() {
            bail!(
                "the model was trained with sft.prompt_style = plain, which has no system prompt"
            );
        }
        if self.style == PromptStyle::Plain && !instruction.is_empty() {
            let ids = self.tokenizer.encode_one(instruction)?;
            // Add the token that transformers puts before a plain text, unless it is there already.
            let prefix = verbatim::prefix(self.tokenizer).filter(|id| ids.first() != Some(id));
            return Ok(prefix.into_iter().chain(ids).map(i64::from).collect());
        }
        let record = Instruction {
            system: system.into(),
            instruction: instruction.into(),
            ..Instruction::default()
        };
        let Some(template) = &self.template else {
            let text =
                if self.style == PromptStyle::Plain { String::new() } else { record.alpaca() };
            return Ok(self.tokenizer.prompt(&text)?);
        };
        let add_generation_prompt = true;
        let rendered = template.render(&record.messages(), None, add_generation_prompt)?;
        Ok(self.tokenize(&rendered)?.into_iter().map(|(id, _)| id.into()).collect())
    }

    /// The tokens after which the model answers a `chat`, which is a record in JSON. A `system`
    /// prompt and a last `instruction` are added, unless they are empty.
    pub fn chat_prompt(&self, chat: &str, system: &str, instruction: &str) -> Result<Vec<i64>> {
        let chat: Value = serde_json::from_str(chat).context("the chat is not JSON")?;
        let field = |name| chat.get_attr(name).ok().filter(|it| it.is_true());
        let added = |role, text: &str| (!text.is_empty()).then(|| message(role, text));
        let given = field("messages").unwrap_or_default().try_iter()?;
        let messages =
            added("system", system).into_iter().chain(given).chain(added("user", instruction));
        let (tools, variables) = (field("tools"), field("chat_template_kwargs"));
        let add_generation_prompt = true;
        let rendered = self.render(
            &Vec::from_iter(messages),
            tools.as_ref(),
            variables.as_ref(),
            add_generation_prompt,
        )?;
        Ok(self.tokenize(&rendered)?.into_iter().map(|(id, _)| id.into()).collect())
    }

    /// Everything besides the tokenizer that the tokens depend on; `None` for Alpaca's prompt.
    pub fn stamp(&self) -> Option<&str> {
        self.template.as_ref().map(|template| template.stamp.as_str())
    }

    /// The sequences of an example. Each token comes with whether it is part of a response.
    pub fn encode(&self, example: &Example) -> Result<Vec<Vec<(u32, bool)>>> {
        let texts = match (example, &self.template) {
            (Example::Instruction(record), _) if record.output.is_empty() => Vec::new(),
            (Example::Instruction(record), None) => return Ok(vec![self.encode_alpaca(record)?]),
            (Example::Instruction(record), Some(template)) => {
                let mut messages = record.messages();
                messages.push(message("assistant", &record.output));
                template.render_responses(&messages, None)?
            }
            (Example::Conversation { messages, tools }, Some(template)) => {
                template.render_responses(messages, tools.as_ref())?
            }
            (_, None) => return Err(self.no_template_error()),
        };
        texts.iter().map(|text| self.tokenize(text)).collect()
    }

    fn no_template_error(&self) -> anyhow::Error {
        match self.style.text().as_str() {
            "auto" => anyhow!("it is a conversation, but {NO_TEMPLATE}"),
            style => {
                anyhow!("it is a conversation, which sft.prompt_style = {style:?} cannot format")
            }
        }
    }

    fn encode_alpaca(&self, record: &Instruction) -> Result<Vec<(u32, bool)>> {
        let bos = self.tokenizer.bos();
        let end = self.tokenizer.eos().or(bos);
        let prompt = bos.into_iter().chain(self.tokenizer.encode_one(&record.alpaca())?);
        let response = self.tokenizer.encode_one(&record.output)?.into_iter().chain(end);
        Ok(prompt.map(|id| (id, false)).chain(response.map(|id| (id, true))).collect())
    }

    fn tokenize(&self, rendered: &Rendered) -> Result<Vec<(u32, bool)>> {
        let tokens = self.tokenizer.encode_with_offsets(&rendered.text)?;
        // Some tokenizers give whitespace an empty range at its end.
        let is_response = |token: Range<usize>| {
            let mut spans = rendered.responses.iter();
            spans.any(|span| {
                token.end > span.start && (token.start < span.end || token.end == span.end)
            })
        };
        Ok(tokens.into_iter().map(|(id, bytes)| (id, is_response(bytes))).collect())
    }
}

impl Instruction {
    /// The messages before the response.
    fn messages(&self) -> Vec<Value> {
        let system = (!self.system.is_empty()).then(|| message("system", &self.system));
        let user = message("user", &paragraphs(&self.instruction, &self.input));
        system.into_iter().chain([user]).collect()
    }

    /// Alpaca's prompt, up to the response.
    pub fn alpaca(&self) -> String {
        let (context, input) = match self.input.as_str() {
            "" => ("", String::new()),
            input => (
                ", paired with an input that provides further context",
                format!("### Input:\n{input}\n\n"),
            ),
        };
        let prompt = format!(
            "Below is an instruction that describes a task{context}. Write a response that \
             appropriately completes the request.\n\n### Instruction:\n{}\n\n{input}### Response:\n",
            self.instruction
        );
        paragraphs(&self.system, &prompt)
    }
}

/// One turn of a conversation, as templates receive it.
pub fn message(role: &str, content: &str) -> Value {
    Value::from_pairs([("role", role), ("content", content)])
}

fn paragraphs(first: &str, second: &str) -> String {
    [first, second].join(if first.is_empty() || second.is_empty() { "" } else { "\n\n" })
}
