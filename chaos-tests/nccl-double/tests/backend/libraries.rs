//! What is loaded, and what is said when it cannot be.

use std::path::PathBuf;

use transport::collective::{Gpu, Libraries};

use super::{
    double, gpu,
    operations::{tensor, values},
    with_ranks,
};

const KERNELS: &str = "../../transport/src/collective/nccl/ffi/kernels.ptx";

#[track_caller]
fn check(libraries: &Libraries, device: u32, expected: &str) {
    let error = Gpu::open_with(libraries, device).unwrap_err().to_string();
    assert!(error.contains(expected) && !error.contains('\n'), "{error}");
}

#[test]
fn what_is_missing_is_one_clear_line() {
    let nowhere = || PathBuf::from("/nowhere/libabsent.so");
    check(&Libraries { cuda: nowhere(), nccl: double() }, 0, "refused: no CUDA driver (/nowhere/");
    let cure = "install nvidia-nccl-cu13 and name its lib folder in LD_LIBRARY_PATH";
    check(&Libraries { cuda: double(), nccl: nowhere() }, 0, cure);
    check(&Libraries { cuda: double(), nccl: double() }, 8, "GPU 8 of a machine that has 8");
    // Some library, but not this one.
    check(&Libraries { cuda: double(), nccl: "libc.so.6".into() }, 0, "has no ncclGetVersion");
}

#[test]
fn an_old_nccl_is_refused_with_both_versions() {
    double::with_variable("NCCL_DOUBLE_VERSION", "22501", || {
        check(&Libraries { cuda: double(), nccl: double() }, 0, "NCCL 2.25.1 is too old, 2.26.0");
    });
}

#[test]
fn gpus_are_listed_without_nccl() {
    let _double = double::strict();
    let gpus = Gpu::list(&Libraries { cuda: double(), nccl: "/nowhere".into() }).unwrap();
    let own = gpu(3).properties().unwrap();
    assert_eq!((gpus.len(), &gpus[3], own.name.as_str()), (8, &own, "Stand-in GPU"));
    assert_eq!((own.multiprocessors, own.capability, own.memory), (132, (9, 0), 80 << 30));
}

#[test]
fn memory_is_pinned_until_any_thread_drops_the_guard() {
    let _double = double::strict();
    let mut memory = vec![0; 8192];
    // SAFETY: the memory outlives the guards.
    let guards = unsafe { [gpu(0).pin(&mut memory).unwrap(), gpu(0).pin(&mut []).unwrap()] };
    assert_eq!(double::counter("pinned"), 8192);
    std::thread::spawn(|| drop(guards)).join().unwrap();
    assert_eq!(double::counter("pinned"), 0);
}

#[test]
fn a_module_launches_the_kernels_that_were_named() {
    let _double = double::strict();
    let ptx = std::fs::read_to_string(KERNELS).unwrap();
    let error = gpu(0).load_module(&ptx, &["absent"]).unwrap_err().to_string();
    assert!(error.contains("cannot load kernel absent"), "{error}");
    let module = gpu(0).load_module(&ptx, &["elastic_add"]).unwrap();
    with_ranks(1, |_mesh, _| {
        let buffer = tensor(&[1.5_f32; 300]);
        let at = buffer.view().cuda().unwrap().address;
        // SAFETY: the kernel takes three addresses and their length.
        let launch = |kernel| unsafe { module.launch(kernel, 300, &[at, at, at, 300]) };
        launch("elastic_add").unwrap();
        assert!(launch("absent").is_err());
        assert_eq!(values::<f32>(&buffer), [3.0; 300]);
    });
}
