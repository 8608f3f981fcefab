//! Compiles `attention.cpp` with the headers that `make setup` fetches. Without them the crate
//! still builds, and [`Cudnn::open`](cudnn::Cudnn::open) says that they were missing.

use std::{env, path::PathBuf};

fn main() {
    println!("cargo::rerun-if-env-changed=CUDNN_HEADERS");
    let headers = PathBuf::from(env::var_os("CUDNN_HEADERS").unwrap_or("../../.deps/cudnn".into()));
    let source = if headers.is_dir() { "src/attention.cpp" } else { "src/missing.cpp" };
    println!("cargo::rerun-if-changed={source}");
    // Cargo would take a missing folder for a change, in every build.
    if headers.is_dir() {
        println!("cargo::rerun-if-changed={}", headers.display());
    } else {
        println!("cargo::warning=long sequences will train slower on Hopper: run `make setup`");
    }
    cc::Build::new()
        .cpp(true)
        .std("c++17")
        .warnings(false)
        // It only describes graphs, and takes a minute to compile even so.
        .opt_level(0)
        .define("NV_CUDNN_FRONTEND_USE_DYNAMIC_LOADING", None)
        .define("NV_CUDNN_FRONTEND_DISABLE_LOGGING", None)
        .define("CUDNN_FRONTEND_SKIP_JSON_LIB", None)
        .include(headers.join("include"))
        .file(source)
        .compile("cudnn_attention");
}
