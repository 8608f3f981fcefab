//! Identifies this machine.
//!
//! The kernel's boot ID is the same in all containers of a machine, and needs no privileges.
//! `/etc/machine-id` would not do, because it often comes with the image.

use std::{env, ffi::OsString, fs};

use job::hosts::MachineId;

/// Replaces the boot ID, for example with a serial number that outlasts reboots.
const VARIABLE: &str = "ELASTIC_MACHINE_ID";

pub(in crate::agent) fn id() -> Option<MachineId> {
    let given = env::var_os(VARIABLE).filter(|id| !id.is_empty()).map(OsString::into_encoded_bytes);
    let id = given.or_else(|| fs::read("/proc/sys/kernel/random/boot_id").ok())?;
    let digest = dcp::Digest::of(&id).to_string();
    u64::from_str_radix(digest.get(..16)?, 16).ok().map(MachineId)
}
