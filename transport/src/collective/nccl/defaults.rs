//! NCCL settings that workers change unless the user has chosen them.

use std::{env, fs, path::PathBuf};

/// PXN sends through a neighboring GPU. NCCL never unmaps that GPU's buffer, so each mesh change
/// would leak memory (NVIDIA/nccl#1968), and an abort could wait for a paused neighbor.
const DEFAULTS: [(&str, &str); 1] = [("NCCL_PXN_DISABLE", "1")];

/// The variables that a process should set before it starts threads. Those in NCCL's configuration
/// files are left out, because the environment would override them.
#[must_use]
pub fn nccl_defaults() -> Vec<(&'static str, &'static str)> {
    let named = env::var_os("NCCL_CONF_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
    let own = named.or_else(|| Some(env::home_dir()?.join(".nccl.conf")));
    let mut defaults = not_in_files(own.into_iter().chain(["/etc/nccl.conf".into()]));
    defaults.retain(|(name, _)| env::var_os(name).is_none());
    defaults
}

fn not_in_files(files: impl IntoIterator<Item = PathBuf>) -> Vec<(&'static str, &'static str)> {
    let mut defaults = DEFAULTS.to_vec();
    for file in files {
        let bytes = fs::read(file).unwrap_or_default();
        for line in String::from_utf8_lossy(&bytes).lines() {
            let Some((key, _)) = line.split_once('=') else { continue };
            defaults.retain(|(name, _)| *name != key);
        }
    }
    defaults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_file_wins_over_a_default() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("nccl.conf");
        assert_eq!(not_in_files([file.clone()]), DEFAULTS);
        fs::write(&file, "#NCCL_PXN_DISABLE=0\nNCCL_DEBUG=WARN\n").unwrap();
        assert_eq!(not_in_files([file.clone()]), DEFAULTS);
        fs::write(&file, "NCCL_DEBUG=WARN\nNCCL_PXN_DISABLE=0\n").unwrap();
        assert_eq!(not_in_files([file]), []);
    }
}
