//! Limits on a chat template, which comes with a downloaded model. They count work (minijinja's
//! fuel), not time, so that every node gets the same result. `rewrite` inserts the calls.

use std::collections::BTreeSet;

use minijinja::{
    Error, ErrorKind, State, Value,
    machinery::{Span, Token, tokenize},
    syntax::SyntaxConfig,
    value::{ValueKind, ValueOrKwargs},
};

use super::python::{generator, invalid};

/// The largest published templates have about 20 KB and 4,000 tokens.
const SOURCE_BYTES: usize = 1 << 20;
const TOKENS: usize = 50_000;
/// The parser recurses for each operator of a chain, and for each `elif`.
const TAG_TOKENS: usize = 1_000;
const BRANCHES: usize = 1_000;
/// Hashing a name and counting the attributes of a namespace take no fuel.
const NAME_BYTES: usize = 256;
const ATTRIBUTES: usize = 100;
/// Enough to compile a template within those limits, also without optimization.
pub(super) const COMPILER_STACK: usize = 32 << 20;
/// minijinja counts 1 for a loop and 5 for a macro call.
pub(super) const RECURSION: usize = 200;
/// The deepest nesting of lists and dicts.
const DEPTH: usize = 100;

/// What one rendering may use.
pub(super) struct Budget {
    /// minijinja's fuel: one step is an instruction, or 64 bytes that are allocated or read.
    pub(super) steps: u64,
    bytes: usize,
}

impl Budget {
    /// Many templates search all messages for each message, hence the large share of a message.
    pub(super) fn new(messages: &[Value], tools: Option<&Value>) -> Result<Self, Error> {
        let mut size = 0;
        for value in messages.iter().chain(tools) {
            walk(value, 1, &mut |value| {
                size += 16 + value.as_str().map_or(0, str::len);
                Ok(())
            })?;
        }
        let steps = 1_000_000 + 20_000 * messages.len() + 4 * size;
        Ok(Self { steps: steps as u64, bytes: (1 << 20) + 16 * size })
    }

    /// Checks the outcome of a rendering, and names the limit that ended it.
    pub(super) fn check(&self, outcome: Result<String, Error>) -> Result<String, Error> {
        let exceeded = |limit: String| {
            let why = format!(
                "it exceeds its limit of {limit} for this conversation: set sft.chat_template to \
                 a simpler template"
            );
            Err(Error::new(ErrorKind::OutOfFuel, why))
        };
        match outcome {
            Err(error) if error.kind() == ErrorKind::OutOfFuel => {
                exceeded(format!("{} steps", self.steps))
            }
            Ok(text) if text.len() > self.bytes => {
                exceeded(format!("{} bytes of text", self.bytes))
            }
            outcome => outcome,
        }
    }
}

/// The tokens of each `{{ }}` and `{% %}`, with the opening delimiter. A syntax error ends them,
/// and is left to the compiler.
pub(super) fn tags(
    source: &str,
    syntax: SyntaxConfig,
) -> Result<Vec<Vec<(Token<'_>, Span)>>, Error> {
    at_most(source.len(), SOURCE_BYTES, "bytes")?;
    let (mut tags, mut tag, mut branches) = (Vec::new(), Vec::new(), 0);
    let mut attributes = BTreeSet::new();
    for (count, token) in (1..).zip(tokenize(source, false, syntax).map_while(Result::ok)) {
        branches += usize::from(matches!(token.0, Token::Ident("elif")));
        if let Token::Ident(name) = token.0 {
            // Count the attributes that are assigned, as in `{% set namespace.name = … %}`.
            let sets = matches!(tag[..], [_, (Token::Ident("set"), _), .., (Token::Dot, _)]);
            let is_target = sets && !tag.iter().any(|(it, _)| matches!(it, Token::Assign));
            attributes.extend(is_target.then_some(name));
            at_most(attributes.len(), ATTRIBUTES, "attributes of namespaces")?;
            at_most(name.len(), NAME_BYTES, "bytes in a name")?;
        }
        match token.0 {
            Token::TemplateData(_) => {}
            Token::VariableEnd | Token::BlockEnd => tags.push(std::mem::take(&mut tag)),
            _ => tag.push(token),
        }
        at_most(count, TOKENS, "tokens")?;
        at_most(tag.len(), TAG_TOKENS, "tokens in one tag")?;
        at_most(branches, BRANCHES, "elif branches")?;
    }
    Ok(tags)
}

fn at_most(count: usize, limit: usize, what: &str) -> Result<(), Error> {
    let error = || Error::new(ErrorKind::SyntaxError, format!("more than {limit} {what}"));
    (count <= limit).then_some(()).ok_or_else(error)
}

pub(super) fn namespace(defaults: Option<ValueOrKwargs>) -> Result<Value, Error> {
    let made = minijinja::functions::namespace(defaults)?;
    at_most(made.len().unwrap_or(0), ATTRIBUTES, "attributes of namespaces").map(|()| made)
}

/// Runs before each index or slice, as a method: minijinja then charges fuel for the length of a
/// string and of the result. An index must not pay for a whole list, so it gets `[value]`, which
/// the rewritten template unwraps with `[0]`.
pub(super) fn subscripted(state: &State, value: &Value, is_slice: bool) -> Result<Value, Error> {
    let is_lazy = value.kind() == ValueKind::Iterable;
    let value =
        if is_lazy { bounded(state, value.try_iter()?.collect(), None)? } else { value.clone() };
    Ok(if is_slice { value } else { vec![value].into() })
}

/// The filter for values that a template stores, compares or passes on. minijinja compares, hashes
/// and frees them recursively and without fuel, so they are paid for here, and must be shallow.
/// `in_namespace` is given only if the value is assigned to an attribute of a namespace.
pub(super) fn bounded(
    state: &State,
    value: Value,
    in_namespace: Option<bool>,
) -> Result<Value, Error> {
    if value.as_object().is_none() {
        return Ok(value);
    }
    measure(state, &value, in_namespace.is_some())?;
    // Collect lazy slices: each keeps its source alive, so they could form an unbounded chain.
    Ok(match (value.kind(), value.len()) {
        (ValueKind::Iterable, Some(_)) => value.try_iter()?.collect(),
        (ValueKind::Iterable, None) => generator(value.try_iter()?.collect()),
        _ => value,
    })
}

/// Charges for values that minijinja may read whole, and returns the bytes of their strings.
pub(super) fn charge(state: &State, values: &[Value]) -> Result<u64, Error> {
    values.iter().map(|value| measure(state, value, false)).sum()
}

/// A list can hold one long string many times, at almost no cost. The fuel must cover all copies.
fn measure(state: &State, value: &Value, in_namespace: bool) -> Result<u64, Error> {
    let is_namespace =
        |value: &Value| value.as_object().is_some_and(|it| it.type_name().ends_with("Namespace"));
    let (mut bytes, left) = (0, state.fuel_levels().map_or(u64::MAX, |(_, left)| left));
    walk(value, 0, &mut |value| {
        if in_namespace && is_namespace(value) {
            return Err(invalid("a namespace cannot be stored in a namespace"));
        }
        let length = value.as_str().map_or(0, str::len) as u64;
        bytes += length;
        let is_unaffordable = bytes / 16 > left;
        state.consume_fuel(if is_unaffordable { u64::MAX } else { 1 + length / 64 })
    })?;
    Ok(bytes)
}

/// Whether a rendering has ended at its budget, or at the limit of depth.
pub(super) fn is_exceeded(error: &Error) -> bool {
    error.kind() == ErrorKind::OutOfFuel
        || check_depth(DEPTH + 1).is_err_and(|too_deep| too_deep.detail() == error.detail())
}

pub(super) fn check_depth(depth: usize) -> Result<(), Error> {
    match depth <= DEPTH {
        true => Ok(()),
        false => Err(invalid(format!("lists and dicts are nested more than {DEPTH} deep"))),
    }
}

fn walk(
    value: &Value,
    depth: usize,
    visit: &mut dyn FnMut(&Value) -> Result<(), Error>,
) -> Result<(), Error> {
    visit(value)?;
    let Some(object) = value.as_object() else { return Ok(()) };
    check_depth(depth)?;
    if value.kind() == ValueKind::Map {
        for (key, item) in object.try_iter_pairs().into_iter().flatten() {
            if key.as_object().is_some() {
                walk(&key, depth + 1, visit)?;
            }
            walk(&item, depth + 1, visit)?;
        }
        return Ok(());
    }
    object.try_iter().into_iter().flatten().try_for_each(|item| walk(&item, depth + 1, visit))
}
