//! Turns an error into the message that users see.

use std::borrow::Borrow;

/// Returns the error with its causes, as in "cannot read a.toml: permission denied".
///
/// Always use this function to show an [`anyhow::Error`]. `{}` drops the causes, and `{:#}` repeats
/// a cause that a typed error already has in its own message.
pub fn describe(error: impl Borrow<anyhow::Error>) -> String {
    let mut parts: Vec<String> = Vec::new();
    for cause in error.borrow().chain() {
        let text = cause.to_string();
        if !parts.iter().any(|part| part.contains(&text)) {
            parts.push(text);
        }
    }
    parts.join(": ")
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::describe;

    #[test]
    fn each_cause_is_shown_once() {
        let error = anyhow::Error::new(io::Error::other("disk full"))
            .context("a.toml: disk full; free some space")
            .context("cannot save");
        assert_eq!(describe(error), "cannot save: a.toml: disk full; free some space");
    }
}
