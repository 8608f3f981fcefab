//! Renders conversations for callers that find the responses themselves.

use minijinja::Value;

use super::{Prompter, Rendered};

impl Prompter<'_> {
    /// `apply_chat_template`, with a map of further `variables`.
    ///
    /// # Errors
    /// When there is no chat template, or it refuses the conversation.
    pub fn render(
        &self,
        messages: &[Value],
        tools: Option<&Value>,
        variables: Option<&Value>,
        add_generation_prompt: bool,
    ) -> Result<Rendered, String> {
        match &self.template {
            Some(template) => {
                template.render_with(messages, tools, variables, add_generation_prompt)
            }
            None => Err(self.cannot_format()),
        }
    }

    /// Whether the template has this role or key as a string literal.
    pub fn knows(&self, name: &str) -> bool {
        let Some(template) = &self.template else { return false };
        name.starts_with(char::is_alphabetic)
            && ['\'', '"'].iter().any(|quote| template.mentions(&format!("{quote}{name}{quote}")))
    }
}
