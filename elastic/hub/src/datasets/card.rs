//! Reads the `configs` of a Hugging Face dataset card (the YAML header of its README). Each
//! configuration is a named subset of the dataset, and lists the files of its splits.

mod tree;

use anyhow::{Context, Result, anyhow, bail};
use common::{error::describe, text::decode};

use self::tree::Node;
use super::choices;

pub(super) const README: &str = "README.md";
/// An optional file whose `configs` override those in the README.
pub(super) const STANDALONE: &str = ".huggingface.yaml";

/// The keys of a configuration that do not change which records its files give.
const ACCEPTED_KEYS: [&str; 7] =
    ["config_name", "data_dir", "data_files", "default", "description", "features", "version"];

/// The names of splits, each with its glob patterns.
pub(super) type Splits = Vec<(String, Vec<String>)>;

/// The entries of `configs`.
#[derive(Default)]
pub(super) struct Card {
    configs: Vec<Node>,
    /// Set if the README's `configs` are ignored, either here or by `load_dataset`.
    pub(super) warning: Option<String>,
}

/// What a configuration says about its files.
#[derive(Default)]
pub(super) struct Configuration {
    /// `data_dir`: empty, or with a final slash.
    pub(super) folder: String,
    pub(super) files: DataFiles,
    /// The keys that are not applied, such as the separator of CSV files.
    pub(super) ignored: Vec<String>,
}

/// `data_files`. The patterns are relative to `data_dir`.
#[derive(Default)]
pub(super) enum DataFiles {
    #[default]
    Unset,
    Patterns(Vec<String>),
    Splits(Splits),
}

impl Card {
    pub(super) fn parse(readme: &[u8], standalone: &[u8]) -> Result<Self> {
        let failed = |file: &str, error: anyhow::Error| {
            anyhow!("{file}: {}: name the files instead, as in /data/*.parquet", describe(error))
        };
        let text = decode(standalone).map_err(|error| failed(STANDALONE, error.into()))?;
        if let Some(configs) = configs(&text).map_err(|error| failed(STANDALONE, error))? {
            return Ok(Self { configs, warning: None });
        }
        let plain = String::from_utf8_lossy(readme);
        let text = decode(readme).unwrap_or_else(|_| plain.to_string());
        let Some((header, is_exact)) = header(&text) else {
            let has_configs = text.lines().any(|line| line.starts_with("configs:"));
            let warning = has_configs.then(|| {
                format!(
                    "the configs in {README} are ignored, because no header between two --- lines \
                     begins the file"
                )
            });
            return Ok(Self { configs: Vec::new(), warning });
        };
        let configs = configs(header).map_err(|error| failed(README, error))?.unwrap_or_default();
        let is_ignored_by_library = !configs.is_empty() && (!is_exact || text != plain);
        let warning = is_ignored_by_library.then(|| {
            format!(
                "the configs in {README} are used, but load_dataset ignores them: the file has a \
                 byte order mark, or spaces after its first ---"
            )
        });
        Ok(Self { configs, warning })
    }

    pub(super) fn configuration(&self, wanted: Option<&str>) -> Result<Configuration> {
        self.find(wanted)?.map_or_else(|| Ok(Configuration::default()), Configuration::parse)
    }

    /// Whether the card has the `wanted` configuration, valid or not.
    pub(super) fn has(&self, wanted: Option<&str>) -> bool {
        self.find(wanted).is_ok()
    }

    /// Finds the `wanted` configuration, or else the default. `None` if the card has no `configs`.
    fn find(&self, wanted: Option<&str>) -> Result<Option<&Node>> {
        if self.configs.is_empty() {
            if let Some(other) = wanted
                && other != "default"
            {
                bail!(
                    "it has no configurations: leave out #{other}, or for a split, write #/{other}"
                );
            }
            return Ok(None);
        }
        let is_default = |config: &&Node| {
            let is_marked = config.get("default").is_some_and(Node::is_true);
            self.configs.len() == 1 || name(config) == "default" || is_marked
        };
        let wanted = wanted.or_else(|| self.configs.iter().find(is_default).map(name));
        // If two configurations share a name, the last one wins.
        let found = self.configs.iter().rfind(|config| Some(name(config)) == wanted);
        let Some(found) = found else {
            let names = self.configs.iter().map(|config| name(config).to_owned());
            let advice = wanted.map(|other| format!("; for a split, write #/{other}"));
            bail!(choices("configurations", "#", names) + &advice.unwrap_or_default());
        };
        Ok(Some(found))
    }

    /// The configurations that are valid.
    pub(super) fn configurations(&self) -> impl Iterator<Item = Configuration> {
        self.configs.iter().filter_map(|config| Configuration::parse(config).ok())
    }
}

impl Configuration {
    fn parse(config: &Node) -> Result<Self> {
        let folder = config.get("data_dir").and_then(Node::text).unwrap_or_default();
        let parts = folder.split('/').filter(|part| !["", "."].contains(part));
        let files = match config.get("data_files") {
            None => Some(DataFiles::Unset),
            Some(files) => DataFiles::parse(files),
        };
        let files = files.with_context(|| {
            format!(
                "data_files of the configuration {:?} must be patterns, or a list of `split` and \
                 `path`: name the files instead, as in /data/*.parquet",
                name(config)
            )
        })?;
        let ignored =
            config.entries().map(|(key, _)| key).filter(|key| !ACCEPTED_KEYS.contains(key));
        Ok(Self {
            folder: parts.map(|part| format!("{part}/")).collect(),
            files,
            ignored: ignored.map(str::to_owned).collect(),
        })
    }
}

impl DataFiles {
    fn parse(files: &Node) -> Option<Self> {
        if let Some(patterns) = files.texts() {
            return Some(Self::Patterns(patterns));
        }
        // A map with the key `path` is a list entry that lacks its dash, and is refused below.
        if files.items().is_none() && files.get("path").is_none() {
            // `{split: patterns}`, which `load_dataset` accepts as an argument but not in a card.
            let split = |(name, paths): (&str, &Node)| Some((name.to_owned(), paths.texts()?));
            return files.entries().map(split).collect::<Option<_>>().map(Self::Splits);
        }
        let split = |entry: &Node| {
            Some((entry.get("split")?.text()?.to_owned(), entry.get("path")?.texts()?))
        };
        files.items()?.iter().map(split).collect::<Option<_>>().map(Self::Splits)
    }
}

fn name(config: &Node) -> &str {
    config.get("config_name").and_then(Node::text).unwrap_or_default()
}

/// The text between the first two `---` lines, and whether `huggingface_hub` accepts the first.
fn header(readme: &str) -> Option<(&str, bool)> {
    let rest = readme.trim_start().strip_prefix("---")?;
    let body = rest.trim_start_matches([' ', '\t']);
    if !body.starts_with(['\r', '\n']) {
        return None;
    }
    let mut end = 0;
    for line in body.split_inclusive(['\r', '\n']) {
        if line.trim_end() == "---" {
            return Some((&body[..end], body.len() == rest.len()));
        }
        end += line.len();
    }
    None
}

/// The list `configs` of a YAML text, if it has one.
fn configs(yaml: &str) -> Result<Option<Vec<Node>>> {
    if !yaml.contains("configs") {
        return Ok(None);
    }
    // PyYAML accepts some invalid YAML, so after an error, parse only the `configs` section.
    let root = tree::parse(yaml).or_else(|error| {
        let mut lines = yaml.lines().skip_while(|line| !line.starts_with("configs:"));
        let Some(first) = lines.next() else { return Err(error) };
        let rest = lines.take_while(|line| !line.starts_with(char::is_alphabetic));
        tree::parse(&Vec::from_iter([first].into_iter().chain(rest)).join("\n")).map_err(|_| error)
    })?;
    let Some(configs) = root.get("configs") else { return Ok(None) };
    let items = configs.items().context("configs is not a list")?;
    // Cards of datasets with loading scripts only list names.
    let entries = items.iter().filter(|item| item.text().is_none());
    Ok(Some(entries.cloned().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIGS: &str = "configs:\n- config_name: default\n  data_dir: en\n";

    #[track_caller]
    fn check(readme: &str, folder: &str, warns: bool) {
        let card = Card::parse(readme.as_bytes(), b"").unwrap();
        assert_eq!(card.configuration(None).unwrap().folder, folder);
        assert_eq!(card.warning.is_some(), warns);
    }

    #[test]
    fn a_resaved_card_is_read_or_gets_a_warning() {
        check(&format!("\n---\n{CONFIGS}---").replace('\n', "\r"), "en/", false);
        check(&format!("---\ntags: [a\n{CONFIGS}tags: b\n---\n"), "en/", false);
        check(&format!("---\nlicense:\u{a0}mit\n{CONFIGS}---\n"), "en/", false);
        check(&format!("\u{feff}---\n{CONFIGS}---\n"), "en/", true);
        check(&format!("--- \n{CONFIGS}---\n"), "en/", true);
        check(&format!("# Title\n---\n{CONFIGS}---\n"), "", true);
        check("---\na: &a {data_dir: en}\nconfigs:\n- {<<: *a, config_name: b}\n---", "en/", false);
        check("---\nconfigs:\n- en\n- de\n---", "", false);
    }

    #[test]
    fn invalid_configs_are_refused() {
        for (configs, reason) in [
            ("configs: [", "invalid YAML"),
            ("configs:\u{a0}\n- config_name", "no-break space"),
            ("configs: en", "configs is not a list"),
            ("configs:\n- config_name: a\n  data_files: [{train: a.csv}]", "must be patterns"),
        ] {
            let card = Card::parse(format!("---\n{configs}\n---\n").as_bytes(), b"");
            let error = describe(card.and_then(|card| card.configuration(None)).err().unwrap());
            assert!(error.contains(reason), "{error}");
        }
    }
}
