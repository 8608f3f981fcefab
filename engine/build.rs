//! Compiles `ffi/*.cpp` as torch-sys compiles its own part, and `ffi/kernels` for each
//! instruction set; puts libtorch's folder into the run path of this crate's tests: torch-sys
//! sets it for itself only, and a dependant's binaries would not find it.

use std::{env, path::PathBuf};

const GLUE: [&str; 3] = ["src/ffi/cuda.cpp", "src/ffi/gradient.cpp", "src/ffi/heap.cpp"];

fn main() {
    for file in GLUE {
        println!("cargo::rerun-if-changed={file}");
    }
    println!("cargo::rerun-if-changed=src/ffi/kernels");
    kernels("elastic_kernels", &[]);
    if env::var("CARGO_CFG_TARGET_ARCH").is_ok_and(|arch| arch == "x86_64") {
        let (v3, v4) =
            (["avx2", "fma"], ["avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"]);
        kernels("elastic_kernels_v3", &v3);
        kernels("elastic_kernels_v4", &[&v3[..], &v4].concat());
    }
    for name in ["DEP_TCH_LIBTORCH_LIB", "LIBTORCH_INCLUDE", "LIBTORCH_CXX11_ABI"] {
        println!("cargo::rerun-if-env-changed={name}");
    }
    let Ok(folder) = env::var("DEP_TCH_LIBTORCH_LIB") else { return };
    println!("cargo::rustc-link-arg=-Wl,-rpath,{folder}");
    let beside = PathBuf::from(folder).join("..");
    let include = env::var("LIBTORCH_INCLUDE").map_or(beside, PathBuf::from).join("include");
    let abi = env::var("LIBTORCH_CXX11_ABI").unwrap_or_else(|_| "1".into());
    cc::Build::new()
        .cpp(true)
        .std("c++17")
        .warnings(false)
        // Glue: optimising it only doubles its compile time.
        .opt_level(0)
        .define("_GLIBCXX_USE_CXX11_ABI", &*abi)
        .include(include.join("torch/csrc/api/include"))
        .include(include)
        .files(GLUE)
        .compile("elastic_gradient");
}

/// Compiles the kernels for a processor with these features; `table` is their symbol.
fn kernels(table: &str, features: &[&str]) {
    let mut build = cc::Build::new();
    for feature in features {
        build.flag(format!("-m{feature}"));
    }
    build
        .cpp(true)
        .std("c++17")
        .opt_level(3)
        // Multiplies and adds in one go also where a standard is asked for.
        .flag("-ffp-contract=fast")
        .flag_if_supported("-Wno-psabi")
        .define("TABLE", table)
        .file("src/ffi/kernels/kernels.cpp")
        .compile(table);
}
