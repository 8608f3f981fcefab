//! `elastic ckpt average`.

use std::fs;

use dcp::{Checkpoint, Region};

use crate::commands::{Job, assert_says};

/// The elements of a checkpoint's model.
fn weights(job: &Job, path: &str) -> Vec<f32> {
    let checkpoint = Checkpoint::open(&job.path(path)).expect("a checkpoint");
    let is_model = |fqn: &str| fqn.ends_with(".weight") && !fqn.starts_with("optimizer.");
    let tensors = checkpoint.tensors().filter(|tensor| is_model(tensor.fqn));
    let read =
        tensors.flat_map(|it| checkpoint.read_vec(it.fqn, &Region::whole(it.shape)).unwrap());
    Vec::from_iter(read).as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes)).collect()
}

#[test]
fn the_mean_of_checkpoints_is_exported_and_starts_a_job() {
    let mut job = Job::real();
    job.run(&["a"], "--checkpoint.interval 2 --training.steps 9", 0);
    job.output("ckpt reshard outputs/checkpoint/step-4 resharded --ranks 3", 0);
    job.output("ckpt average resharded outputs/checkpoint/step-8 --weights 1,3 --out mean", 0);
    let [early, late] =
        [4, 8].map(|step| weights(&job, &format!("outputs/checkpoint/step-{step}")));
    let mean = |(a, b): (&f32, &f32)| ((f64::from(*a) + 3.0 * f64::from(*b)) / 4.0) as f32;
    let expected = Vec::from_iter(early.iter().zip(&late).map(mean));
    assert!(weights(&job, "mean") == expected && expected != late);
    let latest = "ckpt average outputs/checkpoint --last 2 --every 4 --weights 1,3 --out latest";
    assert_says(&job.output(latest, 0), "steps 4, 8");
    job.output("ckpt diff mean latest", 0);

    job.output("ckpt to-hf mean exported", 0);
    assert_says(&job.read("exported/config.json"), "\"hidden_size\": 16");
    job.run(&["b"], "--dump-folder next --checkpoint.initial_load_path mean --training.steps 1", 0);
    assert!(weights(&job, "next/checkpoint/step-0") == expected);

    assert_says(&job.output("ckpt average mean latest --weights 1 --out bad", 2), "one for each");
    // An export has other names for the same weights.
    job.output("ckpt average mean exported --out same", 0);
    assert!(weights(&job, "same") == expected);
    let (file, value) = (job.path("mean/__0_0.distcp"), expected[0].to_le_bytes());
    let mut bytes = fs::read(&file).unwrap();
    let at = bytes.windows(4).position(|window| window == value).expect("the first weight");
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
    assert_says(&job.output("ckpt average mean latest --out bad", 1), "bytes changed");
    assert!(!job.path("bad").exists());
}
