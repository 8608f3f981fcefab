//! A recipe of torchtitan 0.4.0. It is Python, so the installed torchtitan evaluates it.

use std::{
    collections::BTreeMap,
    process::{Command, Stdio},
};

use anyhow::{Result, anyhow, bail};
use layouts::model::Family;

use super::Import;
use crate::{python, stages::torchtitan::SCHEDULES};

/// The advice for a user who passes a recipe where a configuration file is expected.
pub const RECIPE_ADVICE: &str = "convert a recipe of torchtitan 0.4.0 with `elastic config import \
                                 MODULE:FUNCTION` or `FILE.py:FUNCTION`";

/// What `dump_recipe.py` prints.
#[derive(serde::Deserialize)]
enum Answer {
    /// Our keys with their values, and the recipe's settings that were skipped.
    Ok(BTreeMap<String, String>, Vec<String>),
    Err(String),
}

pub(super) fn convert(module: &str, function: &str) -> Result<(String, Vec<String>)> {
    let python = python();
    let output = Command::new(&python)
        .args(["-c", include_str!("dump_recipe.py"), module, function])
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| {
            anyhow!("cannot start {}: {error}: set ELASTIC_PYTHON", python.display())
        })?;
    let (keys, skipped) = match serde_json::from_slice(&output.stdout) {
        Ok(Answer::Ok(keys, skipped)) => (keys, skipped),
        Ok(Answer::Err(message)) => bail!(message),
        Err(_) => bail!("Python could not evaluate the recipe ({})", output.status),
    };
    let mut import = Import { skipped, ..Import::default() };
    for (key, value) in &keys {
        // Replace a pipeline schedule that is not implemented with the nearest one that is.
        let schedule = SCHEDULES.iter().find(|it| key.ends_with("_schedule") && it.0 == value);
        import.set(key, schedule.map_or(value.as_str(), |&(_, nearest)| nearest))?;
    }
    if let Some(flavor) = flavor(&import) {
        import.set("model.flavor", flavor)?;
    }
    Ok((import.toml("torchtitan 0.4.0"), import.skipped))
}

/// The flavor only names the model in logs, because the recipe sets every size.
fn flavor(import: &Import) -> Option<&'static str> {
    let family = Family::named(&import.get::<String>("model.name")?).ok()?;
    let sizes = ["model.dim", "model.n_layers"].map(|key| Some(import.get::<u32>(key)? as usize));
    family.flavors.iter().copied().find(|flavor| {
        layouts::model::find(family.name, flavor)
            .is_ok_and(|it| [it.dim, it.n_layers].map(Some) == sizes)
    })
}
