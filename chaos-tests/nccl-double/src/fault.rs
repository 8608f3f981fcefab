//! Injected faults: a comma-separated list of `KIND[@N]`, from `NCCL_DOUBLE_FAULT` or
//! [`ncclDoubleInject`]. Groups are counted from 0, over the whole process. The item `ptx=FILE`
//! loads that file in place of the module that begins with the same kernel.

use std::{
    ffi::{CStr, c_char},
    sync::{LazyLock, Mutex},
    time::Duration,
};

use rustix::process::{Signal, getpid, kill_process};

use crate::lock;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// `dies`: SIGKILL in the Nth group.
    Dies,
    /// `hangs`: the Nth group hangs without an error.
    Hangs,
    /// `async-error`: the Nth group hangs, and sets the asynchronous error.
    AsyncError,
    /// `exits`: the Nth group exits without a result, and sets the asynchronous error.
    Exits,
    /// `stalls`: the Nth group hangs, and so does a socket's helper thread, which an abort joins.
    Stalls,
    /// `illegal-address`: the Nth group exits without a result, and leaves a sticky error.
    IllegalAddress,
    /// `assertion`: the same, with the error of a device-side assertion.
    Assertion,
    /// `init-hangs`: no init or split completes, here and so on all ranks.
    InitHangs,
    /// `slow-init`: each of those takes N milliseconds.
    SlowInit,
    /// `abort-blocks`: an abort never returns.
    AbortBlocks,
    /// `slow-abort`: an abort takes N milliseconds instead of 10.
    SlowAbort,
    /// `full-queue`: a launch waits for its stream, and every other driver call waits for it.
    FullQueue,
}

struct Plan {
    faults: Vec<(Fault, u64)>,
    groups: u64,
    sticky_error: Option<u32>,
    ptx: Option<String>,
}

static PLAN: LazyLock<Mutex<Plan>> =
    LazyLock::new(|| parse(&std::env::var("NCCL_DOUBLE_FAULT").unwrap_or_default()).into());

fn parse(text: &str) -> Plan {
    let one = |item: &str| {
        let (kind, number) = item.split_once('@').unwrap_or((item, "0"));
        let fault = match kind {
            "dies" => Fault::Dies,
            "hangs" => Fault::Hangs,
            "async-error" => Fault::AsyncError,
            "exits" => Fault::Exits,
            "stalls" => Fault::Stalls,
            "illegal-address" => Fault::IllegalAddress,
            "assertion" => Fault::Assertion,
            "init-hangs" => Fault::InitHangs,
            "slow-init" => Fault::SlowInit,
            "abort-blocks" => Fault::AbortBlocks,
            "slow-abort" => Fault::SlowAbort,
            "full-queue" => Fault::FullQueue,
            _ => return None,
        };
        Some((fault, number.parse().ok()?))
    };
    let (files, faults): (Vec<_>, Vec<_>) =
        text.split_terminator(',').partition(|item| item.starts_with("ptx="));
    let ptx = files.first().map(|item| std::fs::read_to_string(&item[4..]).expect("a PTX file"));
    let faults: Option<_> = faults.into_iter().map(one).collect();
    let faults = faults.unwrap_or_else(|| panic!("unknown fault in {text:?}"));
    Plan { faults, groups: 0, sticky_error: None, ptx }
}

/// Replaces the faults, restarts the group count and clears a sticky error. An empty text
/// injects nothing.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ncclDoubleInject(faults: *const c_char) {
    // SAFETY: the caller passes a C string.
    *lock(&PLAN) = parse(&unsafe { CStr::from_ptr(faults) }.to_string_lossy());
}

/// Counts a group, and returns its fault.
pub fn strikes() -> Option<Fault> {
    let mut plan = lock(&PLAN);
    plan.groups += 1;
    let kinds = [
        Fault::Dies,
        Fault::Hangs,
        Fault::AsyncError,
        Fault::Exits,
        Fault::Stalls,
        Fault::IllegalAddress,
        Fault::Assertion,
    ];
    kinds.into_iter().find(|kind| plan.faults.contains(&(*kind, plan.groups - 1)))
}

/// The text to load in place of `module`.
pub fn replace_ptx(module: &str) -> String {
    let first = |text: &str| Some(text.split_once(".entry")?.1.split_once('(')?.0.to_owned());
    let other = lock(&PLAN).ptx.clone().filter(|other| first(other) == first(module));
    other.unwrap_or_else(|| module.into())
}

/// Kills the contexts of this process.
pub fn set_sticky_error(code: u32) {
    lock(&PLAN).sticky_error = Some(code);
}

pub fn sticky_error() -> Option<u32> {
    lock(&PLAN).sticky_error
}

pub fn is(fault: Fault) -> bool {
    delay(fault).is_some()
}

pub fn delay(fault: Fault) -> Option<Duration> {
    let plan = lock(&PLAN);
    plan.faults.iter().find(|(kind, _)| *kind == fault).map(|(_, ms)| Duration::from_millis(*ms))
}

pub fn die() -> ! {
    let _ = kill_process(getpid(), Signal::KILL);
    hang()
}

pub fn hang() -> ! {
    loop {
        std::thread::park();
    }
}
