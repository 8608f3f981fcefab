//! NCCL settings that workers change unless the user has chosen them.

use std::{env, fs, path::PathBuf};

/// PXN sends through a neighboring GPU. NCCL never unmaps that GPU's buffer, so each mesh change
/// would leak memory (NVIDIA/nccl#1968), and an abort could wait for a paused neighbor.
const NO_PXN: (&str, &str) = ("NCCL_PXN_DISABLE", "1");

/// Keeps the network plugin loaded while a failure leaves no communicator. NCCL 2.28 and 2.29
/// would unload it, forget its name, and continue on another network (NVIDIA/nccl#1978).
const KEEP_PLUGIN: (&str, &str) = ("NCCL_NET_PLUGIN_REF_COUNT", "1");

/// NCCL finds this plugin again, so it is not kept. Some plugins, such as `aws-ofi-nccl` before
/// 1.19, cannot be initialized a second time while they stay loaded.
const DEFAULT_PLUGIN: &str = "libnccl-net.so";

/// What to try if NCCL cannot connect the ranks.
#[must_use]
pub fn nccl_start_advice(is_one_machine: bool) -> String {
    let network = "set NCCL_SOCKET_IFNAME if nodes have several network interfaces, and \
        NCCL_CROSS_NIC=0 or NCCL_PXN_DISABLE=0 if the network's rails are isolated. Then ";
    format!(
        "{}try NCCL_P2P_DISABLE=1, which cures a common hang between the GPUs of PCIe machines. \
         Otherwise try NCCL_NVLS_ENABLE=0, run with NCCL_DEBUG=INFO, or raise \
         comm.init_timeout_seconds if NCCL is only slow",
        if is_one_machine { "" } else { network }
    )
}

/// The variables that a process should set before it starts threads.
#[must_use]
pub fn nccl_defaults() -> Vec<(&'static str, &'static str)> {
    defaults(user_setting)
}

fn defaults(setting: impl Fn(&str) -> Option<String>) -> Vec<(&'static str, &'static str)> {
    let mut defaults = vec![NO_PXN];
    if setting("NCCL_NET_PLUGIN").is_some_and(|plugin| plugin != DEFAULT_PLUGIN) {
        defaults.push(KEEP_PLUGIN);
    }
    defaults.retain(|(name, _)| setting(name).is_none());
    defaults
}

/// The value in the environment, or else in NCCL's configuration files, which a default in the
/// environment would override.
pub(super) fn user_setting(name: &str) -> Option<String> {
    if let Some(value) = env::var_os(name) {
        return Some(value.to_string_lossy().into_owned());
    }
    let named = env::var_os("NCCL_CONF_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
    let own = named.or_else(|| Some(env::home_dir()?.join(".nccl.conf")));
    find_in_files(name, own.into_iter().chain(["/etc/nccl.conf".into()]))
}

fn find_in_files(name: &str, files: impl IntoIterator<Item = PathBuf>) -> Option<String> {
    files.into_iter().find_map(|file| {
        let bytes = fs::read(file).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        text.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plugin_whose_name_nccl_would_forget_stays_loaded() {
        let with_plugin =
            |plugin: &str| defaults(|name| (name == "NCCL_NET_PLUGIN").then(|| plugin.into()));
        assert_eq!(defaults(|_| None), [NO_PXN]);
        assert_eq!(with_plugin("libnccl-net.so"), [NO_PXN]);
        assert_eq!(with_plugin("ofi"), [NO_PXN, KEEP_PLUGIN]);
        assert_eq!(defaults(|_| Some("0".into())), []);
    }

    #[test]
    fn a_configuration_file_wins_over_a_default() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("nccl.conf");
        let find = || find_in_files("NCCL_PXN_DISABLE", [file.clone()]);
        assert_eq!(find(), None);
        fs::write(&file, "#NCCL_PXN_DISABLE=0\nNCCL_PXN_DISABLED=0\nNCCL_DEBUG=WARN\n").unwrap();
        assert_eq!(find(), None);
        fs::write(&file, "NCCL_DEBUG=WARN\nNCCL_PXN_DISABLE=0\n").unwrap();
        assert_eq!(find().as_deref(), Some("0"));
    }
}
