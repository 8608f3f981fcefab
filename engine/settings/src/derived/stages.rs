//! How the blocks of a model are dealt to the stages of its pipelines, also by name
//! (`parallelism.module_fqns_per_model_part`).

use std::cmp::Ordering;

use anyhow::{Context, Result, anyhow, bail};
use layouts::{mesh::Deal, pipeline::Schedule};

use crate::Config;

impl Config {
    /// How blocks are dealt.
    #[must_use]
    pub fn deal(&self) -> Deal {
        let keys = &self.parallelism;
        Deal {
            first: keys.pipeline_parallel_first_stage_less_layers,
            last: keys.pipeline_parallel_last_stage_less_layers,
            // A loaded configuration has no others.
            parts: self.parts().unwrap_or_default(),
        }
    }

    /// Blocks of each part that is named; empty where none is.
    ///
    /// # Errors
    /// One line that says which name is not where it has to be.
    pub(crate) fn parts(&self) -> Result<Vec<u32>> {
        let keys = &self.parallelism;
        let parts = &keys.module_fqns_per_model_part.0;
        if parts.is_empty() {
            return Ok(Vec::new());
        }
        let (stages, count) = (keys.pipeline_parallel_degree, parts.len() as u32);
        let chunks = keys.pipeline_parallel_schedule == Schedule::Interleaved
            && count.is_multiple_of(stages);
        let sizes = if count == stages || chunks {
            sizes(parts, &self.modules()?)
        } else {
            Err(anyhow!(
                "{count} parts for pipeline_parallel_degree = {stages}: list one per stage, or a \
                 multiple of that with Interleaved1F1B"
            ))
        };
        sizes.context("module_fqns_per_model_part")
    }

    /// The modules in the order of the model, each with the unit that it is in.
    fn modules(&self) -> Result<Vec<(usize, String)>> {
        let model = self.footprint()?;
        let blocks = (0..model.layers).map(|block| vec![format!("layers.{block}")]);
        let [first, last] = model.ends;
        let units = [first].into_iter().chain(blocks).chain([last]).enumerate();
        let named =
            |(unit, names): (usize, Vec<String>)| names.into_iter().map(move |name| (unit, name));
        Ok(units.flat_map(named).collect())
    }
}

/// The number of blocks in each part, if the parts are the model.
fn sizes(parts: &[Vec<String>], all: &[(usize, String)]) -> Result<Vec<u32>> {
    let (mut sizes, mut next) = (Vec::new(), 0);
    for (number, part) in (1..).zip(parts) {
        let place = |name: &String| {
            let place = all.iter().position(|(_, known)| known == name);
            place.with_context(|| format!("{name:?}: {}", nearest(name, all)))
        };
        let mut places = part.iter().map(place).collect::<Result<Vec<_>, _>>()?;
        // Within a part, any order will do.
        places.sort_unstable();
        for place in places {
            let name = &all[place].1;
            match place.cmp(&next) {
                Ordering::Equal => next += 1,
                Ordering::Less => bail!("{name} is named twice"),
                Ordering::Greater => bail!("part {number} has {name} before {}", all[next].1),
            }
        }
        if part.is_empty() {
            bail!("part {number} is empty");
        }
        if let Some([(unit, last), (other, first)]) = all.get(next - 1..=next)
            && unit == other
        {
            bail!("{last} and {first} have to be in one part");
        }
        sizes.push(part.iter().filter(|name| name.starts_with("layers.")).count() as u32);
    }
    match all.get(next) {
        Some((_, missing)) => bail!("{missing} is in no part"),
        None => Ok(sizes),
    }
}

/// The names that somebody may have meant.
fn nearest(name: &str, all: &[(usize, String)]) -> String {
    let distance = |known: &&String| strsim::damerau_levenshtein(name, known);
    let found = all.iter().map(|(_, known)| known).min_by_key(distance);
    let found = found.map_or_else(String::new, |known| format!(", did you mean {known}?"));
    format!("the model has no such module{found}")
}
