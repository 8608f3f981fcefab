//! The commit of this build. Only `main.rs` embeds it, so a new commit rebuilds no library.

use std::sync::OnceLock;

pub(crate) static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the commit that `--version` prints. Call it before the command line is parsed.
pub fn set_commit(commit: &'static str) {
    if !commit.is_empty() {
        let _ = COMMIT.set(commit);
    }
}

/// What `--version` prints after the name.
pub(crate) fn text() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    let commit = COMMIT.get().unwrap_or(&"unknown");
    TEXT.get_or_init(|| format!("{} (commit {commit})", env!("CARGO_PKG_VERSION")))
}
