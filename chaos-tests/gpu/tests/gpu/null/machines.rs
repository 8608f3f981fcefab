//! GPU machines whose software is not what the engine expects.

use std::{fs, path::Path, process::Command};

use chaos_tests::harness::program;
use gpu_tests::null;
use tempfile::TempDir;

#[test]
fn an_older_toolkit_on_the_library_path_does_not_hide_the_gpus() {
    let folder = TempDir::new().expect("a folder");
    // It lacks the symbols that the wheel's cuSPARSE needs.
    fs::write(folder.path().join("versions"), "libnvJitLink.so.13 {};").expect("a file");
    let flags = "-shared -x c /dev/null -o libnvJitLink.so.13 \
                 -Wl,-soname,libnvJitLink.so.13,--version-script=versions";
    let built = Command::new("cc").args(flags.split(' ')).current_dir(&folder).status();
    assert!(built.expect("cc starts").success());
    assert_eq!(default_device(folder.path()), "cuda\n");
}

fn default_device(toolkit: &Path) -> String {
    let mut environment = null::environment(toolkit);
    let (_, path) =
        environment.iter_mut().find(|(name, _)| *name == "LD_LIBRARY_PATH").expect("a path");
    *path = format!("{path}:{}", toolkit.display());
    let output = Command::new(program("elastic-worker")).arg("device").envs(environment).output();
    let output = output.expect("the worker starts");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into()
}
