//! Crashes of real processes: this test program starts itself as the worker.

use std::{
    hint::black_box,
    os::{fd::AsRawFd, unix::process::ExitStatusExt},
    process::Command,
};

use rustix::io::{FdFlags, fcntl_setfd};

use super::*;
use crate::lifeline::Lifeline;

const MEMORY: &str = "ELASTIC_TEST_STACKS_FD";
const FAULT: &str = "ELASTIC_TEST_STACKS_FAULT";

#[inline(never)]
fn faulty(fault: &str) {
    match fault {
        "abort" => std::process::abort(),
        "panic" => panic!("injected"),
        "overflow" => faulty(black_box(fault)),
        "in the dump's thread" => {
            let thread = std::thread::Builder::new().name("stacks".into());
            thread.spawn(|| faulty("abort")).unwrap().join().unwrap();
        }
        "on a small signal stack" => {
            shrink_signal_stack();
            faulty("abort");
        }
        name => nix::sys::signal::raise(name.parse().unwrap()).unwrap(),
    }
    black_box(fault);
}

/// Leaves a handler 1 KiB above a guard page. With AMX, Rust's own signal stacks leave no more.
fn shrink_signal_stack() {
    const GUARD: usize = 4096;
    let memory = Box::leak(Box::new(memmap2::MmapMut::map_anon(64 << 10).unwrap()));
    // SAFETY: the mapping is never freed, has no other use, and is larger than both parts.
    unsafe {
        let ss_size = (libc::getauxval(libc::AT_MINSIGSTKSZ) as usize).max(4096) + 1024;
        let ss_sp = memory.as_mut_ptr().add(GUARD).cast();
        assert_eq!(libc::mprotect(memory.as_mut_ptr().cast(), GUARD, libc::PROT_NONE), 0);
        let stack = libc::stack_t { ss_sp, ss_flags: 0, ss_size };
        assert_eq!(libc::sigaltstack(&raw const stack, std::ptr::null_mut()), 0);
    }
}

/// The worker's part, in the process that the other test starts.
#[test]
fn child() {
    let Some(memory) = crate::worker::inherited(MEMORY) else { return };
    nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_CORE, 0, 0).unwrap();
    install(memory).unwrap();
    faulty(&std::env::var(FAULT).unwrap());
}

#[test]
fn a_crash_leaves_its_stack_and_keeps_its_exit_status() {
    for (fault, signal, error, report) in [
        ("SIGSEGV", Some(libc::SIGSEGV), "SIGSEGV", ""),
        ("SIGBUS", Some(libc::SIGBUS), "SIGBUS", ""),
        ("SIGFPE", Some(libc::SIGFPE), "SIGFPE", ""),
        ("SIGILL", Some(libc::SIGILL), "SIGILL", ""),
        ("abort", Some(libc::SIGABRT), "SIGABRT", ""),
        ("in the dump's thread", Some(libc::SIGABRT), "SIGABRT", ""),
        ("on a small signal stack", Some(libc::SIGABRT), "SIGABRT", ""),
        ("overflow", Some(libc::SIGABRT), "SIGSEGV", "has overflowed its stack"),
        ("panic", None, "panic: injected", "panicked at"),
    ] {
        let (lifeline, memory) = Lifeline::new().unwrap();
        fcntl_setfd(&memory, FdFlags::empty()).unwrap();
        let output = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "observer::stacks::tests::child", "--nocapture"])
            .envs([(MEMORY, &*memory.as_raw_fd().to_string()), (FAULT, fault)])
            .output()
            .unwrap();
        assert_eq!(output.status.signal(), signal, "{fault}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(report), "{output:?}");
        let mut stacks = Stacks { cause: Cause::Crashed, ..Stacks::default() };
        stacks.parse(&lifeline.take_dump(), 0, Default::default());
        assert_eq!(stacks.error.as_deref(), Some(error));
        let frames = &stacks.native[0].frames;
        assert!(frames.iter().any(|frame| frame.contains("tests::faulty (")), "{frames:#?}");
    }
}
