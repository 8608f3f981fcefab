//! Jobs whose nodes share nothing but a bucket.

mod fleet;
mod fresh;
mod traffic;

use chaos_tests::{
    bucket::{Fault, SECRET},
    harness::{Run, Setup, elastic},
};
use dcp::{
    Dir, Folder,
    folder::{live, newest_era},
};
use serde_json::Value;

use crate::{LIMIT, STEPS, fake, quiet, real};
use fleet::{Fleet, TOKEN};

#[track_caller]
fn says((code, text): (i32, String), expected: i32, part: &str) {
    assert!(code == expected && text.contains(part), "exit code {code}: {text}");
}

/// The names and contents of all objects.
fn contents(dir: &Dir) -> String {
    let object = |name: String| match dir.read(&name, u64::MAX) {
        Ok(bytes) => name + &String::from_utf8_lossy(&bytes),
        Err(_) => contents(&dir.join(&name)),
    };
    dir.list().expect("a listing").into_iter().map(object).collect()
}

#[test]
#[ignore = "campaign: twelve nodes, one after another"]
fn campaign_traj_1_all_nodes_are_replaced_one_by_one_and_then_at_once() {
    let arguments = vec!["--checkpoint.keep_latest_k=2".into()];
    let setup = Setup { min_nodes: 3, arguments, ..fake("fleet", 4, 200) };
    let mut fleet = Fleet::new(setup);
    fleet.bucket.inject(Fault::Throttle(5));
    fleet.start(1..=4);
    fleet.wait_all_train();
    assert_eq!((1..=4).filter(|node| fleet.log(*node).contains("listening on ")).count(), 1);
    for node in 1..=4 {
        fleet.kill([node]);
        fleet.start([node + 4]);
        fleet.wait_all_train();
    }
    let saved = fleet.wait_saved(fleet.step(8));
    let era = newest_era(&fleet.ledger()).unwrap_or(0);
    fleet.kill(5..=8);
    fleet.bucket.inject(Fault::LoseResponse(5));
    fleet.start(9..=12);
    fleet.wait_all_train();
    assert!(fleet.history(9).steps[0].step > saved, "the job did not resume from its checkpoint");
    assert_eq!(fleet.finish(), *quiet());

    let ledger = fleet.ledger();
    assert_eq!(newest_era(&ledger), Some(era + 1));
    assert_eq!(live(&ledger).into_keys().next_back(), Some(STEPS));
    let names = fleet.bucket.dir("run").list().unwrap();
    assert_eq!(names.iter().filter(|name| name.starts_with(".stage")).count(), live(&ledger).len());
    assert!(fleet.bucket.injected() > 50);
    let contents = contents(&fleet.bucket.dir("run"));
    assert!(contents.contains("genesis"));
    for secret in [TOKEN, SECRET, "PRIVATE KEY"] {
        assert!(!contents.contains(secret), "SEC-1: {secret} is in the bucket");
    }
}

#[test]
fn an_outage_delays_saves_but_neither_training_nor_recovery() {
    let mut fleet = Fleet::new(Setup { checkpoint_interval: 10, ..fake("outage", 4, 100) });
    fleet.start(1..=4);
    fleet.wait_all_train();
    fleet.wait_saved(10);
    fleet.bucket.inject(Fault::Outage);
    let began = fleet.step(1);
    fleet.wait("three intervals", |fleet| (fleet.step(1) > began + 30).then_some(()));
    // The founder is the first leader.
    let founder = (1..=4).find(|node| fleet.log(*node).contains("listening on ")).unwrap();
    let survivor = founder % 4 + 1;
    fleet.kill([founder]);
    fleet.wait("the recovery", |fleet| (fleet.step(survivor) > began + 45).then_some(()));
    fleet.start([5]);
    fleet.wait("further steps", |fleet| (fleet.step(survivor) > began + 50).then_some(()));
    assert!(fleet.wait_saved(0) <= began + 10, "something was saved during the outage");

    fleet.bucket.inject(Fault::None);
    fleet.wait_saved(began + 45);
    fleet.wait_all_train();
    assert_eq!(fleet.finish(), *quiet());
    assert_eq!(newest_era(&fleet.ledger()), None, "the new node took the job for dead");
    assert!(!fleet.history(survivor).tiers().contains(&"checkpoint"));
}

#[test]
#[ignore = "campaign: `membership` loses the quorum with a folder"]
fn campaign_lg_3_a_survivor_and_a_new_node_recover_from_quorum_loss() {
    let mut fleet = Fleet::new(Setup { min_nodes: 2, ..fake("quorum", 3, 50) });
    fleet.start(1..=3);
    fleet.wait_all_train();
    fleet.wait_saved(20);
    fleet.kill([1, 2]);
    fleet.start([4]);
    fleet.wait_all_train();
    assert_eq!(fleet.finish(), *quiet());
    assert_eq!(newest_era(&fleet.ledger()), Some(1));
}

#[test]
fn only_the_leader_polls_and_a_login_node_needs_the_token() {
    let mut fleet = Fleet::new(Setup { checkpoint_interval: STEPS, ..fake("login", 4, 300) });
    let url = fleet.bucket.url("run");
    let ask = |fleet: &Fleet, words: &[&str], token| {
        fleet.login(&[words, &["--checkpoint-folder", &url, "--token", token]].concat())
    };
    says(ask(&fleet, &["status"], TOKEN), 4, "no job in s3://bucket/run");
    fleet.start(1..=4);
    fleet.wait_all_train();

    says(fleet.login(&["stop", "--checkpoint-folder", &url]), 4, "needs the join token");
    says(ask(&fleet, &["stop"], "the secret of another fleet"), 4, "to this join token");
    says(fleet.login(&["status", "--checkpoint-folder", &url]), 4, "training at step");
    let text = ask(&fleet, &["status", "--json"], TOKEN).1;
    let status: Value = serde_json::from_str(&text).expect(&text);
    assert_eq!(status["job"]["state"], "running");
    assert_eq!(status["nodes"].as_array().unwrap().len(), 4, "a client became a member");
    assert!(status["step"].as_u64() > Some(0) && !text.contains(TOKEN));

    // For each heartbeat, the leader makes one write and two reads.
    let from = fleet.bucket.requests().len();
    let requests = fleet.wait("five heartbeats", |fleet| {
        let requests = fleet.bucket.requests().split_off(from);
        let heartbeats = requests.iter().filter(|line| *line == "PUT /bucket/run/ledger/.pulse");
        (heartbeats.count() >= 5).then_some(requests)
    });
    // Once a minute, each node writes and removes a probe.
    let (probes, others): (Vec<_>, Vec<_>) =
        requests.iter().partition(|line| line.contains("/.draft-"));
    // It looks for a hold as often, after six looks in its first minute.
    let holds = others.iter().filter(|line| line.ends_with("/.hold")).count();
    assert!(others.len() - holds <= 30 && probes.len() <= 8 && holds <= 24, "{requests:#?}");

    let address = status["nodes"][0]["address"].as_str().unwrap();
    says(fleet.login(&["drain", "n9", "--join", address, "--token", TOKEN]), 1, "not a live");
    says(fleet.login(&["drain", "n4", "--join", address, "--token", TOKEN]), 0, "will leave");
    assert_eq!(fleet.exit_code(4), 75);
    fleet.wait_all_train();
    says(ask(&fleet, &["events"], TOKEN), 0, "n4");
    says(ask(&fleet, &["events", "--json"], TOKEN), 0, "\"kind\":\"planned\"");
    let step = fleet.step(1);
    says(ask(&fleet, &["stop"], TOKEN), 0, "will save a checkpoint and stop");
    assert_eq!([1, 2, 3].map(|node| fleet.exit_code(node)), [130; 3]);
    assert!(fleet.wait_saved(0) >= step);
    says(ask(&fleet, &["status"], TOKEN), 4, "the job was stopped");
    says(fleet.login(&["events", "--checkpoint-folder", &url]), 0, "n4 leaves");
    says(fleet.login(&["report", "--checkpoint-folder", &url]), 0, "report.html");
}

#[test]
fn sharded_jobs_save_load_and_export_in_the_engine() {
    let (steps, arguments) = (6, ["dim=32", "hidden_dim=64", "n_layers=1"]);
    let arguments = arguments.map(|key| format!("--model.{key}")).into();
    let setup = Setup { steps, checkpoint_interval: 4, arguments, ..real("engine", 1) };
    let expected = Run::reference(setup.clone(), LIMIT);
    let mut fleet = Fleet::new(Setup { min_nodes: 2, ..setup });
    fleet.setup.arguments.push("--parallelism.sharding=FULL_SHARD".into());
    fleet.bucket.inject(Fault::Throttle(20));
    fleet.start(1..=2);
    assert_eq!(fleet.finish(), expected);
    let (run, step) = (fleet.bucket.url("run"), fleet.bucket.url("run/step-4"));
    says(fleet.login(&["ckpt", "ls", &run]), 0, "4  committed, generation 0.");
    says(fleet.login(&["ckpt", "verify", &step]), 0, "XXH128 of the checkpoint index");
    says(fleet.login(&["ckpt", "show", &run]), 0, "tok_embeddings.weight");

    // A rollback into another prefix, by nodes that start at the same moment.
    fleet.prefix = "again";
    fleet.setup.arguments.extend([
        format!("--checkpoint.initial_load_path={step}"),
        "--checkpoint.no_initial_load_model_only".into(),
        "--checkpoint.last_save_in_hf".into(),
    ]);
    fleet.start(3..=4);
    assert_eq!(fleet.finish().state, expected.state);
    assert_eq!((3..=4).filter(|node| fleet.log(*node).contains("starting from")).count(), 1);
    let export = fleet.bucket.url(&format!("again/export-{steps}"));
    says(fleet.login(&["ckpt", "show", &export]), 0, "model.embed_tokens.weight");
}

#[test]
fn what_cannot_work_in_a_bucket_is_refused() {
    let mut fleet = Fleet::new(fake("refused", 1, 0));
    fleet.bucket.dir("copied").replace("step-7/.metadata", b"").unwrap();
    for (prefix, argument, fault, reason) in [
        ("run", Some("--checkpoint.load_step=7"), Fault::None, "no checkpoints of an earlier job"),
        ("copied", None, Fault::None, "initial_load_path s3://bucket/copied/step-7"),
        ("run?key=secret", None, Fault::None, "put credentials into the environment"),
        ("run", None, Fault::Once(403), "403 Forbidden"),
        ("run", None, Fault::Unconditional, "ignores conditional writes"),
    ] {
        fleet.prefix = prefix;
        fleet.setup.arguments = argument.into_iter().map(String::from).collect();
        fleet.bucket.inject(fault);
        fleet.start([1]);
        says((fleet.exit_code(1), fleet.log(1)), 2, reason);
    }
}

#[test]
#[ignore = "campaign: `watching` and `averaging` do this with a folder"]
fn campaign_permanent_checkpoints_stay_in_a_bucket_for_a_command_and_an_average() {
    let command = format!("--checkpoint.command={:?} ckpt show {{checkpoint}}", elastic());
    let keys = ["--checkpoint.keep_latest_k=1", "--checkpoint.permanent_interval=4", &command];
    let arguments = keys.map(str::to_owned).into();
    let mut fleet =
        Fleet::new(Setup { checkpoint_interval: 2, arguments, ..fake("permanent", 1, 50) });
    fleet.start([1]);
    // A save is postponed while the previous one is being uploaded, so the steps may vary.
    let steps = |fleet: &Fleet, kind: &str| -> Vec<u64> {
        let history = fleet.history(1);
        let steps = history.of(kind).filter_map(|event| event["step"].as_u64());
        steps.filter(|step| *step >= 4).collect()
    };
    // Retention waits for the commands, so saves must not keep outrunning them.
    fleet.wait("checkpoints", |fleet| steps(fleet, "checkpoint_committed").get(4).copied());
    fleet.pace(2000);
    let retired = fleet.wait("a retirement", |fleet| steps(fleet, "checkpoint_retired").pop());
    let folder = Folder::look(fleet.bucket.dir("run"));
    let kept = fleet.wait("its deletion", |_| {
        folder
            .commits()
            .ok()
            .filter(|kept| !kept.contains_key(&retired) && kept.keys().any(|step| *step > retired))
    });
    let permanent = steps(&fleet, "checkpoint_committed")[0];
    assert!(permanent < retired && kept.contains_key(&permanent), "{permanent}, {retired}");
    fleet.wait("the command", |fleet| fleet.command_log(1).contains("train_state").then_some(()));
    fleet.kill([1]);
    let (first, second) =
        (fleet.bucket.url(&format!("run/step-{permanent}")), fleet.bucket.url("run"));
    let mean = fleet.bucket.url("mean");
    says(fleet.login(&["ckpt", "average", &first, &second, "--out", &mean]), 0, "tensor");
    says(fleet.login(&["ckpt", "verify", &mean]), 0, "good");
}
