//! Reads a YAML file as dotted keys, within limits on its size.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use settings::value::{Field, Value};
use yaml_rust2::Yaml;

use super::plain;

const KEY_BYTES: usize = 256;

/// The scalars by dotted key. Null is [`Value::Unset`].
pub(super) fn read(text: &str) -> Result<BTreeMap<String, Value>> {
    let mut keys = BTreeMap::new();
    flatten("", &hub::yaml::load(text)?, &mut keys)?;
    Ok(keys)
}

fn flatten(key: &str, yaml: &Yaml, keys: &mut BTreeMap<String, Value>) -> Result<()> {
    ensure!(key.len() <= KEY_BYTES, "the key {key:.40}… is longer than {KEY_BYTES} bytes");
    let child = |name: &str| if key.is_empty() { name.into() } else { format!("{key}.{name}") };
    match yaml {
        Yaml::Hash(map) => {
            for (name, value) in entries(map) {
                flatten(&child(&plain(&scalar(name))), value, keys)?;
            }
        }
        Yaml::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                flatten(&child(&index.to_string()), item, keys)?;
            }
        }
        Yaml::BadValue => bail!("{key} has a value that does not fit its tag"),
        value => drop(keys.insert(key.into(), scalar(value))),
    }
    Ok(())
}

/// A map's entries, including those that it merges with `<<`. Its own take precedence.
fn entries(map: &yaml_rust2::yaml::Hash) -> BTreeMap<&Yaml, &Yaml> {
    let (mut all, merge) = (BTreeMap::from_iter(map), Yaml::String("<<".into()));
    let Some(merged) = map.get(&merge) else { return all };
    all.retain(|name, _| **name != merge);
    let merged = merged.as_vec().map_or(std::slice::from_ref(merged), Vec::as_slice);
    for (name, value) in merged.iter().filter_map(Yaml::as_hash).flat_map(entries) {
        all.entry(name).or_insert(value);
    }
    all
}

fn scalar(yaml: &Yaml) -> Value {
    match yaml {
        Yaml::Boolean(value) => Value::Bool(*value),
        Yaml::Integer(value) => Value::Integer(*value),
        Yaml::Real(_) => yaml.as_f64().map_or(Value::Unset, Value::Real),
        // Accelerate and LitGPT read YAML 1.1, with more spellings of booleans and numbers.
        Yaml::String(text) => match text.to_lowercase().as_str() {
            "yes" | "on" | "true" => Value::Bool(true),
            "no" | "off" | "false" => Value::Bool(false),
            _ => text.replace('_', "").parse().map_or_else(|_| text.to_value(), Value::Integer),
        },
        _ => Value::Unset,
    }
}

#[cfg(test)]
mod tests {
    use common::error::describe;

    use super::*;

    #[test]
    fn a_file_beyond_a_limit_is_refused_with_that_limit() {
        let chain = |first: &str, copies: usize, links: usize| {
            let link = |n| format!("a{}: &a{0} [{}]\n", n + 1, format!("*a{n},").repeat(copies));
            format!("a0: &a0 {first}\n{}", String::from_iter((0..links).map(link)))
        };
        for (text, limit) in [
            (chain("1", 9, 10), "10000 values"),
            (chain(&"x".repeat(100_000), 9, 2), "1048576 bytes"),
            (chain("1", 1, 40), "32 levels"),
            (format!("a:\n{}1", "- ".repeat(100_000)), "32 levels"),
            (format!("a: {}{}", "[".repeat(200), "]".repeat(200)), "32 levels"),
            (format!("{}: 1", "k".repeat(300)), "256 bytes"),
            ("#".repeat(2 << 20), "1048576 bytes"),
        ] {
            let error = describe(read(&text).unwrap_err());
            assert!(error.contains(limit), "{text:.80}: {error}");
        }
    }

    #[test]
    fn merged_maps_fill_in_missing_keys() {
        let merged = read("a: &a {x: 1, y: 1}\nb: &b {y: 2, z: 2}\nc: {x: 3, <<: [*a, *b]}\n---\n");
        let expected = read("a: {x: 1, y: 1}\nb: {y: 2, z: 2}\nc: {x: 3, y: 1, z: 2}");
        assert_eq!(merged.unwrap(), expected.unwrap());
    }
}
