//! A job whose ranks read their initial weights from safetensors in a bucket.

use std::{fs, process::Command};

use actors::breakpoint::{Point, VARIABLE};
use chaos_tests::{
    bucket::Bucket,
    harness::{Run, Setup, elastic, send},
};
use nix::sys::signal::Signal;

use crate::{LIMIT, real};

/// A job that saves only at its end.
fn job(name: &'static str, nodes: u32, arguments: &[&str]) -> Setup {
    let mut setup = Setup { steps: 2, min_nodes: nodes, micro_batches: 2, ..real(name, nodes) };
    setup.arguments.push("--lr_scheduler.total_steps=9".into());
    setup.arguments.extend(arguments.iter().map(ToString::to_string));
    setup
}

#[test]
#[ignore = "campaign: `buckets` starts a job from a checkpoint in a bucket"]
fn campaign_traj_1_weights_in_a_bucket_are_needed_only_until_the_first_checkpoint() {
    let (bucket, scratch) = (Bucket::start(), tempfile::tempdir().unwrap());
    let (local, url) = (scratch.path().join("model").display().to_string(), bucket.url("model"));
    let mut first = Run::start(job("exported", 1, &[]));
    first.finish(LIMIT);
    for target in [&local, &url] {
        let mut export = Command::new(elastic());
        export.args(["ckpt", "to-hf"]).arg(first.folder().join("checkpoint")).arg(target);
        export.args(["--export-dtype=bfloat16", "--max-shard-size=40000"]);
        let output = export.envs(bucket.environment()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    drop(first);
    let in_hf = "--checkpoint.initial_load_in_hf";
    let path = |path| format!("--checkpoint.initial_load_path={path}");
    let expected = Run::start(job("copied", 1, &[in_hf, &path(&local)])).finish(LIMIT);

    let hold = scratch.path().join(Point::FinalSaving.name());
    fs::write(&hold, "").unwrap();
    let mut setup = job("read", 2, &[in_hf, &path(&url), "--parallelism.sharding=FULL_SHARD"]);
    setup.environment = bucket.environment();
    setup.environment.push((VARIABLE, scratch.path().display().to_string()));
    let mut run = Run::start(setup);
    let is_held = |times: u64| {
        let hold = &hold;
        move |_: &Run| (hold.metadata().unwrap().len() >= 2 * times).then_some(())
    };
    run.wait("both ranks to be about to save", LIMIT, is_held(1));
    assert!(
        ["n1", "n2"].map(|node| run.worker(node)).into_iter().all(|it| send(it, Signal::SIGKILL))
    );
    run.wait("them to get there again", LIMIT, is_held(2));
    run.kill_all();
    assert!(run.history().tiers_counted()["initial"] >= 2, "{}", run.report());
    fs::remove_file(&hold).unwrap();

    let model = bucket.dir("model");
    let file = model.list().unwrap().into_iter().find(|name| name.ends_with(".safetensors"));
    let file = file.unwrap();
    let good = model.read(&file, u64::MAX).unwrap();
    let mut changed = good.clone();
    *changed.last_mut().unwrap() ^= 1;
    model.replace(&file, &changed).unwrap();
    run.launch();
    assert!(!run.end(LIMIT).success(), "{}", run.report());
    assert!(run.report().contains(&format!("{file} has changed")), "{}", run.report());

    model.replace(&file, &good).unwrap();
    run.launch();
    assert_eq!(run.finish(LIMIT), expected);
    assert!(!run.folder().join("checkpoint/step-0").exists());

    model.remove("").unwrap();
    run.setup.steps = 3;
    run.launch();
    run.finish(LIMIT);
}
