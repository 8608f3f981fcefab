//! Reads the user's file and flags.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    path::{Path, PathBuf},
};

use common::text::decode;
use settings::{
    Config, ConfigError, Key, Origin, Problem, SCRIPT,
    read::{Assigned, Assignment, arguments, assign_all, parse},
    value::Value,
};

use super::{Context, torchtitan};
use crate::{Resolved, home::expand_home};

pub(super) fn read(
    file: Option<&Path>,
    overrides: &[String],
    context: Context,
) -> Result<Resolved, ConfigError> {
    let mut flags = arguments(overrides)?;
    drop_replaced_arguments(&mut flags);
    let of_torchtitan = take_config_file(&mut flags);
    let mut files = file.into_iter().chain(of_torchtitan.iter().map(PathBuf::as_path));
    let file = files.next().map(|path| as_file(path).map_or_else(|| read_file(path), Ok));
    let layers = [file.transpose()?.unwrap_or_default(), flags];
    if let Some(second) = files.next() {
        let why =
            format!("--job.config_file {}: give only one configuration file", second.display());
        return Err(Problem::Conflict(why).into());
    }
    if context.trains {
        check_dataset_name(&layers)?;
    }
    let mut resolved = match of_torchtitan.first() {
        Some(path) => torchtitan::resolve(path, layers, context)?,
        None => assign(&layers)?,
    };
    resolved.is_fresh = context.fresh;
    resolved.given = set_keys(&resolved);
    Ok(resolved)
}

/// Applies layers of assignments, weakest first.
pub(crate) fn assign(layers: &[Vec<Assignment>]) -> Result<Resolved, ConfigError> {
    let Assigned { config, origins, empty_sections, notes } = assign_all(layers)?;
    let mut resolved = Resolved { config, origins, empty_sections, notes, ..Resolved::default() };
    resolved.expand_home();
    Ok(resolved)
}

/// The keys that have an origin, or to which a torchtitan file has given another value.
fn set_keys(Resolved { config, origins, .. }: &Resolved) -> BTreeMap<String, Value> {
    let default = Config::default();
    let set = Key::all().filter(|key| {
        origins.contains_key(&key.full_name()) || (key.get)(config) != (key.get)(&default)
    });
    set.map(|key| (key.full_name(), (key.get)(config))).collect()
}

/// The output folder is first, because it is the base of [`IN_OUTPUT_FOLDER`].
const PATHS: [&str; 9] = [
    "job.dump_folder",
    "job.script",
    "model.hf_assets_path",
    "sft.chat_template",
    "training.dataset_path",
    "training.dataset_cache_folder",
    "checkpoint.initial_load_path",
    "elastic.preemption_notice",
    "elastic.worker_bin",
];
const IN_OUTPUT_FOLDER: [&str; 3] =
    ["checkpoint.folder", "metrics.save_tb_folder", "profiling.save_traces_folder"];

impl Resolved {
    /// The values of a TOML file, without a script, a download or checks across keys.
    pub fn unchecked_file(file: &Path) -> Result<Config, ConfigError> {
        Ok(assign(&[read_file(file)?])?.config)
    }

    /// The values of a TOML file and of flags, without a script, a download or checks across keys.
    #[must_use]
    pub fn unchecked(file: Option<&Path>, overrides: &[String]) -> Option<Config> {
        let flags = arguments(overrides).ok()?;
        let of_file = file.and_then(|file| read_file(file).ok()).unwrap_or_default();
        Some(assign(&[of_file, flags.clone()]).or_else(|_| assign(&[flags])).ok()?.config)
    }

    /// A stored configuration stays as it is, because its paths may be another machine's.
    fn expand_home(&mut self) {
        for name in PATHS.into_iter().chain(IN_OUTPUT_FOLDER) {
            let is_typed = self.origins.get(name).is_some_and(|it| !matches!(it, Origin::Json));
            let Some(key) = Key::find(name).filter(|_| is_typed) else { continue };
            let Value::Text(text) = (key.get)(&self.config) else { continue };
            let is_relative = IN_OUTPUT_FOLDER.contains(&name);
            let base = if is_relative { &self.config.job.dump_folder } else { "" };
            let expanded = expand_parts(Path::new(base), &text);
            (key.set)(&mut self.config, &Value::Text(expanded));
        }
    }
}

/// A path may follow a weight or a prefix, as in `0.7:~/web,0.3:csv:~/code`.
fn expand_parts(base: &Path, text: &str) -> String {
    const SEPARATORS: [char; 2] = [',', ':'];
    let mut expanded = String::new();
    for part in text.split_inclusive(SEPARATORS) {
        let path = part.trim_end_matches(SEPARATORS).trim();
        expanded += &part.replacen(path, &expand_home(base, path).to_string_lossy(), 1);
    }
    expanded
}

/// Keeps each key's last value if a launcher has appended the keys of the fine-tuning script.
fn drop_replaced_arguments(arguments: &mut Vec<Assignment>) {
    if arguments.iter().any(|it| it.key == "job.script" && it.value == Value::Text(SCRIPT.into())) {
        let last = BTreeMap::from_iter(arguments.drain(..).map(|it| (it.key.clone(), it)));
        arguments.extend(last.into_values());
    }
}

fn take_config_file(arguments: &mut Vec<Assignment>) -> Vec<PathBuf> {
    let given = arguments.extract_if(.., |argument| argument.key == "job.config_file");
    let paths = given.filter_map(|argument| match argument.value {
        Value::Text(path) if !path.is_empty() => Some(path.into()),
        _ => None,
    });
    paths.collect()
}

/// A job that names a dataset must not train on whatever is at the default path.
fn check_dataset_name(layers: &[Vec<Assignment>]) -> Result<(), ConfigError> {
    let find = |key: &str| layers.iter().flatten().rfind(|given| given.key == key);
    match (find("training.dataset"), find("training.dataset_path")) {
        (Some(Assignment { value: Value::Text(name), origin, .. }), None) if name != "c4_test" => {
            let hub = if name == "c4" { "allenai/c4#en" } else { "OWNER/NAME" };
            Err(Problem::Conflict(format!(
                "{origin}: training.dataset = {name:?}: datasets are not downloaded by this name; \
                 set training.dataset_path to its files, or add --training.dataset_path \
                 hf://datasets/{hub} to download all of it"
            ))
            .into())
        }
        _ => Ok(()),
    }
}

/// If `path` is a Python script, the equivalent configuration file, which only sets `job.script`.
fn as_file(path: &Path) -> Option<Vec<Assignment>> {
    let text = path.to_str().filter(|path| path.ends_with(".py"))?;
    let (value, origin) = (Value::Text(text.into()), Origin::CommandLine(text.into()));
    Some(vec![Assignment { key: "job.script".into(), value, origin }])
}

/// Reads a TOML file.
pub(crate) fn read_file(file: &Path) -> Result<Vec<Assignment>, ConfigError> {
    if file.extension().is_some_and(|extension| extension == "yaml" || extension == "yml") {
        let text = text(file)?;
        return parse(file, &text).map_err(|_| {
            let name = file.display();
            let why = match axolotl_advice(&text) {
                Some(advice) => format!("{name}: {advice}"),
                None => {
                    format!("{name} is not TOML: convert it with `elastic config import {name}`")
                }
            };
            Problem::Conflict(why).into()
        });
    }
    parse(file, &text(file)?)
}

/// What to do with this YAML file, if it is Axolotl's.
pub(crate) fn axolotl_advice(text: &str) -> Option<&'static str> {
    let advice = "Axolotl files are not read: see \"Coming from TRL or Axolotl\" in the manual";
    text.lines().any(|line| line.starts_with("base_model:")).then_some(advice)
}

/// The text of a configuration file or pipe.
pub(crate) fn text(file: &Path) -> Result<String, ConfigError> {
    read_bounded(file).map_err(|error| {
        Problem::Unreadable { file: file.display().to_string(), why: error.to_string() }.into()
    })
}

/// The path may name an endless device, or a model's weights.
fn read_bounded(file: &Path) -> io::Result<String> {
    const LIMIT: usize = 16 << 20;
    let mut bytes = Vec::new();
    if std::fs::File::open(file)?.take(LIMIT as u64).read_to_end(&mut bytes)? == LIMIT {
        return Err(io::Error::other("it is larger than 16 MiB"));
    }
    decode(&bytes)
}
