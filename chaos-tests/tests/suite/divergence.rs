//! Divergence is never success (DIV-1).

use serde_json::{Map, json};

use crate::commands::{Job, assert_says};

const AB: &[&str] = &["a", "b"];

/// The steps of node `a` that were not finite. JSON has null for such numbers.
fn non_finite(job: &Job) -> Vec<u64> {
    let steps = job.steps("a").into_iter().filter(|line| line["grad_norm"].is_null());
    steps.filter_map(|line| line["step"].as_u64()).collect()
}

#[test]
fn div_1_a_diverged_run_fails_and_keeps_its_last_healthy_checkpoint() {
    let mut job = Job::real();
    let flags = "--min-nodes 2 --checkpoint.interval 1 --checkpoint.keep_latest_k 1 \
                 --checkpoint.async_mode disabled --optimizer.lr 1000";
    let said = job.run(AB, &format!("{flags} --training.steps 400"), 3);
    let bad = non_finite(&job);
    let first = bad[bad.len() - 10];
    assert_says(&said, &format!("not finite from step {first} to step {}", first + 9));
    let healthy = job.checkpoints().into_iter().rfind(|step| step + 1 < first);
    let healthy = healthy.expect("a healthy checkpoint");

    // The run ends before the limit is reached.
    let said = job.run(AB, &format!("{flags} --training.steps {}", first + 1), 3);
    assert_says(&said, &format!("resuming from step {healthy}, the last healthy checkpoint"));
    assert_says(&said, &format!("from step {first} to step {}", first + 1));
}

/// A job whose loss is NaN exactly for samples that contain `!`, and its flags.
fn with_bad_samples() -> (Job, &'static str) {
    let mut job = Job::real();
    job.prepare("bad", &("plain text ".repeat(400) + "!").repeat(4));
    job.run(&["seed"], "--checkpoint.create_seed_checkpoint --dump-folder seed", 0);
    let seed = dcp::Checkpoint::open(&job.path("seed/checkpoint/step-0")).expect("a checkpoint");
    let (mut header, mut data) = (Map::new(), Vec::new());
    for tensor in seed.tensors().filter(|tensor| !tensor.fqn.starts_with("optimizer.")) {
        let start = data.len();
        for index in 0..tensor.shape.iter().product::<u64>() {
            let is_bad = tensor.fqn == "tok_embeddings.weight" && index / 16 == u64::from(b'!');
            data.extend(if is_bad { f32::NAN } else { (index % 7) as f32 / 50.0 }.to_le_bytes());
        }
        let entry =
            json!({"dtype": "F32", "shape": tensor.shape, "data_offsets": [start, data.len()]});
        header.insert(tensor.fqn.into(), entry);
    }
    let header = serde_json::to_vec(&header).expect("JSON");
    job.write("bad.safetensors", [&header.len().to_le_bytes()[..], &header, &data].concat());
    let flags = "--training.dataset_path bad --checkpoint.initial_load_path bad.safetensors \
                 --training.steps 40";
    (job, flags)
}

#[test]
fn div_1_isolated_non_finite_steps_are_skipped_and_reported() {
    let (mut job, flags) = with_bad_samples();
    let said = job.run(&["a"], &format!("{flags} --training.max_non_finite_steps 2"), 0);
    let bad = non_finite(&job);
    assert!(bad.len() >= 2, "{bad:?}");
    bad.iter().for_each(|step| assert_says(&said, &format!("step {step} skipped")));
}

#[test]
#[ignore = "campaign: `watching` rolls a divergence back"]
fn campaign_div_1_rollbacks_skip_the_bad_batches_until_their_limit() {
    let (mut job, flags) = with_bad_samples();
    let flags = format!("{flags} --min-nodes 2 --training.max_non_finite_steps 1");
    job.run(AB, &format!("{flags} --training.max_rollbacks 1"), 3);
    assert_eq!(non_finite(&job).len(), 2);
    let said = job.run(AB, &format!("{flags} --training.max_rollbacks 20"), 0);
    assert_says(&said, "training.skip_batches changes");
    // Within the first epoch, nothing that was read before a rollback is read again.
    let samples: std::collections::BTreeSet<u64> = job.samples().into_values().take(160).collect();
    assert_eq!(samples.len(), 160);
}

#[test]
fn div_1_float16_overflow_is_no_divergence() {
    let mut job = Job::real();
    let flags = "--training.mixed_precision_param float16 --training.max_non_finite_steps 1 \
                 --training.seq_len 2 --training.global_batch_size 1";
    let said = job.run(&["a"], flags, 0);
    assert!(!non_finite(&job).is_empty() && !said.contains("skipped"), "{said}");
}

#[test]
fn div_2_an_exploded_loss_ends_the_job_and_a_checkpoint_from_before_is_kept() {
    let mut job = Job::real();
    let flags = "--checkpoint.keep_latest_k 2 --optimizer.lr 160 --training.max_high_loss_steps 10 \
                 --optimizer.weight_decay 0 --lr_scheduler.warmup_steps 400 --training.steps 30 \
                 --checkpoint.interval 2 --checkpoint.async_mode disabled";
    let said = job.run(&["a"], flags, 3);
    let event = job.history().of("loss_exploded").next().cloned().expect("an event");
    let [first, last, kept] =
        ["first", "exploded", "checkpoint"].map(|key| event[key].as_u64().expect("a step"));
    assert!((first - 3..first - 1).contains(&kept) && last < 30, "{event}");
    assert_says(&said, &format!("since step {first}. A restart resumes from the last healthy"));
    assert!(job.checkpoints().contains(&kept) && job.checkpoints().iter().all(|it| *it <= last));

    let said = job.run(&["a"], &format!("{flags} --training.max_rollbacks 1"), 3);
    assert_says(&said, &format!("resuming from step {kept}, the last healthy checkpoint"));
    assert_says(&said, &format!("skip_batches changes from \"\" to \"{kept}:{}\"", last - kept));

    // The user can accept the rise.
    job.run(&["a"], &flags.replace("max_high_loss_steps 10", "max_high_loss_steps 0"), 0);

    // Nothing is left to stop after the last step, so such a job exports its weights.
    let ending = flags.replace("steps 30", &format!("steps {last} --lr_scheduler.total_steps 30"));
    let line = "run job.toml --standalone 1 --dump-folder group --checkpoint.last_save_model_only";
    job.output(&format!("{line} {ending}"), 3);
    assert!(job.path(&format!("group/checkpoint/export-{last}/.metadata")).exists());
}
