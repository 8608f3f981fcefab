//! Rules for `elastic.health_command`.

use std::{os::unix::fs::PermissionsExt, path::Path};

use anyhow::{Context, Result, ensure};

use super::Config;

impl Config {
    /// Checks that this machine has the program of `elastic.health_command`.
    pub fn check_health_command(&self) -> Result<()> {
        let Some(text) = &self.elastic.health_command else { return Ok(()) };
        let setting = format!("elastic.health_command = {text:?}");
        let program = shlex::split(text).and_then(|words| words.into_iter().next());
        let program = program
            .with_context(|| format!("{setting}: must be a command with balanced quotes"))?;
        let runs = |path: &Path| {
            path.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
        };
        let exists = match std::env::var_os("PATH") {
            _ if program.contains('/') => runs(Path::new(&program)),
            Some(folders) => std::env::split_paths(&folders).any(|it| runs(&it.join(&program))),
            None => true,
        };
        ensure!(exists, "{setting}: {program} is not an executable file");
        Ok(())
    }
}
