//! Whether a pipeline can work with the nodes that its job begins with.

use anyhow::{Result, bail};
use settings::Config;

/// Checks that every stage of a pipeline on so many nodes has a micro-batch to work on.
pub fn check_pipelines(config: &Config, nodes: u32) -> Result<()> {
    let parallel = config.parallel();
    if parallel.stages() == 1 {
        return Ok(());
    }
    // What is too little for one whole pipeline is refused before there is one.
    let whole = parallel.stages() * parallel.team();
    let ranks = nodes.saturating_mul(config.elastic.nproc_per_node).max(whole);
    let Some(mesh) = parallel.fit(config.sharding(), ranks, config.micro_batches()) else {
        return Ok(());
    };
    let run = config.cost(mesh)?;
    let (stages, each) = (mesh.stages, run.micro_batches / mesh.degree());
    if each >= stages {
        return Ok(());
    }
    let sequences =
        |micro_batches: u32| u64::from(micro_batches) * u64::from(config.micro_batch_size());
    bail!(
        "training.global_batch_size = {} gives each pipeline {each} of the {stages} \
         micro-batches that its stages need, so the pipeline bubble would be {:.0} %: set it \
         to {} or more, or lower parallelism.pipeline_parallel_degree",
        sequences(run.micro_batches),
        100.0 * run.bubble(mesh),
        sequences(parallel.micro_batches(mesh)),
    )
}

#[cfg(test)]
mod tests {
    use common::error::describe;

    use super::*;
    use crate::load;

    fn config(arguments: &[&str]) -> Config {
        let arguments: Vec<_> = arguments.iter().map(ToString::to_string).collect();
        load(None, &arguments).unwrap_or_else(|error| panic!("{error}"))
    }

    #[test]
    fn pipelines_without_enough_micro_batches_are_refused_with_the_numbers() {
        let with = |batch: &str, nodes| {
            let batch = format!("--training.global_batch_size={batch}");
            check_pipelines(&config(&[&batch, "--parallelism.pipeline_parallel_degree=2"]), nodes)
                .map_err(describe)
        };
        // Two pipelines of two stages, with 8 sequences in a micro-batch.
        assert_eq!(with("32", 4), Ok(()));
        assert_eq!(with("-1", 4), Ok(()));
        assert_eq!(
            with("16", 4).unwrap_err(),
            "training.global_batch_size = 16 gives each pipeline 1 of the 2 micro-batches that \
             its stages need, so the pipeline bubble would be 50 %: set it to 32 or more, or \
             lower parallelism.pipeline_parallel_degree"
        );
        // One node makes no pipeline yet.
        assert!(with("8", 1).is_err());
        assert_eq!(with("16", 1), Ok(()));
    }
}
