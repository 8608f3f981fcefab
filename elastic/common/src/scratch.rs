//! Scratch folders of benchmarks.

use std::{
    io::Write,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

/// Waits for the end of its input. It retries, because dying processes may still be writing.
const CLEANER: &str =
    r#"read -r keep || for _ in 1 2 3; do rm -rf -- "$1" && break; sleep 1; done"#;

/// A folder that another process removes when this is dropped, or when a signal ends this process.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
    cleaner: Child,
}

impl Scratch {
    /// A new one among the temporary files.
    pub fn new() -> Result<Self, String> {
        Self::within(&std::env::temp_dir())
    }

    /// A new one in `parent`.
    pub fn within(parent: &Path) -> Result<Self, String> {
        let create = || {
            let folder = tempfile::Builder::new()
                .prefix("elastic-bench-")
                .tempdir_in(parent.canonicalize()?)?;
            let mut command = Command::new("/bin/sh");
            // In a process group of its own, it does not get the terminal's Ctrl-C.
            command.args(["-c", CLEANER, "sh"]).arg(folder.path()).process_group(0);
            let cleaner = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
            std::io::Result::Ok(Self { path: folder.keep(), cleaner })
        };
        create().map_err(|error| format!("cannot create a folder in {}: {error}", parent.display()))
    }

    /// Its absolute path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Leaves the folder in place, and adds its path to an error message.
    #[must_use]
    pub fn keep(&self, why: &str) -> String {
        if let Some(mut input) = self.cleaner.stdin.as_ref() {
            let _ = input.write_all(b"\n");
        }
        format!("{why}\nits logs are in {}", self.path.display())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // This closes its input first.
        let _ = self.cleaner.wait();
    }
}
