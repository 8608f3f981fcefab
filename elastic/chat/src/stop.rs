//! Finds the tokens that end a fine-tuned model's answer, and writes them into exports. A base
//! model's EOS token is often not the token with which the chat template ends a turn.

use std::path::Path;

use anyhow::{Context, Result, bail};
use hub::{
    CONFIG_FILE,
    assets::{self, Assets},
    parse, pretty,
    tokenizer::{SPECIAL_FILE, Tokenizer},
};
use job_types::tokens::TOKENIZER_FILE;
use serde_json::{Value as Json, json};
use settings::{Config, schema::PromptStyle};

use super::{Prompter, TEMPLATE_FILE, message};

const GENERATION_FILE: &str = "generation_config.json";

/// Alpaca's prompt as a chat template.
pub const ALPACA: &str = "{{ bos_token or '' }}{% for m in messages %}\
    {% if m.role == 'system' %}{{ m.content + '\\n\\n' }}{% elif m.role == 'user' %}\
    {{ 'Below is an instruction that describes a task. Write a response that appropriately \
    completes the request.\\n\\n### Instruction:\\n' + m.content + '\\n\\n### Response:\\n' }}\
    {% else %}{{ m.content }}{{ eos_token or bos_token or '' }}{% endif %}{% endfor %}";

/// What ends generation.
#[derive(Debug, Default, PartialEq)]
pub struct Stop {
    /// Generation stops at any of these tokens.
    pub tokens: Vec<u32>,
    /// The end of a turn, if the tokenizer has no token for it.
    pub text: Option<String>,
}

impl Stop {
    /// The EOS token. After fine-tuning, also the end of a turn and the model's other EOS tokens.
    pub fn new(config: &Config, tokenizer: &Tokenizer) -> Self {
        let mut stop = Self::default();
        if config.sft.enable {
            stop = Prompter::new(config, tokenizer).map(|it| it.end_of_turn()).unwrap_or_default();
            let folder = config.model.hf_assets_path.as_deref().map(Path::new);
            let files = folder.and_then(|folder| assets::read(folder).ok()).unwrap_or_default();
            stop.tokens.extend(eos_ids(&generation_config(&files)));
        }
        stop.tokens.extend(Self::eos(tokenizer).tokens);
        stop
    }

    /// Only the EOS token, or else BOS: the start of a document also ends the previous one.
    pub fn eos(tokenizer: &Tokenizer) -> Self {
        Self { tokens: Vec::from_iter(tokenizer.eos().or(tokenizer.bos())), text: None }
    }
}

impl Prompter<'_> {
    /// What follows each response in training. The token after the final response is listed first.
    pub fn end_of_turn(&self) -> Stop {
        if self.template.is_none() {
            return Stop::eos(self.tokenizer);
        }
        if let Some(tokens) = self.implied_stops() {
            return Stop { tokens, text: None };
        }
        let ending = self.last_ending().unwrap_or_default();
        let end = ending.trim();
        let Some(last) = self.tokenizer.control_token(end) else {
            return Stop { tokens: Vec::new(), text: (!end.is_empty()).then(|| end.into()) };
        };
        let earlier = self.endings().and_then(|ends| self.tokenizer.control_token(&ends.earlier));
        let mut tokens = vec![last];
        tokens.extend(earlier.filter(|token| *token != last));
        Stop { tokens, text: None }
    }
}

/// Gives the `files` of a job's export the template that it was trained with, and makes the end of
/// a turn an EOS token. Fails with a note for the user if transformers will not stop there. The
/// export is usable nevertheless.
pub fn add_prompt_format(job: &Config, files: &mut Assets) -> Result<()> {
    if !job.sft.enable {
        return Ok(());
    }
    let style = job.sft.prompt_style;
    if style == PromptStyle::Plain {
        // The model may be the export of an earlier job.
        files.retain(|_, file| file != ALPACA.as_bytes());
    } else if Prompter::with_files(style, files, &Tokenizer::Byte)?.template.is_none() {
        // Without a template, the job used Alpaca's prompt. Any tokenizer serves for this check.
        files.retain(|name, _| !name.contains("chat_template"));
        files.insert(TEMPLATE_FILE.into(), ALPACA.into());
    }
    if !files.contains_key(TOKENIZER_FILE) {
        return Ok(());
    }
    let note = "the export may not stop at the end of its turn";
    let tokenizer = tokenizer(files).context(note)?;
    let prompter = Prompter::with_files(style, files, &tokenizer).context(note)?;
    let Stop { tokens, text } = prompter.end_of_turn();
    let Some(&id) = tokens.first() else {
        let Some(text) = text else { bail!("{note}: no token follows a response") };
        bail!("{note}: {text:?} is not one token, so give it to generate as stop_strings");
    };
    add_eos_tokens(&tokens, files);
    // Another `eos_token` would change the text of a template that prints it.
    if prompter.template.is_some_and(|template| !template.mentions("eos_token")) {
        let token = json!(tokenizer.token(id));
        for name in [SPECIAL_FILE, "special_tokens_map.json"] {
            let Some(mut config) = object(files, name) else { continue };
            if *config["eos_token"].get("content").unwrap_or(&config["eos_token"]) != token {
                config["eos_token"] = token.clone();
                files.insert(name.into(), pretty(&config));
            }
        }
    }
    Ok(())
}

/// Makes transformers stop at these `tokens` too.
pub fn add_eos_tokens(tokens: &[u32], files: &mut Assets) {
    let configs = [
        (GENERATION_FILE, Some(generation_config(files))),
        (CONFIG_FILE, object(files, CONFIG_FILE)),
    ];
    for (name, config) in configs {
        let Some(mut config) = config else { continue };
        let keys = keys_with(&mut config, "eos_token_id");
        let known = eos_ids(keys);
        let missing = Vec::from_iter(tokens.iter().copied().filter(|id| !known.contains(id)));
        if !missing.is_empty() {
            keys["eos_token_id"] = json!([known, missing].concat());
            files.insert(name.into(), pretty(&config));
        }
    }
}

/// [`add_prompt_format`] for a script's result. Without a `template`, the model's own stays.
pub fn add_template(template: Option<&str>, files: &mut Assets) -> Result<()> {
    let inline = |name| object(files, name).map(|it| it["chat_template"].clone());
    let file = files.get(TEMPLATE_FILE).map(|it| json!(String::from_utf8_lossy(it)));
    let own = [file, inline(SPECIAL_FILE), inline("chat_template.json")];
    let own = Vec::from_iter(own.into_iter().flatten().filter(|it| !it.is_null()));
    // Programs differ in which of these places they prefer, so no other template may remain.
    if let Some(text) = template.filter(|text| own.is_empty() || own.iter().any(|it| it != text)) {
        files.retain(|name, _| !name.contains("chat_template"));
        files.insert(TEMPLATE_FILE.into(), text.into());
        if let Some(Json::Object(mut keys)) = object(files, SPECIAL_FILE)
            && keys.remove("chat_template").is_some()
        {
            files.insert(SPECIAL_FILE.into(), pretty(&keys.into()));
        }
    }
    let mut job = Config::default();
    job.sft.enable = true;
    if template.is_none() && own.is_empty() {
        job.sft.prompt_style = PromptStyle::Plain;
    }
    add_prompt_format(&job, files)
}

/// [`add_prompt_format`] for LitGPT, which has styles, not templates, and drops BOS by default.
pub fn add_litgpt_style(job: &Config, files: &mut Assets) -> Result<()> {
    let Some(mut config) = object(files, SPECIAL_FILE) else { return Ok(()) };
    let tokenizer = tokenizer(files)?;
    let is_tuned = job.sft.enable;
    let style = if is_tuned { job.sft.prompt_style } else { PromptStyle::Alpaca };
    let prompter = Prompter::with_files(style, files, &tokenizer)?;
    let first = prompter.prompt("", "?")?.first().copied();
    config["add_bos_token"] = json!(first == tokenizer.bos().map(i64::from));
    let class = config["tokenizer_class"].as_str().unwrap_or("PreTrainedTokenizerFast");
    config["tokenizer_class"] = json!(class);
    files.insert(SPECIAL_FILE.into(), pretty(&config));
    if let Some(template) = prompter.template {
        let prompt = template.render(&[message("user", "PROMPT")], None, true)?.text;
        bail!("LitGPT does not read chat templates: write prompts as {prompt:?}");
    }
    let style = ("prompt_style.yaml".into(), "class_path: litgpt.prompts.Alpaca\n".into());
    files.extend((is_tuned && job.sft.prompt_style != PromptStyle::Plain).then_some(style));
    Ok(())
}

fn tokenizer(files: &Assets) -> Result<Tokenizer> {
    let copy = tempfile::tempdir()?;
    assets::write(copy.path(), files.clone())?;
    Ok(Tokenizer::open(copy.path())?)
}

fn object(files: &Assets, name: &str) -> Option<Json> {
    parse(files.get(name)?).ok()
}

/// Without the file, transformers takes the token ids from `config.json`.
fn generation_config(files: &Assets) -> Json {
    object(files, GENERATION_FILE).unwrap_or_else(|| {
        let mut model = object(files, CONFIG_FILE).unwrap_or_default();
        let entry = |key| Some((key, keys_with(&mut model, key).get(key)?.clone()));
        ["bos_token_id", "eos_token_id", "pad_token_id"].into_iter().filter_map(entry).collect()
    })
}

/// A multimodal model may have a key only in the configuration of its text model.
fn keys_with<'a>(config: &'a mut Json, key: &str) -> &'a mut Json {
    let is_nested = config[key].is_null() && config["text_config"].is_object();
    if is_nested { &mut config["text_config"] } else { config }
}

fn eos_ids(config: &Json) -> Vec<u32> {
    let ids = &config["eos_token_id"];
    let ids = ids.as_array().map_or(std::slice::from_ref(ids), Vec::as_slice);
    ids.iter().filter_map(|id| id.as_u64()?.try_into().ok()).collect()
}

#[cfg(test)]
mod tests {
    use common::error::describe;

    use super::*;

    /// A base model whose template ends a turn with `end`. `</s>` is 1, and `<end>` is 3.
    fn model(end: &str) -> Assets {
        let added = |id: u32, content: &str, special: bool| {
            json!({"id": id, "content": content, "special": special, "single_word": false,
                "lstrip": false, "rstrip": false, "normalized": false})
        };
        let tokenizer = json!({
            "added_tokens": [added(1, "</s>", true), added(2, "</a>", false), added(3, "<end>", true)],
            "model": {"type": "WordLevel", "vocab": {"?": 0}, "unk_token": "?"},
        });
        let template = format!("{{% for m in messages %}}{{{{ m.content }}}}{end}{{% endfor %}}");
        let files = [
            (TOKENIZER_FILE, tokenizer),
            (SPECIAL_FILE, json!({"eos_token": "</s>", "chat_template": template})),
            (CONFIG_FILE, json!({"bos_token_id": 0, "eos_token_id": 1})),
        ];
        files.map(|(name, json)| (name.into(), json.to_string().into())).into()
    }

    fn job(style: PromptStyle) -> Config {
        let mut job = Config::default();
        (job.sft.enable, job.sft.prompt_style) = (true, style);
        job
    }

    #[test]
    fn an_export_ends_with_the_token_that_ends_a_turn() {
        for (end, ids, token) in [
            ("<end>\n", json!([1, 3]), "<end>"),
            ("</a><end>", json!([1, 3]), "<end>"),
            ("{{ '<end>' if not loop.last }}", json!([1, 3]), "<end>"),
            (" </a>", json!([1, 2]), "</a>"),
            ("<end>{{ eos_token }}", json!([1, 3]), "</s>"),
            ("{{ eos_token if loop.last else '<end>' }}", json!([1, 3]), "</s>"),
        ] {
            let mut files = model(end);
            add_prompt_format(&job(PromptStyle::Auto), &mut files).unwrap();
            for name in [CONFIG_FILE, GENERATION_FILE] {
                let wanted = json!({"bos_token_id": 0, "eos_token_id": ids});
                assert_eq!(object(&files, name), Some(wanted), "{end}");
            }
            assert_eq!(object(&files, SPECIAL_FILE).unwrap()["eos_token"], token, "{end}");
        }
    }

    #[test]
    fn an_export_that_stops_already_is_unchanged() {
        for (style, end) in [(PromptStyle::Chat, " </s>"), (PromptStyle::Alpaca, "<end>")] {
            let mut files = model(end);
            add_prompt_format(&job(style), &mut files).unwrap();
            assert_eq!(files.remove(TEMPLATE_FILE).is_some(), style == PromptStyle::Alpaca);
            assert_eq!(files, model(end));
        }
    }

    #[test]
    fn alpaca_responses_end_with_the_eos_token_of_the_tokenizer() {
        let mut files = model("<end>");
        files.insert(GENERATION_FILE.into(), br#"{"eos_token_id": 3}"#.into());
        add_prompt_format(&job(PromptStyle::Alpaca), &mut files).unwrap();
        assert_eq!(eos_ids(&generation_config(&files)), [3, 1]);
    }

    #[test]
    fn an_end_that_is_no_token_is_named() {
        let note = add_prompt_format(&job(PromptStyle::Chat), &mut model("[END]\n")).unwrap_err();
        let note = describe(note);
        assert!(note.contains("\"[END]\" is not one token"), "{note}");
    }
}
