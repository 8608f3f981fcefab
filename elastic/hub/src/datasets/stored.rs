//! Version 1 of the rules that select the files of a Hugging Face dataset (`select.rs` is the
//! current one). Jobs that began with it must resume on the same files, so do not change it.

use anyhow::{Context, Result, anyhow, bail, ensure};
use common::error::describe;
use glob::{MatchOptions, Pattern};
use yaml_rust2::Yaml;

use super::{
    Wanted, card, choices, current_selection, listed,
    patterns::{NO_DATA, by_name},
    read_listed,
    select::Selection,
};
use crate::{download::Dataset, yaml};

/// The extensions of data files. If several are equally common, the earliest here wins.
const FORMATS: [&str; 7] = ["parquet", "jsonl", "json", "csv", "tsv", "arrow", "txt"];
const COMPRESSIONS: [&str; 4] = [".gz", ".zst", ".zstd", ".xz"];
const METADATA: [&str; 5] =
    ["config.json", "dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json"];

/// What these rules select, with a warning if a new job would get other files.
pub(super) fn selection(wanted: &Wanted, dataset: &Dataset) -> Result<Selection> {
    let siblings = dataset.siblings();
    let readme = read_listed(dataset, &siblings, card::README)?;
    let trained = choose(wanted, &siblings, &String::from_utf8_lossy(&readme))?;
    let current = current_selection(wanted, dataset).ok().map(|(_, current)| current);
    let mut selection = Selection { trained, ..Selection::default() };
    if let Some(current) = current.filter(|current| current.trained != selection.trained) {
        selection.warnings.push(format!(
            "this job keeps the files that it began with, but a new job would train on {}",
            listed(&current.trained)
        ));
    }
    Ok(selection)
}

/// The index of a file's extension in [`FORMATS`].
fn format(name: &str) -> Option<usize> {
    let plain = COMPRESSIONS.iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name);
    let (_, extension) = plain.rsplit_once('.')?;
    FORMATS.iter().position(|known| *known == extension)
}

/// Selects and sorts the `wanted` files among those `listed`. `card` is the text of the README.
pub(super) fn choose(wanted: &Wanted, listed: &[String], card: &str) -> Result<Vec<String>> {
    let is_data = |path: &&String| {
        let is_hidden = path.split('/').any(|part| part.starts_with('.') || part.starts_with("__"));
        let name = path.rsplit('/').next().unwrap_or_default();
        format(name).is_some() && !is_hidden && !METADATA.contains(&name)
    };
    let data = Vec::from_iter(listed.iter().filter(is_data));
    let split = wanted.split.unwrap_or("train");
    ensure!(!data.is_empty(), NO_DATA);
    let mut chosen = match wanted.files {
        Some(files) => matching(&data, &[files, &format!("{}/**/*", files.trim_end_matches('/'))])?,
        None => {
            let config = configuration(card, wanted.config)?;
            let folder =
                config["data_dir"].as_str().map(|it| format!("{}/", it.trim_end_matches('/')));
            let folder = folder.unwrap_or_default();
            match patterns(&config["data_files"], split)? {
                Some(all) => {
                    let all = Vec::from_iter(all.iter().map(|it| format!("{folder}{it}")));
                    matching(&data, &Vec::from_iter(all.iter().map(String::as_str)))?
                }
                None => {
                    by_name(data.into_iter().filter(|it| it.starts_with(&folder)).collect(), split)?
                }
            }
        }
    };
    // A repository may hold the same records in several formats.
    let count = |kind| chosen.iter().filter(|it| format(it) == Some(kind)).count();
    let most_common = (0..FORMATS.len()).rev().max_by_key(|kind| count(*kind));
    chosen.retain(|it| wanted.files.is_some() || format(it) == most_common);
    chosen.sort();
    ensure!(!chosen.is_empty(), "none of its data files matches");
    Ok(chosen.into_iter().cloned().collect())
}

/// An entry of the card's `configs`; null if it has none.
fn configuration(card: &str, wanted: Option<&str>) -> Result<Yaml> {
    let header = card.strip_prefix("---").and_then(|rest| Some(rest.split_once("\n---")?.0));
    // The other sections can be far larger, and are not needed.
    let lines = header.unwrap_or_default().lines().skip_while(|line| !line.starts_with("configs:"));
    let section = lines
        .enumerate()
        .take_while(|(at, line)| *at == 0 || !line.starts_with(char::is_alphabetic));
    let section = Vec::from_iter(section.map(|(_, line)| line)).join("\n");
    let parsed = if section.is_empty() { Ok(Yaml::Null) } else { yaml::load(&section) };
    let parsed = parsed.map_err(|error| {
        anyhow!("README.md: {}: name the files, as in /data/*.parquet", describe(error))
    })?;
    let all = parsed["configs"].as_vec().cloned().unwrap_or_default();
    let name = |config: &Yaml| text(&config["config_name"]).unwrap_or_default();
    let is_wanted = |config: &&Yaml| match wanted {
        Some(wanted) => name(config) == wanted,
        None => {
            all.len() == 1 || name(config) == "default" || config["default"].as_bool() == Some(true)
        }
    };
    match all.iter().find(is_wanted) {
        Some(config) => Ok(config.clone()),
        None if all.is_empty() && wanted.is_none_or(|it| it == "default") => Ok(Yaml::Null),
        None if all.is_empty() => bail!("it has no configurations: leave out #CONFIG"),
        None => bail!(choices("configurations", "#", all.iter().map(name))),
    }
}

/// The patterns of a split, if the configuration has `data_files`.
fn patterns(files: &Yaml, split: &str) -> Result<Option<Vec<String>>> {
    let texts = |it: &Yaml| match it.as_vec() {
        Some(all) => all.iter().filter_map(text).collect(),
        None => Vec::from_iter(text(it)),
    };
    let entries = files.as_vec().into_iter().flatten();
    let mut splits =
        Vec::from_iter(entries.filter_map(|it| Some((text(&it["split"])?, texts(&it["path"])))));
    if splits.is_empty() {
        splits.extend(Some(("train".into(), texts(files))).filter(|(_, all)| !all.is_empty()));
    }
    match splits.iter().find(|(name, _)| name == split) {
        None if !splits.is_empty() => {
            bail!(choices("splits", "#CONFIG/", splits.into_iter().map(|it| it.0)))
        }
        found => Ok(found.map(|(_, patterns)| patterns.clone())),
    }
}

fn matching<'a>(data: &[&'a String], patterns: &[&str]) -> Result<Vec<&'a String>> {
    let parse =
        |it: &&str| Pattern::new(it.trim_start_matches("./")).with_context(|| format!("{it:?}"));
    let patterns = patterns.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
    let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
    let matches = |path: &&String| patterns.iter().any(|it| it.matches_with(path, options));
    Ok(data.iter().copied().filter(matches).collect())
}

fn text(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Integer(number) => Some(number.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CARD: &str = "---\nlicense: mit\nconfigs:\n- config_name: en\n  data_files:\n  - split: train\n    \
        path: en/a.*.json.gz\n  - split: other\n    path: [en/b.json.gz]\n- config_name: 2024\n  \
        data_files: \"new/**/*\"\n- config_name: de\n  data_dir: de\ntags:\n- x\n---\nText";

    fn chosen(part: &str, listed: &str, card: &str) -> Result<String> {
        let (name, listed) =
            (format!("a/b{part}"), Vec::from_iter(listed.split(' ').map(String::from)));
        choose(&Wanted::parse(&name).unwrap(), &listed, card).map(|files| files.join(" "))
    }

    #[test]
    fn the_card_names_the_files() {
        let all = "README.md en/a.1.json.gz en/a.0.json.gz en/b.json.gz new/x/y.csv de/train.txt de/dev.txt";
        for (part, files) in [
            ("#en", "en/a.0.json.gz en/a.1.json.gz"),
            ("#en/other", "en/b.json.gz"),
            ("#2024", "new/x/y.csv"),
            ("#de", "de/train.txt"),
            ("/de", "de/dev.txt de/train.txt"),
            ("/en/a.0*", "en/a.0.json.gz"),
        ] {
            assert_eq!(chosen(part, all, CARD).unwrap(), files);
        }
        let error = |part| describe(chosen(part, all, CARD).unwrap_err());
        assert!(error("").ends_with("en, 2024, de: choose one by appending it, as in #en"));
        assert!(error("#en/test").contains("train, other"));
    }

    #[test]
    fn without_a_card_the_names_tell_the_split() {
        assert_eq!(chosen("", "a.json dataset_infos.json .x/b.json", "").unwrap(), "a.json");
        let split = "data/test-0.parquet data/train-0.parquet train.csv contest.parquet";
        assert_eq!(chosen("", split, "").unwrap(), "data/train-0.parquet");
        assert_eq!(chosen("#/test", split, "").unwrap(), "data/test-0.parquet");
        assert!(describe(chosen("", "load.py", "").unwrap_err()).contains("loading scripts"));
    }
}
