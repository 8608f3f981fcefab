//! Renders conversations for callers that find the responses themselves.

use anyhow::Result;
use minijinja::Value;

use super::{Prompter, Rendered};

impl Prompter<'_> {
    /// Renders like transformers' `apply_chat_template`, with a map of further `variables`. Fails
    /// if there is no chat template, or it refuses the conversation.
    pub fn render(
        &self,
        messages: &[Value],
        tools: Option<&Value>,
        variables: Option<&Value>,
        add_generation_prompt: bool,
    ) -> Result<Rendered> {
        let template = self.template.as_ref().ok_or_else(|| self.no_template_error())?;
        template.render_with(messages, tools, variables, add_generation_prompt)
    }

    /// Whether the template compares a message's role with this name.
    pub fn has_role(&self, name: &str) -> bool {
        let Some(template) = &self.template else { return false };
        let is_compared = |literal: String| {
            template.sources().iter().any(|source| {
                source
                    .match_indices(&literal)
                    .any(|(at, _)| last_clause(&source[..at]).contains("role"))
            })
        };
        name.starts_with(char::is_alphabetic)
            && (is_compared(format!("'{name}'")) || is_compared(format!("\"{name}\"")))
    }

    /// Whether the template may read this key.
    pub fn mentions(&self, key: &str) -> bool {
        self.template.as_ref().is_some_and(|template| template.mentions(key))
    }
}

/// The part of `source` from its last tag opener, `and`, `or`, `if` or `else` on.
fn last_clause(source: &str) -> &str {
    let starts = ["{%", "{{", " and ", " or ", " if ", " else "].map(|start| source.rfind(start));
    &source[starts.into_iter().flatten().max().unwrap_or(0)..]
}
