//! Prints the last lines of `elastic run`, and exports the final weights.

use std::path::{Path, PathBuf};

use actors::agent::{Ended, Outcome, folder::record::JobRecord};
use common::{
    console::{self, out as say},
    error::describe,
    exit::Exit,
    print::quoted,
};
use job::{
    failure::FailureKind,
    overview::{Condition, Overview},
    state::{JobState, Phase},
    validations::Score,
};
use job_types::{NodeId, Step};
use settings::Config;
use startup::RESULT_FOLDER;

use super::recovery;
use crate::command::{
    checkpoint::{described, export_patiently},
    fail, overview, timeline,
};

/// Prints the job's result and failures. Only a node with `ended.speaks` reports for the whole job.
pub(crate) fn farewell(ended: &Ended, kind: FailureKind, config: &Config) {
    let Some(state) = &ended.state else { return };
    let mut text = String::new();
    // After a divergence, name only a healthy checkpoint that regular retention keeps.
    let healthy = |step: &&Step| {
        kind.divergence()
            .is_none_or(|found| found.is_healthy(**step) && !state.is_recovery_checkpoint(**step))
    };
    let newest = state.checkpoints.keys().rfind(healthy);
    let newest = newest.map(|step| config.checkpoint_folder().join(format!("step-{step}")));
    let newest = newest.map(|folder| folder.display().to_string());
    if let (Outcome::Finished, Phase::Finished(report)) = (&ended.outcome, &state.phase) {
        text += &format!("{}\n", state.final_digests().finished_lines(report));
        if !report.sample.is_empty() {
            text += &format!("sample:\n{}\n", indent(&report.sample));
        }
    }
    if state.committed > Step(0) || state.incidents.last_step().is_some() {
        let validating = Overview::of(state).validations.micros();
        text += &recovery::list(state);
        text += &format!("{}\n", timeline::wall_time(&state.incidents.accounting(), validating));
    }
    if let (Outcome::Finished, Phase::Finished(report)) = (&ended.outcome, &state.phase) {
        if report.step < state.spec.total_steps && config.has_patience() {
            text += "finished early, because the validation loss no longer fell\n";
        }
        text.extend(report.validation_loss.and_then(|loss| gain(state, report.step, loss)));
        text.extend(better_step(state, report.step, config));
    }
    if let Some(folder) = &newest {
        text += &format!("checkpoint {folder}");
    }
    if ended.outcome == Outcome::Stopped {
        text = format!("{}\n{}", text.trim_end(), stopped(state));
    }
    if !text.is_empty() {
        say(text.trim());
    }
}

/// Compares the validation `loss` of the `last` step with that before training.
fn gain(state: &JobState, last: Step, loss: f64) -> Option<String> {
    let validations = Overview::of(state).validations;
    let before = validations.before_training()?;
    let best =
        validations.best().filter(|best| best.step == last).map_or("", |_| ", the best step");
    Some(format!(
        "validation loss {before:.5} before training, {loss:.5} after step {last}{best}\n"
    ))
}

/// Names the step with the lowest validation loss, and its checkpoint, unless that is the `last`.
fn better_step(state: &JobState, last: Step, config: &Config) -> Option<String> {
    let validations = Overview::of(state).validations;
    let Score { step, loss } = validations.best().filter(|best| best.step != last)?;
    if step == Step(0) {
        return Some("no step had a lower validation loss than the model before training\n".into());
    }
    let folder = |step| config.checkpoint_folder().join(format!("step-{step}"));
    let checkpoint = match validations.best_saved(state).filter(|saved| saved.step != last) {
        Some(saved) if saved.step == step => {
            format!("its checkpoint is {}", folder(step).display())
        }
        Some(Score { step, loss }) => {
            format!("the best checkpoint, with {loss:.5}, is {}", folder(step).display())
        }
        None => "it has no checkpoint".into(),
    };
    let is_saved = state.checkpoints.contains_key(&step);
    let advice =
        if is_saved || config.checkpoint.keep_best { "" } else { " (see checkpoint.keep_best)" };
    let since = validations.earlier_best().map_or("", |_| " since the data changed");
    Some(format!(
        "step {step} had the lowest validation loss{since}, {loss:.5}: {checkpoint}{advice}\n"
    ))
}

/// The last line of a node, unless [`farewell`] or an error says why it ends.
pub(crate) fn last_line(ended: &Ended, node: &NodeId) -> Option<String> {
    let state = ended.state.as_deref();
    if !ended.speaks
        && let Some(line) = state.and_then(preemption)
    {
        return Some(format!("node {node} is done: {line}"));
    }
    let why = match ended.outcome {
        Outcome::Left if state.is_some_and(|state| state.is_preempted(node)) => {
            "was preempted, and has left the job; start it again to rejoin"
        }
        Outcome::Finished if !ended.speaks => "is done: the job has finished",
        Outcome::Stopped if !ended.speaks => {
            "is done: the job has stopped; the same command resumes it"
        }
        Outcome::Left if ended.state.is_none() => "was interrupted before it joined the job",
        Outcome::Left => "has left the job; start it again to rejoin",
        Outcome::Interrupted => "was interrupted; start it again to rejoin",
        _ => return None,
    };
    Some(format!("node {node} {why}"))
}

/// Says why a command trains nothing, and how to train again.
pub(crate) fn already_finished(config: &Config) {
    let length = match config.training.epochs {
        _ if config.is_trainer_script() => "training.epochs or training.steps",
        _ if config.is_script() => "the script's steps or epochs",
        Some(_) => "training.epochs (and any limit on the steps)",
        None => "training.steps",
    };
    say(&console::with_flags(&format!(
        "This job has already finished, so nothing was trained. Raise {length} and add \
         --job.reconfigure to continue it, or add --fresh to start over."
    )));
}

/// Prints the result of a job that had finished before this node started.
pub(crate) fn finished_earlier(config: &Config) {
    let record = record(config);
    let mut lines = vec![format!("finished: step {}", config.last_step())];
    lines.extend(record.iter().flat_map(|record| overview::digest_lines(&record.overview)));
    say(&lines.join("\n"));
}

/// Gives the `state` of a job that had finished before this node started its recorded validations.
pub(crate) fn recall_validations(state: &mut JobState, config: &Config) {
    let mut overview = Overview::of(state);
    record(config).inspect(|record| overview.validations.merge(record.overview.validations));
    state.attach_overview(overview);
}

fn record(config: &Config) -> Option<JobRecord> {
    let folder = dcp::Folder::look(dcp::Dir::at(&config.checkpoint_folder()).ok()?);
    JobRecord::read(&folder).ok()?
}

/// The outcome of a job whose nodes were all preempted.
fn preemption(state: &JobState) -> Option<String> {
    let job = Overview::of(state);
    (job.condition == Condition::Preempted).then(|| overview::outcome(&job))
}

/// Exports the weights, if the job asks for that.
pub(crate) fn leave_weights(config: &Config) -> Result<Option<PathBuf>, Exit> {
    let export = export_patiently(config).map_err(|error| fail(Exit::Failed, &describe(error)))?;
    export.iter().for_each(|path| say(&format!("weights {}", path.display())));
    Ok(export)
}

/// [`leave_weights`] for a job that has ended well, with the commands that use its result.
pub(crate) fn leave_result(config: &Config, has_checkpoint: bool) -> Exit {
    let Ok(mut export) = leave_weights(config) else { return Exit::Failed };
    if config.is_trainer_script() {
        // The package's own fine-tuning script has saved its model here.
        let folder = config.checkpoint_folder().join(RESULT_FOLDER);
        let files = dcp::Dir::at(&folder).and_then(|dir| dir.list());
        if has_checkpoint && files.is_ok_and(|files| files.is_empty()) {
            let advice = "to write it again, train one more step";
            return fail(Exit::Failed, &format!("{} is missing: {advice}", folder.display()));
        }
        say(&format!("weights {}", folder.display()));
        export = Some(folder);
    }
    if let Some(folder) = trainer_model(config) {
        say(&format!("output_dir has a Hugging Face model: {}", folder.display()));
    } else if has_checkpoint && !config.checkpoint.create_seed_checkpoint {
        let examples = usage_examples(config, export.as_deref());
        say(&format!("to use the result:\n  {}", examples.join("\n  ")));
    }
    Exit::Finished
}

/// The `output_dir` of a script with `elastic.hf`, if a model is saved there. A script's facts are
/// a list like `key=value; key=value`, in whose values `;` and `%` are percent-encoded.
fn trainer_model(config: &Config) -> Option<PathBuf> {
    let mut facts = config.report.facts.as_ref()?.split("; ");
    let folder = facts.find_map(|fact| fact.strip_prefix("output_dir="))?;
    let folder = PathBuf::from(folder.replace("%3B", ";").replace("%25", "%"));
    hub::weights::is_model(&folder).then_some(folder)
}

fn usage_examples(config: &Config, export: Option<&Path>) -> Vec<String> {
    let folder = quoted(&config.checkpoint_folder().to_string_lossy());
    if config.is_script() && !config.is_trainer_script() {
        let description = described(&config.checkpoint_folder()).ok().flatten();
        return vec![match description.is_some_and(|it| it.has_adapter()) {
            true => format!("elastic ckpt to-peft {folder} {}", unused("adapter")),
            false => format!("elastic ckpt dcp-to-torch {folder} checkpoint.pt"),
        }];
    }
    // Only a custom worker knows its model.
    let custom = config.elastic.worker_bin.as_deref().filter(|_| config.is_foreign());
    let program = quoted(custom.unwrap_or("elastic"));
    let generate = format!("{program} generate --ckpt {folder} --prompt Hello");
    let load = export.and_then(|path| {
        let class = python_class(path)?;
        Some(format!("{class}.from_pretrained({:?})  # in Python", path.to_string_lossy()))
    });
    let convert = match export {
        _ if custom.is_some() => None,
        Some(path) if hub::peft::is_adapter(path) => Some("  # merges the adapters"),
        _ => load.is_none().then_some(""),
    };
    let target = unused("hf-model");
    let convert = convert.map(|remark| format!("elastic ckpt to-hf {folder} {target}{remark}"));
    [generate].into_iter().chain(load).chain(convert).collect()
}

/// A name that the working directory lacks. An earlier export there may be this job's base model.
fn unused(name: &str) -> String {
    let numbered = (2..1000).map(|number| format!("{name}-{number}"));
    let mut names = [name.to_owned()].into_iter().chain(numbered);
    names.find(|it| !Path::new(it).exists()).unwrap_or_else(|| name.into())
}

/// The class that loads all of a local export. Those for causal models drop a vision encoder.
fn python_class(export: &Path) -> Option<&'static str> {
    let config = |name| hub::parse(&std::fs::read(export.join(name)).ok()?).ok();
    if let Some(adapter) = config(hub::peft::CONFIG_FILE) {
        let has_task = adapter["task_type"].is_string();
        return Some(if has_task { "peft.AutoPeftModelForCausalLM" } else { "peft.AutoPeftModel" });
    }
    let weights = ["model.safetensors", "model.safetensors.index.json"];
    let model =
        config(hub::CONFIG_FILE).filter(|_| weights.iter().any(|it| export.join(it).exists()))?;
    Some(match model["vision_config"].is_object() {
        true => "transformers.AutoModelForImageTextToText",
        false => "transformers.AutoModelForCausalLM",
    })
}

/// Whether a stop kept everything, and if not, why.
fn stopped(state: &JobState) -> String {
    if let Some(line) = preemption(state) {
        return line + "\n";
    }
    let saved = state.checkpoints.keys().next_back().copied();
    // A rollback lowers `committed`, but the open incident has the step that was reached.
    let unresolved = state
        .incidents()
        .last()
        .filter(|incident| incident.resumed.is_none() && incident.to == state.generation());
    let reached = state.committed.max(unresolved.map_or(Step(0), |incident| incident.committed));
    if reached == Step(0) {
        return "stopped before the first step: there was nothing to save\n".into();
    }
    if saved.is_some_and(|saved| saved >= reached) {
        return "stopped with a checkpoint; the same command resumes from it\n".into();
    }
    let why = match state.spec.checkpoints {
        true => "the remaining nodes do not hold all shards of the state",
        false => "checkpoints are off (checkpoint.enable = false)",
    };
    let from =
        saved.map_or("the beginning".into(), |saved| format!("the checkpoint of step {saved}"));
    let lost = reached.0 - saved.unwrap_or_default().0;
    format!(
        "stopped without saving step {reached}: {why}; the same command resumes from {from}, so \
         {lost} steps are lost\n"
    )
}

/// A barely trained byte model writes control characters, which would make a log a binary file.
fn indent(text: &str) -> String {
    let visible = |line: &str| line.replace(|c: char| c.is_control() && c != '\t', "\u{fffd}");
    text.lines().map(|line| format!("  | {}", visible(line))).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use job::{plan::Timestamp, spec::JobSpec, state::CheckpointRecord};
    use job_types::{Era, Generation, JobId};
    use layouts::Sharding;

    use super::*;

    #[track_caller]
    fn check(checkpoints: bool, saved: &[u64], reached: u64, expected: &str) {
        let spec = JobSpec {
            job: JobId(uuid::Uuid::nil()),
            config: String::new(),
            config_digest: [0; 32],
            min_nodes: 2,
            max_nodes: 2,
            micro_batches: None,
            total_steps: Step(100),
            sharding: Sharding::Zero1,
            parallel: Default::default(),
            max_failures: 5,
            max_preemptions: 5,
            exact: true,
            checkpoints,
            keep_latest_k: 2,
            encrypt_tensors: false,
            authority: String::new(),
            join_secret: String::new(),
        };
        let mut state = JobState::found(spec, Era(0), Timestamp(0));
        state.committed = Step(reached);
        state.checkpoints.extend(saved.iter().map(|step| {
            let (stage, files) = (String::new(), Vec::new());
            let (era, generation, micro_batches) = (Era(0), Generation(1), None);
            let record = CheckpointRecord { era, generation, stage, files, micro_batches };
            (Step(*step), record)
        }));
        let text = stopped(&state);
        assert!(text.contains(expected), "{text:?} does not say {expected:?}");
    }

    #[test]
    fn a_stop_says_what_it_kept() {
        check(true, &[], 0, "nothing to save");
        check(true, &[10, 20], 20, "stopped with a checkpoint");
        check(true, &[10], 15, "without saving step 15: the remaining nodes do not hold");
        check(true, &[10], 15, "resumes from the checkpoint of step 10, so 5 steps are lost");
        check(
            false,
            &[],
            15,
            "(checkpoint.enable = false); the same command resumes from the beginning",
        );
    }
}
