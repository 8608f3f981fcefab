//! Rules between keys, one clear line each.

use crate::{Config, schema::Reduction};

impl Config {
    /// The rules that it breaks. The start-up adds those that need other tools' formats.
    #[must_use]
    pub fn conflicts(&self) -> Vec<String> {
        conflicts(self)
    }
}

fn conflicts(config: &Config) -> Vec<String> {
    let mut broken = Vec::new();
    let mut rule = |holds: bool, text: String| {
        if !holds {
            broken.push(text);
        }
    };

    let Config { training, lr_scheduler, elastic, checkpoint, .. } = config;
    rule(
        elastic.min_nodes <= elastic.max_nodes,
        format!(
            "elastic.min_nodes = {} is more than elastic.max_nodes = {}",
            elastic.min_nodes, elastic.max_nodes
        ),
    );
    rule(
        elastic.reduction == Reduction::Ordered
            || [0, Config::default().elastic.sdc_check_interval]
                .contains(&elastic.sdc_check_interval),
        format!(
            "elastic.sdc_check_interval = {} compares bits, which elastic.reduction = \"fast\" does \
             not reproduce: use \"ordered\", or set it to 0",
            elastic.sdc_check_interval
        ),
    );
    if let Ok(global) = u64::try_from(training.global_batch_size) {
        let local = u64::from(training.local_batch_size);
        rule(
            global % local == 0,
            format!(
                "training.global_batch_size = {global} is not a multiple of \
                 training.local_batch_size = {local}: the nearest is {}",
                global.div_ceil(local) * local
            ),
        );
        rule(
            global / local <= MAX_MICRO_BATCHES,
            format!(
                "training.global_batch_size = {global} is {} micro-batches of \
                 training.local_batch_size = {local}: at most {MAX_MICRO_BATCHES} are possible",
                global / local
            ),
        );
    }
    if let Some(total) = lr_scheduler.total_steps {
        rule(
            total >= training.steps,
            format!(
                "lr_scheduler.total_steps = {total} ends before training.steps = {}: \
                 raise it, or leave it unset",
                training.steps
            ),
        );
    }
    rule(
        checkpoint.initial_load_model_only || !checkpoint.initial_load_in_hf,
        "checkpoint.initial_load_in_hf needs checkpoint.initial_load_model_only = true, because \
         a Hugging Face model has no optimizer state"
            .into(),
    );
    rule(
        !checkpoint.initial_load_in_hf
            || checkpoint.initial_load_path.is_some()
            || config.model.revision.is_some()
            || config.model.hf_assets_path.is_some(),
        "checkpoint.initial_load_in_hf needs the model's folder in checkpoint.initial_load_path \
         or model.hf_assets_path"
            .into(),
    );
    let saves = [
        ("create_seed_checkpoint", checkpoint.create_seed_checkpoint),
        ("last_save_in_hf", checkpoint.last_save_in_hf),
        ("last_save_in_litgpt", checkpoint.last_save_in_litgpt),
        ("permanent_interval", checkpoint.permanent_interval.is_some()),
        ("command", checkpoint.command.is_some()),
    ];
    for (key, _) in saves.into_iter().filter(|(_, asked)| *asked && !checkpoint.enable) {
        rule(false, format!("checkpoint.{key} needs checkpoint.enable = true"));
    }
    rule(
        training.epochs.is_none()
            || training.global_batch_size > 0
            || config.sft.examples_per_step.is_some(),
        "training.epochs needs training.global_batch_size, to compute the number of steps".into(),
    );
    broken.extend(config.check_recipe().err().map(describe));
    if !config.is_script() {
        broken.extend(of_model(config));
        broken.extend(config.check_precision().err().map(describe));
    }
    broken.extend(config.check_checkpoint_keys().err().map(describe));
    if let Err(inconsistent) = config.timeouts() {
        broken.push(format!(
            "elastic.failure_budget_ms = {} with elastic.step_timeout_s = {}: {inconsistent}",
            elastic.failure_budget_ms, elastic.step_timeout_s
        ));
    }
    broken
}

/// The rules that the model breaks, or that break with it.
fn of_model(config: &Config) -> Vec<String> {
    let Config { training, checkpoint, parallelism, .. } = config;
    if !config.is_foreign() && config.model.footprint.is_some() {
        let name = &config.model.name.0;
        return vec![format!(
            "model.footprint is only for custom models: leave it unset for {name}"
        )];
    }
    if config.is_foreign() && (checkpoint.initial_load_in_hf || checkpoint.last_save_in_hf) {
        let name = &config.model.name.0;
        return vec![format!(
            "checkpoint.initial_load_in_hf and last_save_in_hf: the model {name} has no mapping \
             to Hugging Face parameter names"
        )];
    }
    let model = match config.footprint() {
        Ok(model) => model,
        // Its program was not asked yet.
        Err(_) if config.custom_worker().is_some() => return vec![],
        Err(impossible) => return vec![describe(impossible)],
    };
    let vocab_size = model.facts.vocab_size;
    if let Some(id) = config.model.padding_idx.filter(|id| *id as usize >= vocab_size) {
        return vec![format!(
            "model.padding_idx = {id} must be below model.vocab_size = {vocab_size}"
        )];
    }
    if let Err(why) = config.check_experts().and_then(|()| config.check_architecture()) {
        return vec![describe(why)];
    }
    let spread = config.parallel().check(config.sharding());
    let (tensor, context) =
        (parallelism.tensor_parallel_degree, parallelism.context_parallel_degree);
    let divided = model.check(tensor, context, training.seq_len);
    let named = config.parts().map(drop).map_err(describe);
    let told = [spread, divided, named].into_iter().filter_map(Result::err);
    told.map(|why| format!("parallelism: {why}")).collect()
}

fn describe(error: anyhow::Error) -> String {
    format!("{error:#}")
}

/// Micro-batches of a step: the reduction tree and the ballots stay small.
const MAX_MICRO_BATCHES: u64 = 1 << 16;
