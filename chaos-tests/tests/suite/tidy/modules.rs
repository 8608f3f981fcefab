//! Which modules may name which. These checks read the source as text.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use super::{collect, root};

const AGENT: &str = "actors/src/agent";
const RUN: &str = "elastic/src/command/run";
const SETTINGS: &str = "engine/settings/src";
const PLANNER: &str = "actors/job/src/planner";

#[test]
fn the_agent_has_at_most_ten_entries() {
    let entries = fs::read_dir(root().join(AGENT)).unwrap();
    let names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    assert!(names.len() <= 10, "{names:?}");
}

#[test]
fn the_entries_of_the_agent_form_no_cycle() {
    let mut imports: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (path, code) in sources(AGENT) {
        let path = path.strip_prefix(AGENT).unwrap().with_extension("");
        let mut module: Vec<&str> = path.iter().flat_map(|part| part.to_str()).collect();
        module.retain(|part| *part != "mod");
        let Some(&entry) = module.first() else { continue };
        let (product, tests) = code.split_once("mod tests {").unwrap_or((&code, ""));
        let mut used = entries_named(product, "agent", module.len());
        used.extend(entries_named(tests, "agent", module.len() + 1));
        used.remove(entry);
        imports.entry(entry.to_owned()).or_default().extend(used);
    }
    assert!(imports["driver"].contains("core"), "{imports:#?}");
    // A re-export would hide a cycle.
    for (entry, used) in &imports {
        let others: Vec<_> = used.iter().filter(|name| !imports.contains_key(*name)).collect();
        assert!(others.is_empty(), "{entry} must import {others:?} from where they are defined");
    }
    while let Some(lowest) = imports.keys().find(|entry| imports[*entry].is_empty()).cloned() {
        imports.remove(&lowest);
        imports.values_mut().for_each(|used| _ = used.remove(&lowest));
    }
    assert!(imports.is_empty(), "there is a cycle among these: {imports:#?}");
}

#[test]
fn the_planner_is_the_stack_that_its_documentation_lists() {
    // Any other item of mod.rs is a re-export, which could hide a cycle.
    check_stack(PLANNER, "planner", &["tests"], &["Effect", "Limits", "first_of"]);
}

#[test]
fn the_parts_of_a_run_are_the_stack_that_its_documentation_lists() {
    let top = ["args", "ending", "node", "serve", "setup", "standalone"];
    check_stack(
        RUN,
        "command::run",
        &top,
        &["absolute", "node_folder", "uncreatable", "usage_error"],
    );
}

#[test]
fn the_settings_and_the_start_up_are_the_stacks_that_their_documentation_lists() {
    for folder in [SETTINGS, "elastic/startup/src"] {
        check_stack(folder, "", &["lib", "manual", "tests"], &[]);
    }
}

#[test]
fn the_settings_do_no_io() {
    let words = "fs env net thread process io exists metadata is_file is_dir canonicalize absolute \
                 println eprintln now";
    for (path, code) in sources(SETTINGS).iter().filter(|(path, _)| !path.ends_with("manual.rs")) {
        for word in words.split(' ') {
            let uses = [format!("{word}::"), format!("{word}("), format!("{word}!")];
            let mut found = uses.iter().flat_map(|text| code.match_indices(text));
            let is_used = found.any(|(at, _)| !code[..at].ends_with(is_in_word));
            assert!(!is_used, "{} uses {word}", path.display());
        }
    }
}

/// Each entry of `folder`, which is the module `parent`, uses only the `shared` items and the
/// entries below it in the table of mod.rs. Those at the `top` may use any. A crate has no
/// `parent`, and its table in lib.rs.
#[track_caller]
fn check_stack(folder: &str, parent: &str, top: &[&str], shared: &[&str]) {
    let overview = if parent.is_empty() { "lib.rs" } else { "mod.rs" };
    let overview = fs::read_to_string(root().join(folder).join(overview)).unwrap();
    let exported = if parent.is_empty() { exports(&overview) } else { BTreeMap::new() };
    let rows = overview.lines().filter(|line| line.starts_with("//! |"));
    let stack = Vec::from_iter(
        rows.filter_map(|row| row.split('|').find(|cell| cell.contains('`')))
            .flat_map(|cell| cell.split('`').skip(1).step_by(2)),
    );
    let mut unseen = BTreeSet::from_iter(&stack);
    for (path, code) in sources(folder) {
        let path = path.strip_prefix(folder).unwrap().with_extension("");
        let file = path.iter().next().and_then(|part| part.to_str()).unwrap();
        if file == "mod" || top.contains(&file) {
            continue;
        }
        let at = stack.iter().position(|it| *it == file);
        let below = &stack[at.unwrap_or_else(|| panic!("mod.rs does not list {file}"))..];
        unseen.remove(&below[0]);
        let product = code.split("mod tests {").next().unwrap();
        let depth = path.iter().filter(|part| *part != "mod").count();
        for used in entries_named(product, parent, depth) {
            let used = exported.get(&used).unwrap_or(&used);
            let is_below = below.iter().chain(shared).any(|it| it == used);
            assert!(is_below, "{file} uses {used}, which is not below it");
        }
    }
    assert!(unseen.is_empty(), "mod.rs lists files that do not exist: {unseen:?}");
}

/// The module of each item that a lib.rs exports.
fn exports(lib: &str) -> BTreeMap<String, String> {
    let paths = expand(&mut &lib[lib.find("self::{").unwrap()..]);
    let paths = paths.iter().map(|path| Vec::from_iter(path.split("::")));
    paths.map(|parts| (parts[parts.len() - 1].into(), parts[1].into())).collect()
}

/// Rust items change freely, so none needs a twin, a second path or a warning. The patterns are
/// halved, so that a search does not find them here.
#[test]
fn no_item_is_kept_for_old_programs() {
    let halves =
        [("mod com", "pat"), ("mod uns", "table"), ("doc(hid", "den"), ("#[depre", "cated")];
    let mut found = Vec::new();
    for (path, code) in sources("") {
        for pattern in halves.map(|(start, end)| format!("{start}{end}")) {
            if code.split(&pattern).skip(1).any(|rest| !rest.starts_with(is_in_word)) {
                found.push(format!("{}: {pattern}", path.display()));
            }
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}

/// The Rust files in a folder, by their paths in the workspace, without their comment lines.
fn sources(folder: &str) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    collect(&root().join(folder), &mut files);
    files.retain(|path| path.extension().is_some_and(|extension| extension == "rs"));
    let read = |path: &Path| {
        let text = fs::read_to_string(path).unwrap();
        let lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
        lines.collect::<Vec<_>>().join("\n")
    };
    files.iter().map(|path| (path.strip_prefix(root()).unwrap().to_owned(), read(path))).collect()
}

fn is_in_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// The members of `crate::{parent}` that `code` names, in a module that is `depth` levels below it.
fn entries_named(code: &str, parent: &str, depth: usize) -> BTreeSet<String> {
    let absolute = format!("crate::{parent}::").replace("::::", "::");
    let relative = "super::".repeat(depth);
    let mut entries = BTreeSet::new();
    for (start, _) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        for path in expand(&mut &code[start..]) {
            let rest = path.strip_prefix(&absolute).or(path.strip_prefix(&relative));
            entries.extend(rest.and_then(|rest| rest.split("::").next()).map(str::to_owned));
        }
    }
    entries
}

/// Consumes the path or tree of paths at the start of `code`: `a::{b, c}` gives `a::b` and `a::c`.
fn expand(code: &mut &str) -> Vec<String> {
    let is_in_path = |character| is_in_word(character) || matches!(character, ':' | '*');
    let end = code.find(|character| !is_in_path(character)).unwrap_or(code.len());
    let (prefix, rest) = code.split_at(end);
    *code = rest;
    if !(prefix.ends_with("::") && rest.starts_with('{')) {
        return vec![prefix.to_owned()];
    }
    let mut paths = Vec::new();
    // Each branch follows a brace or a comma, and may end with `as name`.
    while !code.starts_with('}') {
        *code = code[1..].trim_start();
        if !code.starts_with('}') {
            paths.extend(expand(code).iter().map(|path| format!("{prefix}{path}")));
            *code = &code[code.find([',', '}']).expect("a closing brace")..];
        }
    }
    *code = &code[1..];
    paths
}
