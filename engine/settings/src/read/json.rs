//! The JSON in which a job stores its configuration, and passes it to its workers.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use super::{Assignment, Origin, resolve};
use crate::{Config, Key, schema::SECTIONS, stored::spelling, value::Value};

type Sections = BTreeMap<String, BTreeMap<String, Value>>;

impl Config {
    /// The configuration of a running job, which was checked when the job began. An agent cannot
    /// refuse it any more, so a key that cannot be read has its default.
    #[must_use]
    pub fn of_job(json: &str) -> Self {
        let mut config = Self::default();
        for given in assignments(serde_json::from_str(json).unwrap_or_default()) {
            if let Some(key) = Key::find(&given.key) {
                _ = config.set(key, &given.value, &given.origin);
            }
        }
        config
    }
}

/// `{"section": {"key": value}}`, with every key, so that no later default can change a job.
impl Serialize for Config {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(SECTIONS.iter().map(|(section, _)| {
            let keys: BTreeMap<_, _> = Key::all()
                .filter(|key| key.section == *section)
                .map(|key| (key.name, spelling(key, (key.get)(self))))
                .collect();
            (section, keys)
        }))
    }
}

/// Through the same checks as a file; keys that are left out have their defaults. Stored jobs rely
/// on those, so a test pins them, and a new job derives other values instead.
impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let given = assignments(Sections::deserialize(deserializer)?).collect();
        Ok(resolve(&[given]).map_err(D::Error::custom)?.config)
    }
}

fn assignments(sections: Sections) -> impl Iterator<Item = Assignment> {
    sections.into_iter().flat_map(|(section, keys)| {
        keys.into_iter().map(move |(name, value)| Assignment {
            key: format!("{section}.{name}"),
            value,
            origin: Origin::Json,
        })
    })
}
