//! Scratch folders of benchmarks.

use std::{
    io::Write,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

/// Removes the folder `$1` if stdin closes without a line. Retries, as processes may still write.
const CLEANER: &str =
    r#"read -r keep || for _ in 1 2 3; do rm -rf -- "$1" && break; sleep 1; done"#;

/// A folder that another process removes when this is dropped, or when a signal ends this process.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
    cleaner: Child,
}

impl Scratch {
    /// Creates a folder in the system's temporary directory.
    pub fn new() -> Result<Self, String> {
        Self::within(&std::env::temp_dir())
    }

    /// Creates a folder in `parent`.
    pub fn within(parent: &Path) -> Result<Self, String> {
        let create = || {
            let folder = tempfile::Builder::new()
                .prefix("elastic-bench-")
                .tempdir_in(parent.canonicalize()?)?;
            let mut command = Command::new("/bin/sh");
            // A separate process group keeps the terminal's Ctrl-C from killing the cleaner.
            command.args(["-c", CLEANER, "sh"]).arg(folder.path()).process_group(0);
            let cleaner = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?;
            std::io::Result::Ok(Self { path: folder.keep(), cleaner })
        };
        create().map_err(|error| format!("cannot create a folder in {}: {error}", parent.display()))
    }

    /// The absolute path of the folder.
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
        // `wait` closes the cleaner's stdin, which starts the removal.
        let _ = self.cleaner.wait();
    }
}
