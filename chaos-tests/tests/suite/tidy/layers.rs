//! Which crates may depend on which. The top-level folders form a stack.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use serde_json::Value;

use super::{cargo, root};

/// From the bottom up. A crate may use those of its own layer and of the layers below.
const LAYERS: [&str; 6] = ["transport", "engine", "actors", "elastic", "examples", "chaos-tests"];

struct Crate {
    /// Relative to the workspace.
    folder: PathBuf,
    /// Direct dependencies of all kinds, including those from other projects.
    dependencies: BTreeSet<String>,
}

impl Crate {
    fn layer(&self) -> usize {
        let layer = LAYERS.iter().position(|layer| self.folder.starts_with(layer));
        layer.unwrap_or_else(|| panic!("{} is in no layer", self.folder.display()))
    }
}

struct Workspace(BTreeMap<String, Crate>);

impl Workspace {
    fn load() -> Self {
        let metadata = cargo("metadata --no-deps --format-version=1");
        let metadata: Value = serde_json::from_str(&metadata).expect("cargo metadata is JSON");
        let name = |value: &Value| value["name"].as_str().expect("a name").to_owned();
        let mut crates = BTreeMap::new();
        for package in metadata["packages"].as_array().expect("packages") {
            let manifest = Path::new(package["manifest_path"].as_str().expect("a manifest"));
            let folder = manifest.parent().unwrap().strip_prefix(root()).unwrap().to_owned();
            let dependencies = package["dependencies"].as_array().expect("dependencies");
            let dependencies = dependencies.iter().map(name).collect();
            crates.insert(name(package), Crate { folder, dependencies });
        }
        Self(crates)
    }

    /// The other crates of the workspace that `name` depends on, directly or not.
    fn used_by(&self, name: &str) -> BTreeSet<&str> {
        let mut found = BTreeSet::new();
        let mut pending = vec![name];
        while let Some(user) = pending.pop() {
            for used in &self.0[user].dependencies {
                if used != name && self.0.contains_key(used) && found.insert(used.as_str()) {
                    pending.push(used);
                }
            }
        }
        found
    }

    /// The crates, except for test crates, that satisfy `condition`.
    fn select(&self, condition: impl Fn(&str, &Crate) -> bool) -> Vec<&str> {
        let selected = self.0.iter().filter(|(name, package)| {
            !package.folder.starts_with("chaos-tests") && condition(name, package)
        });
        selected.map(|(name, _)| name.as_str()).collect()
    }

    /// The crates, except for test crates, that depend on `used`, directly or not.
    fn users_of(&self, used: &str) -> Vec<&str> {
        self.select(|name, _| self.used_by(name).contains(used))
    }

    #[track_caller]
    fn assert_uses_only(&self, name: &str, allowed: &[&str]) {
        let mut others = self.used_by(name);
        others.retain(|used| !allowed.contains(used));
        assert!(others.is_empty(), "{name} may not depend on {others:?}");
    }
}

/// In particular, a change to the planner rebuilds neither the engine nor the transport.
#[test]
fn no_crate_uses_a_higher_layer() {
    let Workspace(crates) = Workspace::load();
    for (name, package) in &crates {
        let layer = package.layer();
        for used in &package.dependencies {
            let is_higher = crates.get(used).is_some_and(|used| used.layer() > layer);
            assert!(!is_higher, "{name} may not use {used}, which is in a higher layer");
        }
    }
}

#[test]
fn only_the_engine_and_its_workers_depend_on_libtorch() {
    let workspace = Workspace::load();
    let direct = workspace.select(|_, package| {
        package.dependencies.contains("tch") || package.dependencies.contains("torch-sys")
    });
    let allowed = ["engine", "own-model", "worker"];
    assert!(direct.iter().all(|name| allowed.contains(name)), "{direct:?}");
    let indirect = workspace.users_of("engine");
    let allowed = ["examples", "own-model", "worker"];
    assert!(indirect.iter().all(|name| allowed.contains(name)), "{indirect:?}");
}

#[test]
fn nothing_depends_on_the_command_line() {
    assert_eq!(Workspace::load().users_of("elastic"), [""; 0]);
}

#[test]
fn the_planner_depends_on_no_crate_with_io() {
    Workspace::load().assert_uses_only("job", &["job-types", "layouts", "settings"]);
}

#[test]
fn the_settings_are_below_the_planner_and_the_engine_and_use_no_library_with_io() {
    let workspace = Workspace::load();
    workspace.assert_uses_only("settings", &["job-types", "layouts"]);
    let pure =
        "anyhow hex job-types layouts proptest serde serde_json sha2 shlex strsim thiserror toml";
    assert_eq!(
        Vec::from_iter(&workspace.0["settings"].dependencies),
        Vec::from_iter(pure.split(' '))
    );
    for user in ["job", "actors", "engine", "worker"] {
        assert!(workspace.0[user].dependencies.contains("settings"), "{user}");
    }
}

#[test]
fn logs_and_checkpoints_know_nothing_of_jobs() {
    let workspace = Workspace::load();
    workspace.assert_uses_only("appender", &[]);
    workspace.assert_uses_only("dcp", &["appender"]);
}

#[test]
fn the_control_plane_and_its_simulator_depend_on_no_training_code() {
    let workspace = Workspace::load();
    let mut allowed =
        vec!["appender", "dcp", "job", "job-types", "layouts", "settings", "transport"];
    workspace.assert_uses_only("actors", &allowed);
    allowed.push("actors");
    workspace.assert_uses_only("world", &allowed);
}

#[test]
fn common_is_a_leaf() {
    Workspace::load().assert_uses_only("common", &["appender", "job-types"]);
}

#[test]
fn hub_depends_on_neither_the_control_plane_nor_the_transport() {
    let allowed = ["appender", "common", "datasets", "dcp", "job-types", "layouts"];
    Workspace::load().assert_uses_only("hub", &allowed);
}

#[test]
fn examples_use_no_internal_crate() {
    let Workspace(crates) = Workspace::load();
    let public = ["dcp", "engine", "job-types", "transport", "worker"];
    for (name, package) in
        crates.iter().filter(|(_, package)| package.folder.starts_with("examples"))
    {
        for used in package.dependencies.iter().filter(|used| crates.contains_key(*used)) {
            assert!(public.contains(&used.as_str()), "{name} may not use {used}");
        }
    }
}
