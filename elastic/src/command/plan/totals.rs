//! What a whole job does and needs: its tokens and epochs, its validations, and its checkpoints.

use std::{ops::Range, path::Path};

use datasets::{Mixture, mixture};
use serde::Serialize;
use settings::{Config, schema::ExportDtype};

use super::{
    Input, Planned, Table,
    cluster::{seconds_between_saves, shortest_recovery_interval},
    size, summary,
};
use crate::command::{
    counted, grouped,
    run::start::{disk::RECOVERY_CHECKPOINTS, lengths::Lengths, validation},
};

/// The share of its input that `elastic data prepare` holds out by default.
const USUAL_HELD_OUT: f64 = 0.05;
/// Pretraining gains little from more epochs (Muennighoff et al., arXiv 2305.16264).
const MANY_EPOCHS: f64 = 16.0;

/// The field names are those of `elastic plan --json`. A total is `None` if the steps are unknown.
#[derive(Serialize)]
pub(super) struct Totals {
    pub(super) training_seconds: Option<f64>,
    /// Without a fine-tune's padding, and with it.
    tokens: Option<u64>,
    computed_tokens: Option<u64>,
    datasets: Vec<Dataset>,
    pub(super) validation: Option<Validation>,
    saves: Option<u64>,
    storage_bytes: Option<u64>,
    /// The most checkpoints that exist at once.
    #[serde(skip)]
    kept: u64,
    /// The number of steps whose traffic between nodes equals the job's.
    #[serde(skip)]
    pub(super) traffic_steps: Option<f64>,
}

#[derive(Serialize)]
struct Dataset {
    path: String,
    tokens: u64,
    epochs: f64,
}

#[derive(Clone, Copy, Serialize)]
pub(super) struct Validation {
    count: u64,
    tokens: Option<u64>,
    computed_tokens: Option<u64>,
    pub(super) seconds: Option<f64>,
    pub(super) share: f64,
    /// The numbers of steps that take as long as all validations, and that send as much.
    #[serde(skip)]
    in_steps: [f64; 2],
}

impl Totals {
    /// The totals of a job whose steps take `step_seconds`.
    pub(super) fn of(input: &Input, planned: &Planned, step_seconds: Option<f64>) -> Self {
        let config = &input.config;
        let steps = summary::steps(config);
        let validation =
            steps.and_then(|steps| Validation::of(input, planned, steps, step_seconds));
        let with_validation =
            |index: usize| Some(steps? as f64 + validation.map_or(0.0, |it| it.in_steps[index]));
        let stages = steps.map(|steps| stages(config, planned, 0..steps));
        let sequences = stages.as_ref().map(|all| all.iter().map(|(_, count)| count).sum::<f64>());
        let [tokens, computed_tokens] = tokens(config, sequences, planned.lengths.as_ref());
        let saves = steps.map(|steps| saves(config, steps, step_seconds));
        let (kept, storage) = storage(config, planned, saves.unwrap_or(u64::MAX), step_seconds);
        Self {
            training_seconds: with_validation(0).zip(step_seconds).map(|(all, each)| all * each),
            tokens,
            computed_tokens,
            datasets: steps.and_then(|steps| datasets(input, planned, steps)).unwrap_or_default(),
            validation,
            saves,
            storage_bytes: (config.checkpoint.enable && kept < u64::MAX).then_some(storage as u64),
            kept,
            traffic_steps: with_validation(1),
        }
    }

    /// Adds the rows that do not depend on the number of nodes.
    pub(super) fn add_rows(&self, table: &mut Table) {
        self.tokens.inspect(|tokens| table.row("tokens", grouped(*tokens)));
        for (index, Dataset { path, tokens, epochs }) in self.datasets.iter().enumerate() {
            let (epochs, tokens) = (super::cost::amount(*epochs), grouped(*tokens));
            let name = if index == 0 { "epochs" } else { "" };
            table.row(name, format!("{epochs} of {path}, which has {tokens} tokens"));
        }
        if let Some(bytes) = self.storage_bytes {
            let (bytes, kept) = (size(bytes as f64), self.kept);
            table.row("checkpoints kept", format!("up to {kept} at once, in {bytes} of storage"));
        }
    }

    /// Warns of data that is repeated very often, unless the job asks for that.
    pub(super) fn epochs_warning(&self, config: &Config) -> Option<String> {
        let most = self.datasets.iter().max_by(|a, b| a.epochs.total_cmp(&b.epochs))?;
        (most.epochs > MANY_EPOCHS && config.training.epochs.is_none() && !config.is_script()).then(
            || {
                format!(
                    "the job reads {} about {} times: add data, or lower training.steps",
                    most.path,
                    grouped(most.epochs.round() as u64)
                )
            },
        )
    }
}

impl Validation {
    /// `None` if the job does not validate, or only its script knows on how much.
    fn of(input: &Input, planned: &Planned, steps: u64, step_seconds: Option<f64>) -> Option<Self> {
        let (config, layout) = (&input.config, &planned.layout);
        if !config.validation.enable || steps == 0 || is_left_to_script(config) {
            return None;
        }
        let run = &planned.costs.model.run;
        let batch = f64::from(run.micro_batches) * f64::from(config.micro_batch_size());
        let held_out =
            read_held_out(input).unwrap_or_else(|| assumed_held_out(config, steps as f64 * batch));
        let micro_batches = validation::micro_batches(config, held_out);
        let recomputes = layout.recomputes || config.script_work().is_some_and(|it| it.recomputes);
        let count =
            (steps - 1) / config.validation.freq + 1 + u64::from(config.validation.on_start);
        let rounds = count as f64 * micro_batches.div_ceil(layout.mesh.degree().into()) as f64;
        let (turns, passes) = (run.turns(layout.mesh), validation::passes(config, recomputes));
        let each = match planned.step() {
            Some(step) => layout.validation_seconds(planned.speeds, turns, passes) / step.total(),
            None => 1.0 / (f64::from(turns) * passes),
        };
        let sequences = count as f64 * micro_batches as f64 * f64::from(config.micro_batch_size());
        let [tokens, computed_tokens] =
            tokens(config, Some(sequences), input.data.held_out.as_ref());
        Some(Self {
            count,
            tokens,
            computed_tokens,
            seconds: step_seconds.map(|step| rounds * each * step),
            share: rounds * each / (rounds * each + steps as f64),
            in_steps: [rounds * each, rounds * layout.validation_traffic()],
        })
    }

    pub(super) fn describe(&self) -> String {
        let time = self.seconds.map(|seconds| format!(", {}", summary::duration(seconds)));
        let count = counted(self.count as usize, "validation");
        format!("{:.1}%{} in {count}", 100.0 * self.share, time.unwrap_or_default())
    }
}

/// What the time of validation rests on, if the data does not tell it.
pub(super) fn assumption(input: &Input) -> Option<String> {
    let config = &input.config;
    if !config.validation.enable || read_held_out(input).is_some() {
        return None;
    }
    match is_left_to_script(config) {
        true => Some("that the script's validation takes no time".into()),
        false => (config.validation.steps < 0).then(|| {
            let percent = 100.0 * held_out_fraction(config);
            format!("that {percent}% of the data is held out, and the job reads all the rest")
        }),
    }
}

fn is_left_to_script(config: &Config) -> bool {
    config.is_script() && config.script_work().is_none()
}

fn one_in(input: &Input) -> u64 {
    input.data.lengths.as_ref().and_then(|lengths| lengths.sampling).map_or(1, u64::from)
}

fn read_held_out(input: &Input) -> Option<u64> {
    if let Some(work) = input.config.script_work() {
        return Some(work.held_out);
    }
    Some(validation::held_out(&input.config, input.data.corpus.as_ref()?)? * one_in(input))
}

/// The held-out samples of data that was not read, for a job that trains on so many `samples`.
fn assumed_held_out(config: &Config, samples: f64) -> u64 {
    let epoch = samples / config.training.epochs.unwrap_or(1.0);
    let fraction = held_out_fraction(config);
    (epoch * fraction / (1.0 - fraction)).ceil() as u64
}

fn held_out_fraction(config: &Config) -> f64 {
    if config.sft.enable { config.sft.val_split_fraction } else { USUAL_HELD_OUT }
}

/// The tokens of so many `sequences`, without and with the padding that is computed.
fn tokens(config: &Config, sequences: Option<f64>, lengths: Option<&Lengths>) -> [Option<u64>; 2] {
    let whole =
        config.script_work().map_or([f64::from(config.training.seq_len); 2], |it| it.lengths);
    let sequences = sequences.filter(|_| !is_left_to_script(config));
    let each = lengths.map_or(whole, |lengths| [lengths.useful(), lengths.computed()]);
    each.map(|length| Some((sequences? * length).round() as u64))
}

/// The first step and the sequences of each span with one batch size and one mixture.
fn stages(config: &Config, planned: &Planned, steps: Range<u64>) -> Vec<(u64, f64)> {
    let sizes = &config.training.batch_size_schedule.0;
    let mixtures = config.mixture_schedule().unwrap_or_default();
    let changes = sizes.iter().map(|it| it.0).chain(mixtures.iter().map(|it| it.0));
    let mut starts =
        Vec::from_iter(changes.filter(|step| steps.contains(step)).chain([steps.start, steps.end]));
    starts.sort_unstable();
    let micro_batches = planned.costs.model.run.micro_batches;
    let largest = u64::from(micro_batches) * u64::from(config.micro_batch_size());
    let stage = |span: &[u64]| {
        let batch = sizes.iter().rfind(|(from, _)| *from <= span[0]).map_or(largest, |it| it.1);
        (span[0], (span[1] - span[0]) as f64 * batch as f64)
    };
    starts.windows(2).map(stage).collect()
}

/// `None` if the data was not read.
fn datasets(input: &Input, planned: &Planned, steps: u64) -> Option<Vec<Dataset>> {
    let config = &input.config;
    // The steps so far may have had another mixture.
    let earlier = input
        .data
        .position
        .as_ref()
        .filter(|it| it.step <= steps && !it.datasets.is_empty() && !config.is_script());
    let stages = stages(config, planned, earlier.map_or(0, |it| it.step)..steps);
    if let Some(work) = config.script_work() {
        let path = config.trainer_argument("data").unwrap_or_else(|| "the script's data".into());
        let (examples, read) = (work.examples.max(1) as f64, stages.first()?.1);
        let tokens = (examples * work.lengths[0]).round() as u64;
        return Some(vec![Dataset {
            path: appender::hide_passwords(&path),
            tokens,
            epochs: read / examples,
        }]);
    }
    let train = &input.data.corpus.as_ref()?.train;
    let mixtures = config.mixture_schedule().ok()?;
    let counts = |(step, sequences): &(u64, f64)| {
        let weights = mixtures.iter().rfind(|(from, _)| from <= step);
        let mixture: Option<Mixture> = weights.and_then(|(_, weights)| train.reweighted(weights));
        mixture.as_ref().unwrap_or(train).counts(*sequences as u64)
    };
    let counts = Vec::from_iter(stages.iter().map(counts));
    let seq_len = u64::from(config.training.seq_len);
    let length = input.data.lengths.as_ref().map_or(seq_len as f64, Lengths::useful);
    let paths = mixture::parse(Path::new(&input.data_path)).ok()?;
    let all = paths.iter().zip(train.files()).enumerate().map(|(index, ((_, path), file))| {
        let samples = (file.header().count.saturating_sub(1) / seq_len * one_in(input)) as f64;
        let read: f64 = counts.iter().map(|counts| counts[index] as f64).sum();
        let read = read
            + earlier.and_then(|it| it.consumed(&[file.fingerprint(seq_len)])).unwrap_or(0) as f64;
        let path = appender::hide_passwords(&path.to_string_lossy());
        Dataset { path, tokens: (samples * length).round() as u64, epochs: read / samples.max(1.0) }
    });
    Some(all.collect())
}

fn saves(config: &Config, steps: u64, step_seconds: Option<f64>) -> u64 {
    let is_timed = config.checkpoint.enable && config.checkpoint.interval_minutes.is_some();
    let by_time = step_seconds.filter(|_| is_timed).map(|step| {
        (steps as f64 / (seconds_between_saves(config, step) / step).ceil()).ceil() as u64
    });
    config.saves_after(0).max(by_time.unwrap_or(0))
}

/// The most checkpoints that exist at once, and their bytes with those of the final export.
fn storage(
    config: &Config,
    planned: &Planned,
    saves: u64,
    step_seconds: Option<f64>,
) -> (u64, f64) {
    let (keys, model) = (&config.checkpoint, &planned.costs.model);
    let is_rare = |step: f64| {
        let between = step * keys.interval.min(config.training.steps) as f64;
        between > shortest_recovery_interval()
    };
    let has_recovery =
        keys.recovery && keys.interval_minutes.is_none() && step_seconds.is_some_and(is_rare);
    let regular = config.kept_checkpoints(saves);
    let kept = regular.saturating_add(if has_recovery { RECOVERY_CHECKPOINTS } else { 0 });
    let mut bytes = kept as f64 * planned.checkpoint_bytes();
    if !config.is_script() {
        // The initial weights are the first checkpoint. Frozen ones are stored once, in float32.
        let keeps_first = config.kept_checkpoints(saves.saturating_add(1)) > regular;
        let initial = (config.loads_weights() && keeps_first).then_some(&model.run);
        let once = initial.into_iter().chain(model.frozen.as_ref().map(|frozen| &frozen.run));
        bytes += once.map(|run| 4.0 * run.model.parameters as f64).sum::<f64>();
        if keys.last_save_in_hf || keys.last_save_in_litgpt || keys.last_save_model_only {
            let merged = model.frozen.as_ref().filter(|_| config.lora.merge);
            let exported = merged.map_or(&model.run, |frozen| &frozen.run).model.parameters;
            bytes +=
                exported as f64 * if keys.export_dtype == ExportDtype::Float32 { 4.0 } else { 2.0 };
        }
    }
    (kept, bytes)
}
