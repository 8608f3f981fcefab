//! The shape of the workspace: who may know whom, what links to libtorch, and
//! which words have no place.

mod layers;
mod modules;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use chaos_tests::harness::program;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the workspace")
}

/// The output of a cargo command in the workspace.
fn cargo(arguments: &str) -> String {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .args(arguments.split(' '))
        .arg("--offline")
        .current_dir(root())
        .output()
        .expect("cargo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Otherwise `make check` and `make test` would each build their own copy of a dependency.
#[test]
fn workspace_features_resolves_the_features_of_the_whole_workspace() {
    let resolved = |selection: &str| -> BTreeSet<String> {
        let tree = cargo(&format!("tree --prefix=none --format={{p}}:{{f}} {selection}"));
        tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
    };
    let whole = resolved("--workspace");
    let alone = resolved("--package=workspace-features --edges=no-dev");
    let differing: Vec<_> = alone.difference(&whole).collect();
    assert!(differing.is_empty(), "workspace-features lacks features of {differing:#?}");
}

#[test]
fn workers_build_neither_the_cli_nor_the_simulator_nor_arrow() {
    let uses = |package| {
        let tree = cargo(&format!("tree --prefix=none --edges=no-dev --package={package}"));
        ["elastic", "world", "parquet"]
            .map(|name| tree.lines().any(|line| line.starts_with(&format!("{name} "))))
    };
    assert_eq!(["elastic", "worker", "python"].map(uses), [[true; 3], [false; 3], [false; 3]]);
}

/// Libraries that the dynamic linker loads for a program.
fn needed(name: &str) -> Vec<String> {
    let output = Command::new("readelf")
        .arg("-d")
        .arg(program(name))
        .output()
        .expect("readelf (binutils) starts");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let names = text.lines().filter(|line| line.contains("(NEEDED)"));
    names
        .filter_map(|line| Some(line.split_once('[')?.1.trim_end_matches(']').to_owned()))
        .collect()
}

#[test]
fn only_the_worker_needs_libtorch() {
    let torch = |name: &String| name.contains("torch") || name.contains("c10");
    let (elastic, worker) = (needed("elastic"), needed("elastic-worker"));
    eprintln!("tidy: elastic needs {elastic:?}, elastic-worker {worker:?}");
    assert!(!elastic.is_empty() && !elastic.iter().any(torch), "{elastic:?}");
    assert!(worker.iter().any(torch), "{worker:?}");
}

/// Halves of words that would mean nothing to a reader of this repository, or
/// that promise work instead of doing it.
const WORDS: [(&str, &str); 7] = [
    ("/wo", "rk/"),
    ("/ro", "ot/"),
    ("FIX", "ME"),
    ("TO", "DO:"),
    ("todo", "!("),
    ("unimplemented", "!("),
    // Without a reason.
    ("#[ign", "ore]"),
];

#[test]
fn no_words_from_elsewhere() {
    let mut files = Vec::new();
    collect(&root(), &mut files);
    let mut found = Vec::new();
    for path in &files {
        let Ok(text) = fs::read_to_string(path) else { continue };
        for (number, line) in text.lines().enumerate() {
            let hits = WORDS.iter().map(|(a, b)| format!("{a}{b}")).filter(|w| line.contains(w));
            found.extend(hits.map(|word| format!("{}:{}: {word}", path.display(), number + 1)));
        }
    }
    eprintln!("tidy: {} files", files.len());
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn the_patch_of_make_broken_rules_applies() {
    let patch = ["apply", "--check", "chaos-tests/tests/worlds/broken_rules.patch"];
    let output = Command::new("git").args(patch).current_dir(root()).output().expect("git starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Moving tests to `make test-all` must not leave a guarantee without one in `make test`.
#[test]
fn every_guarantee_has_a_test_that_is_no_campaign() {
    let mut files = Vec::new();
    collect(&root(), &mut files);
    files.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    let code: String = files.iter().flat_map(fs::read_to_string).collect();
    let protocol = fs::read_to_string(root().join("docs/internals/protocol.md")).unwrap();
    let table = protocol.lines().skip_while(|line| !line.starts_with("| Label |")).skip(2);
    let labels: Vec<&str> = table.map_while(|row| row.split('|').nth(1)).map(str::trim).collect();
    let untested = labels
        .iter()
        .filter(|label| !code.contains(&format!("fn {}_", label.to_lowercase().replace('-', "_"))));
    assert_eq!(untested.collect::<Vec<_>>(), [&""; 0]);
    assert!(labels.contains(&"TRAJ-1"), "{labels:?}");
}

const TEXTS: [&str; 6] = ["rs", "toml", "md", "py", "sh", "yml"];

fn collect(folder: &Path, files: &mut Vec<PathBuf>) {
    let built = ["target", "outputs"];
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if name.starts_with('.') || built.contains(&name.as_str()) || path.is_symlink() {
            continue;
        }
        if path.is_dir() {
            collect(&path, files);
        } else if path.extension().is_some_and(|end| TEXTS.iter().any(|text| end == *text)) {
            files.push(path);
        }
    }
}
