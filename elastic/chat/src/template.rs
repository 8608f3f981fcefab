//! A Jinja chat template, in the environment that transformers gives it.

use std::collections::BTreeMap;

use anyhow::{Context, Result, anyhow, ensure};
use common::text::decode;
use hub::{assets::Assets, parse, tokenizer::SPECIAL_FILE};
use minijinja::{
    Environment, Error, ErrorKind, State, Value, context, syntax::SyntaxConfig, value::Kwargs,
};
use serde_json::Value as Json;

use super::{
    Rendered, TEMPLATE_FILE,
    limits::{self, Budget},
    message, python,
    rewrite::rewrite,
    tojson::tojson,
};

/// transformers' names for the usual template, and for the one of conversations with tools.
const DEFAULT: &str = "default";
const TOOL_USE: &str = "tool_use";

/// Surrounds the output of a `generation` block. It consists of Unicode noncharacters.
const MARKER: &str = "\u{fdd0}\u{fdef}\u{fdd0}";

/// What `strftime_now` prints: the default date of Llama 3's template. Every node and every restart
/// must get the same tokens.
const DATE: [(&str, &str); 10] = [
    ("%Y", "2024"),
    ("%m", "07"),
    ("%b", "Jul"),
    ("%B", "July"),
    ("%d", "26"),
    ("%-d", "26"),
    ("%A", "Friday"),
    ("%H", "00"),
    ("%M", "00"),
    ("%S", "00"),
];

/// Further date codes, which legacy rendering does not replace.
const MORE_DATE: [(&str, &str); 11] = [
    ("%y", "24"),
    ("%-m", "7"),
    ("%e", "26"),
    ("%a", "Fri"),
    ("%j", "208"),
    ("%I", "12"),
    ("%p", "AM"),
    ("%F", "2024-07-26"),
    ("%T", "00:00:00"),
    ("%Z", ""),
    ("%z", ""),
];

/// The names of a message's reasoning, in the order in which transformers prefers them.
const REASONING: [&str; 3] = ["reasoning_content", "thinking", "reasoning"];

pub(super) struct Template {
    environment: Environment<'static>,
    /// Renders as earlier releases did: with minijinja's semantics, and without all fuel charges.
    legacy: Environment<'static>,
    is_legacy: bool,
    /// Identifies the template: its sources and the special tokens, as JSON.
    pub(super) stamp: String,
}

impl Template {
    /// The template among a model's files.
    pub(super) fn find(files: &Assets) -> Result<Option<Self>> {
        let mut keys = serde_json::Map::new();
        for name in ["chat_template.json", "special_tokens_map.json", SPECIAL_FILE] {
            let json = files.get(name).map(|bytes| parse(bytes)).transpose();
            if let Some(Json::Object(object)) = json.context(name)? {
                keys.extend(object.into_iter().filter(|(_, value)| !value.is_null()));
            }
        }
        let sources = sources(files, keys.get("chat_template").unwrap_or(&Json::Null))?;
        if !sources.contains_key(DEFAULT) {
            return Ok(None);
        }
        ensure!(!sources[DEFAULT].trim().is_empty(), "the chat template is empty");
        let extra = keys.remove("extra_special_tokens");
        keys.retain(|key, _| key.ends_with("_token"));
        // Legacy rendering gets only `keys`, without the extra special tokens.
        let mut tokens = keys.clone();
        tokens.extend(extra.as_ref().and_then(Json::as_object).cloned().unwrap_or_default());
        let stamp = serde_json::json!([sources, tokens]).to_string();
        let compile = || Ok((compile(&sources, &tokens, false)?, compile(&sources, &keys, true)?));
        let compiled: Result<_, Error> = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().stack_size(limits::COMPILER_STACK);
            let thread = thread.spawn_scoped(scope, compile)?;
            thread.join().map_err(|_| anyhow!("the chat template cannot be compiled"))
        })?;
        let (environment, legacy) = compiled.map_err(|error| {
            let line = sources.get(error.name().unwrap_or(DEFAULT)).zip(error.line());
            let line = line.and_then(|(source, line)| source.lines().nth(line.saturating_sub(1)));
            let has_space = line.is_some_and(|line| line.contains('\u{a0}'));
            let hint = if has_space { "; that line has a no-break space (U+00A0)" } else { "" };
            anyhow!("the chat template is invalid: {error}{hint}")
        })?;
        let template = Self { environment, legacy, is_legacy: false, stamp };
        // Refuse a template that is too costly now, instead of once for every record.
        let probe = [message("user", "?"), message("assistant", "!")];
        match template.marked_text(&probe, None, None, false) {
            Err(error) if error.kind() == ErrorKind::OutOfFuel => Err(failure(&error)),
            _ => Ok(Some(template)),
        }
    }

    pub(super) fn legacy(self) -> Self {
        Self { is_legacy: true, stamp: self.stamp + " legacy", ..self }
    }

    /// The sources, with the filters that were inserted.
    pub(super) fn sources(&self) -> Vec<String> {
        self.environment.templates().map(|(_, template)| template.source().to_owned()).collect()
    }

    /// Whether the name of this variable occurs in the template.
    pub(super) fn mentions(&self, variable: &str) -> bool {
        self.environment.templates().any(|(_, template)| template.source().contains(variable))
    }

    /// `apply_chat_template`. The responses are the template's `generation` blocks.
    pub(super) fn render(
        &self,
        messages: &[Value],
        tools: Option<&Value>,
        add_generation_prompt: bool,
    ) -> Result<Rendered> {
        self.render_with(messages, tools, None, add_generation_prompt)
    }

    /// [`Self::render`], with a map of `more` variables.
    pub(super) fn render_with(
        &self,
        messages: &[Value],
        tools: Option<&Value>,
        more: Option<&Value>,
        add_generation_prompt: bool,
    ) -> Result<Rendered> {
        let marked = self.marked_text(messages, tools, more, add_generation_prompt);
        let marked = marked.map_err(|error| failure(&error))?;
        let mut rendered = Rendered::default();
        for (part, is_response) in marked.split(MARKER).zip([false, true].into_iter().cycle()) {
            let start = rendered.text.len();
            rendered.text += part;
            rendered.responses.extend(is_response.then_some(start..start + part.len()));
        }
        Ok(rendered)
    }

    fn marked_text(
        &self,
        messages: &[Value],
        tools: Option<&Value>,
        more: Option<&Value>,
        add_generation_prompt: bool,
    ) -> Result<String, Error> {
        let more = more.cloned().unwrap_or_else(|| context! {});
        let render = |environment: &Environment, messages: Value| {
            let variables = context! {
                messages => messages,
                tools => Value::from(tools.cloned()),
                documents => Value::from(more.get_attr("documents").ok().filter(Value::is_true)),
                add_generation_prompt => add_generation_prompt,
                ..more.clone()
            };
            let template = tools.and_then(|_| environment.get_template(TOOL_USE).ok());
            template.map_or_else(|| environment.get_template(DEFAULT), Ok)?.render(variables)
        };
        let budget = Budget::new(messages, tools)?;
        let metered = |environment: &Environment<'static>, messages| {
            let mut environment = environment.clone();
            environment.set_fuel(Some(budget.steps));
            budget.check(render(&environment, messages))
        };
        // Only the current environment charges for every operation, so it always goes first.
        match metered(&self.environment, messages.iter().map(with_aliases).collect()) {
            Err(error) if limits::is_exceeded(&error) => Err(error),
            _ if self.is_legacy => metered(&self.legacy, messages.into()),
            outcome => outcome,
        }
    }

    /// The texts to train on. Without `generation` blocks, a response is what an assistant message
    /// adds to the generation prompt before it.
    ///
    /// A template may rewrite earlier turns, as Qwen3's drops their reasoning. Then a new text
    /// begins, so that each response is trained in the context that it has during inference.
    pub(super) fn render_responses(
        &self,
        messages: &[Value],
        tools: Option<&Value>,
    ) -> Result<Vec<Rendered>> {
        let whole = self.render(messages, tools, false)?;
        if !whole.responses.is_empty() {
            return Ok(vec![whole]);
        }
        let is_response = |index: &usize| {
            messages[*index].get_attr("role").is_ok_and(|role| role.as_str() == Some("assistant"))
        };
        let mut texts: Vec<Rendered> = Vec::new();
        for index in (1..messages.len()).filter(is_response) {
            let mut prompt = self.render(&messages[..index], tools, true)?.text;
            let text = self.render(&messages[..=index], tools, false)?.text;
            if !text.starts_with(&prompt) {
                // The template treats a final question differently. The response begins where
                // the text departs from that of another response.
                let other = [&messages[..index], &[message("assistant", "\u{fdd1}")][..]].concat();
                prompt = self.render(&other, tools, false)?.text;
            }
            let start = prompt.bytes().zip(text.bytes()).take_while(|(a, b)| a == b).count();
            let continued = texts.pop_if(|last| text.starts_with(&last.text));
            let mut responses = continued.unwrap_or_default().responses;
            responses.push(start..text.len());
            texts.push(Rendered { text, responses });
        }
        if let Some(last) = texts.last_mut().filter(|last| whole.text.starts_with(&last.text)) {
            last.text = whole.text;
        }
        Ok(texts)
    }
}

/// The templates by name. Jinja files take precedence over the `inline` ones of a JSON file.
fn sources(files: &Assets, inline: &Json) -> Result<BTreeMap<&'static str, String>> {
    let mut sources = BTreeMap::new();
    for (name, file) in
        [(DEFAULT, TEMPLATE_FILE), (TOOL_USE, "additional_chat_templates/tool_use.jinja")]
    {
        let source = match (files.get(file), inline) {
            (Some(bytes), _) => Some(decode(bytes).context(file)?),
            _ if files.contains_key(TEMPLATE_FILE) => None,
            (_, Json::Array(all)) => all
                .iter()
                .find(|it| it["name"] == name)
                .and_then(|it| it["template"].as_str())
                .map(Into::into),
            _ => inline.as_str().filter(|_| name == DEFAULT).map(Into::into),
        };
        sources.extend(source.map(|source| (name, source)));
    }
    Ok(sources)
}

fn compile(
    sources: &BTreeMap<&'static str, String>,
    tokens: &serde_json::Map<String, Json>,
    legacy: bool,
) -> Result<Environment<'static>, Error> {
    let mut environment = Environment::new();
    let syntax = SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build()?;
    environment.set_syntax(syntax.clone());
    environment.set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
    environment.add_filter(
        "tojson",
        move |state: &State, value: &Value, ensure_ascii: Option<Value>, options: Kwargs| {
            tojson(state, value, ensure_ascii, &options, legacy)
        },
    );
    environment.add_filter("generation", |text: String| format!("{MARKER}{text}{MARKER}"));
    environment.add_function("raise_exception", |state: &State, why: &Value| {
        Err::<String, _>(python::invalid(format!("{:.1000}", python::text(state, why)?)))
    });
    environment.add_function("strftime_now", move |state: &State, format: &str| {
        state.consume_fuel(format.len() as u64)?;
        let codes = DATE.iter().chain(MORE_DATE.iter().filter(|_| !legacy));
        Ok::<_, Error>(
            codes.fold(format.to_owned(), |text, (code, value)| text.replace(code, value)),
        )
    });
    if !legacy {
        python::install(&mut environment);
        environment.add_filter("bounded", limits::bounded);
        environment.add_function("namespace", limits::namespace);
        environment.set_recursion_limit(limits::RECURSION);
    }
    for (name, source) in sources {
        let mut source = translate(source);
        if !legacy {
            source = rewrite(&source.replace('\r', "\n"), syntax.clone())?;
        }
        environment.add_template_owned(*name, source)?;
    }
    for (key, token) in tokens {
        if let Some(text) = token.get("content").unwrap_or(token).as_str() {
            environment.add_global(key.clone(), text);
        }
    }
    Ok(environment)
}

fn failure(error: &Error) -> anyhow::Error {
    match (error.kind(), error.detail()) {
        (ErrorKind::OutOfFuel, Some(limit)) => anyhow!("the chat template fails: {limit}"),
        _ => anyhow!("the chat template fails: {error}"),
    }
}

/// transformers gives a message's reasoning both names that templates read.
fn with_aliases(message: &Value) -> Value {
    let field =
        |name: &&str| message.get_attr(name).ok().filter(|it| !it.is_undefined() && !it.is_none());
    let Some(reasoning) = REASONING.iter().find_map(field) else { return message.clone() };
    let [last, first] = [0, 1].map(|index| (Value::from(REASONING[index]), reasoning.clone()));
    let fields = message.as_object().and_then(|it| it.try_iter_pairs()).into_iter().flatten();
    // Later pairs win: a message keeps any `thinking`, but a null `reasoning_content` is replaced.
    Value::from_pairs([first].into_iter().chain(fields).chain([last]))
}

/// Turns transformers' `generation` blocks into filter blocks, and normalizes newlines like Jinja.
fn translate(source: &str) -> String {
    let tags = source.split("{%").map(|part| {
        let tag = part.split_once("%}").unwrap_or_default().0;
        match tag.trim_matches(['-', '+']).trim() {
            "generation" => part.replacen("generation", "filter generation", 1),
            "endgeneration" => part.replacen("endgeneration", "endfilter", 1),
            _ => part.to_owned(),
        }
    });
    tags.collect::<Vec<_>>().join("{%").replace("\r\n", "\n")
}
