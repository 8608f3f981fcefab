//! Nodes without a launcher, each started by itself: the loss of a majority, of
//! the founder and of everything (LG-3, LIVE-1), and nodes that do not fit (CG).

mod nodes;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::PermissionsExt,
    time::{Duration, Instant},
};

use chaos_tests::fake;

use crate::{SHORT_STEP_TIMEOUT, commands::assert_says, quiet};
pub(crate) use nodes::{Nodes, addresses};

/// After this, what a node showed as a fact it knows again when all are killed.
const FACTS: Duration = Duration::from_millis(300);

#[test]
fn lg_3_two_of_three_voters_lost_for_good() {
    let mut nodes = Nodes::new("majority");
    for node in ["n1", "n2", "n3"] {
        nodes.start(node, &[]);
    }
    nodes.wait("three voters and a checkpoint", |nodes| {
        let status = nodes.status("n3")?;
        let voters = status["status"]["voters"].as_array()?.len();
        let automatic = status["status"]["job"]["reforming"]["automatic"] == true;
        (voters == 3 && automatic && nodes.checkpoints() >= 1).then_some(())
    });
    for node in ["n1", "n2"] {
        nodes.kill_and_wait(node);
        nodes.lose_store(node);
    }
    let lost = Instant::now();
    nodes.wait("a step of the next era", |nodes| {
        let resumed = |line: &&serde_json::Value| line["era"] == 1;
        nodes.history().of("resumed").find(resumed).map(|_| ())
    });
    eprintln!("majority: two of three voters lost, trained again after {:?}", lost.elapsed());
    // One of the lost ones comes again with nothing but the folder.
    nodes.start("n2", &[]);
    let digests = nodes.finish(&["n2", "n3"]);
    assert_eq!(&digests, quiet(), "TRAJ-1");
}

#[test]
fn lg_3_the_founder_is_gone_for_good_and_a_node_joins() {
    let mut nodes = Nodes::new("founder");
    for node in ["n1", "n2", "n3"] {
        nodes.start(node, &[]);
    }
    nodes.wait("three voters", |nodes| {
        let status = nodes.status("n2")?;
        (status["status"]["voters"].as_array()?.len() == 3).then_some(())
    });
    nodes.settle(&["n1", "n2", "n3"]);
    nodes.kill_and_wait("n1");
    nodes.lose_store("n1");
    nodes.wait("a leader among the others", |nodes| {
        let status = nodes.status("n2")?;
        status["status"]["leader"].as_str().filter(|leader| *leader != "n1").map(|_| ())
    });
    nodes.start("n4", &[]);
    nodes.wait("a mesh with the newcomer", |nodes| {
        let history = nodes.history();
        let with = |line: &&serde_json::Value| {
            line["mesh"].as_array().is_some_and(|mesh| mesh.iter().any(|node| node == "n4"))
        };
        history.of("planned").find(with).map(|_| ())
    });
    let era = nodes.history().of("planned").last().and_then(|line| line["era"].as_u64());
    assert_eq!(era, Some(0), "the others had a quorum");
    let digests = nodes.finish(&["n2", "n3", "n4"]);
    assert_eq!(&digests, quiet(), "TRAJ-1");
    assert_says(&nodes.read("n3.out"), "node n2 prints the steps");
}

#[test]
fn lg_3_everything_is_killed_and_half_comes_back() {
    let mut nodes = Nodes::new("half");
    let all = ["n1", "n2", "n3", "n4"];
    all.iter().for_each(|node| nodes.start_with(node, &[SHORT_STEP_TIMEOUT.into()]));
    nodes.wait("four nodes, three voters and a checkpoint", |nodes| {
        let status = nodes.status("n4")?;
        let voters = status["status"]["voters"].as_array()?.len();
        let automatic = status["status"]["job"]["reforming"]["automatic"] == true;
        (voters == 3 && automatic && nodes.checkpoints() >= 1).then_some(())
    });
    let voters = nodes.status("n4").expect("a status")["status"]["voters"].clone();
    let votes = |node: &&&str| voters.as_array().is_some_and(|all| all.iter().any(|v| v == **node));
    // One voter and the node without a vote come back: no quorum.
    let lost: Vec<&str> = all.iter().filter(votes).take(2).copied().collect();
    let back: Vec<&str> = all.iter().filter(|node| !lost.contains(node)).copied().collect();
    std::thread::sleep(FACTS);
    all.iter().for_each(|node| nodes.kill_and_wait(node));
    lost.iter().for_each(|node| nodes.lose_store(node));
    back.iter().for_each(|node| nodes.start_with(node, &[SHORT_STEP_TIMEOUT.into()]));
    let started = Instant::now();
    nodes.wait("a step of the next era", |nodes| {
        let resumed = |line: &&serde_json::Value| line["era"] == 1;
        nodes.history().of("resumed").find(resumed).map(|_| ())
    });
    eprintln!("half: {back:?} of {all:?} came back, trained after {:?}", started.elapsed());
    let digests = nodes.finish(&back);
    assert_eq!(&digests, quiet(), "TRAJ-1");
}

/// Nobody's address is what the others know.
#[test]
#[ignore = "a campaign: make test-all"]
fn campaign_lg_3_half_comes_back_at_other_addresses() {
    let mut nodes = Nodes::new("addresses");
    let all = ["n1", "n2", "n3", "n4"];
    all.iter().for_each(|node| nodes.start_with(node, &[SHORT_STEP_TIMEOUT.into()]));
    nodes.wait("four nodes, three voters and a checkpoint", |nodes| {
        let status = nodes.status("n4")?;
        let voters = status["status"]["voters"].as_array()?.len();
        let automatic = status["status"]["job"]["reforming"]["automatic"] == true;
        (voters == 3 && automatic && nodes.checkpoints() >= 1).then_some(())
    });
    std::thread::sleep(FACTS);
    all.iter().for_each(|node| nodes.kill_and_take_address(node));
    ["n1", "n2"].iter().for_each(|node| nodes.lose_store(node));
    let started = Instant::now();
    ["n3", "n4"].iter().for_each(|node| nodes.start_with(node, &[SHORT_STEP_TIMEOUT.into()]));
    nodes.wait("a step of both nodes", |nodes| {
        let history = nodes.history();
        let both = |line: &&serde_json::Value| line["mesh"].as_array().map(Vec::len) == Some(2);
        let planned = history.of("planned").find(both)?;
        let later = |line: &&serde_json::Value| {
            (line["era"].as_u64(), line["generation"].as_u64())
                >= (planned["era"].as_u64(), planned["generation"].as_u64())
        };
        history.of("resumed").find(later).map(|_| ())
    });
    eprintln!("addresses: trained together after {:?}", started.elapsed());
    let digests = nodes.finish(&["n3", "n4"]);
    assert_eq!(&digests, quiet(), "TRAJ-1");
}

#[test]
fn lg_3_a_person_begins_an_era_and_the_batch_stays() {
    let mut nodes = Nodes::new("person");
    nodes.batch = -1;
    nodes.limits[0] = 2;
    ["n1", "n2"].iter().for_each(|node| nodes.start(node, &[]));
    nodes.wait("a checkpoint", |nodes| (nodes.checkpoints() >= 1).then_some(()));
    let reform = ["--reform".to_owned()];
    nodes.start_at("n3", addresses(1)[0], &reform);
    let (code, said) = nodes.ended("n3");
    eprintln!("person: while it runs: exit {code:?}: {}", said.trim());
    assert!(code == Some(2) && said.contains("belongs to a job that is running"), "{said}");
    let shares =
        |nodes: &Nodes| nodes.history().of("planned").last().map(|line| line["shares"].clone());
    assert_eq!(shares(&nodes), Some(serde_json::json!([1, 1])));
    for node in ["n1", "n2"] {
        nodes.kill_and_wait(node);
        nodes.lose_store(node);
    }
    nodes.limits[0] = 1;
    nodes.start_at("n4", addresses(1)[0], &reform);
    let digests = nodes.finish(&["n4"]);
    assert_eq!(shares(&nodes), Some(serde_json::json!([2])), "DATA-2");
    let mut alone = Nodes::new("person-quiet");
    alone.batch = 2;
    alone.start("n1", &[]);
    assert_eq!(digests, alone.finish(&["n1"]), "TRAJ-1");
}

#[test]
fn founders_start_in_any_order() {
    let mut nodes = Nodes::new("order");
    nodes.limits[0] = 3;
    let addresses = addresses(3);
    let listed: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    let join = ["--join".to_owned(), listed.join(",")];
    for (node, listen) in ["n1", "n2", "n3"].iter().zip(&addresses).rev() {
        nodes.start_at(node, *listen, &join);
        std::thread::sleep(Duration::from_millis(500));
    }
    let digests = nodes.finish(&["n1", "n2", "n3"]);
    let mesh =
        nodes.history().of("planned").next().and_then(|line| line["mesh"].as_array().cloned());
    assert_eq!(mesh.map(|mesh| mesh.len()), Some(3));
    assert_eq!(&digests, quiet(), "TRAJ-1");
}

#[test]
fn a_script_says_where_the_others_are() {
    let mut nodes = Nodes::new("script");
    let addresses = addresses(2);
    let script = nodes.path("hosts");
    let names = |count: usize| {
        let lines: Vec<String> = addresses[..count].iter().map(ToString::to_string).collect();
        let text = format!("#!/bin/sh\nprintf '{}\\n'\n", lines.join("\\n"));
        let draft = script.with_extension("draft");
        fs::write(&draft, text).expect("a script");
        fs::set_permissions(&draft, fs::Permissions::from_mode(0o755)).expect("its mode");
        fs::rename(&draft, &script).expect("a script");
    };
    let arguments = ["--host-discovery-script".to_owned(), script.display().to_string()];
    names(1);
    nodes.start_at("n1", addresses[0], &arguments);
    nodes.wait("a first step", |nodes| nodes.history().of("resumed").next().map(|_| ()));
    names(2);
    nodes.start_at("n2", addresses[1], &arguments);
    nodes.wait("a mesh of two", |nodes| {
        let history = nodes.history();
        let two = |line: &&serde_json::Value| line["mesh"].as_array().map(Vec::len) == Some(2);
        history.of("planned").find(two).map(|_| ())
    });
    let digests = nodes.finish(&["n1", "n2"]);
    assert_eq!(&digests, quiet(), "TRAJ-1");
}

#[test]
fn heal_1_live_2_a_standby_replaces_a_lost_node_which_ends_if_it_returns_after_the_end() {
    let mut nodes = Nodes::new("standby");
    nodes.limits[1] = 2;
    nodes.start("n1", &[]);
    nodes.start("n2", &[]);
    nodes.wait("a mesh of two", |nodes| {
        let history = nodes.history();
        let two = |line: &&serde_json::Value| line["mesh"].as_array().map(Vec::len) == Some(2);
        history.of("planned").find(two).map(|_| ())
    });
    nodes.start("n3", &[]);
    nodes.wait("a standby that is ready", |nodes| {
        let status = &nodes.status("n3")?["status"];
        let ready = status["workers"][0]["state"] == "Ready";
        // On the way from one voter to three there are two, and no majority without either.
        let votes = status["voters"].as_array().map(Vec::len) == Some(3);
        (ready && votes).then_some(())
    });
    let before = nodes.history().of("planned").count();
    nodes.kill_and_wait("n2");
    let lost = Instant::now();
    let mesh = nodes.wait("a plan without the lost node", |nodes| {
        nodes.history().of("planned").nth(before).map(|line| line["mesh"].clone())
    });
    eprintln!("standby: planned {:?} after the loss", lost.elapsed());
    assert_eq!(mesh, serde_json::json!(["n1", "n3"]), "in the very next generation");
    let digests = nodes.finish(&["n1", "n3"]);
    assert_eq!(&digests, quiet(), "TRAJ-1");

    // Its scheduler starts it again, and there is nobody any more.
    nodes.start("n2", &[]);
    nodes.exit(&["n2"], 0);
}

#[test]
fn ls_2_a_node_that_comes_and_goes_is_held_back() {
    let mut nodes = Nodes::new("flapping");
    // A stay is short by its steps, however late the test notices it.
    nodes.pace(Duration::from_millis(100));
    ["n1", "n2"].iter().for_each(|node| nodes.start(node, &[]));
    // Generations with n3 that trained.
    let stays = |nodes: &Nodes| {
        let history = nodes.history();
        let with = |line: &&serde_json::Value| {
            line["mesh"].as_array().is_some_and(|mesh| mesh.iter().any(|node| node == "n3"))
        };
        let planned: Vec<_> =
            history.of("planned").filter(with).map(|line| &line["generation"]).collect();
        history.of("resumed").filter(|line| planned.contains(&&line["generation"])).count()
    };
    for stay in 1..=5 {
        nodes.start("n3", &[]);
        nodes.wait("a mesh with n3", |nodes| (stays(nodes) >= stay).then_some(()));
        nodes.kill_and_wait("n3");
    }
    nodes.start("n3", &[]);
    let held =
        nodes.wait("n3 is held back", |nodes| nodes.history().of("node_held_back").next().cloned());
    assert_eq!((&held["node"], &held["stays"]), (&"n3".into(), &5.into()), "{held}");
    assert_eq!(stays(&nodes), 5, "the others train without it");
    nodes.wait("a mesh with n3 when its time is over", |nodes| (stays(nodes) >= 6).then_some(()));
    let digests = nodes.finish(&["n1", "n2", "n3"]);
    assert_eq!(&digests, quiet(), "TRAJ-1");
}

#[test]
fn a_crash_loop_is_not_to_be_requeued() {
    let mut nodes = Nodes::new("crashes");
    nodes.limits[2] = 2;
    let traps = nodes.path("traps");
    fs::create_dir(&traps).expect("a folder");
    nodes.start("n1", &[(fake::TRAPS, &traps.display().to_string())]);
    let name = fake::Point::Open.name();
    nodes.wait("an end", |nodes| {
        // Every worker that comes finds one.
        fs::write(traps.join(&name), "").expect("a trap");
        nodes.exit_status("n1")
    });
    let (code, said) = nodes.ended("n1");
    eprintln!("crashes: exit {code:?}: {}", said.trim());
    assert_eq!(code, Some(3), "do not requeue: {said}");
    assert!(said.contains("elastic.max_failures = 2"), "{said}");
}

#[test]
fn cg_a_node_needs_the_same_bits_and_a_valid_token() {
    let mut nodes = Nodes::new("admission");
    nodes.pace(Duration::from_millis(100));
    nodes.start("n1", &[]);
    nodes.start("n2", &[]);
    nodes.wait("a mesh of two", |nodes| {
        let history = nodes.history();
        let two = |line: &&serde_json::Value| line["mesh"].as_array().map(Vec::len) == Some(2);
        history.of("resumed").next().and(history.of("planned").find(two)).map(|_| ())
    });
    nodes.start("n3", &[(fake::PROCESSOR, "another")]);
    let (code, said) = nodes.ended("n3");
    eprintln!("processor: exit {code:?}: {}", said.trim());
    assert_eq!(code, Some(77), "{said}");
    for word in ["refused", "canary step", "CPU"] {
        assert!(said.contains(word), "no {word:?} in {said}");
    }
    let history = nodes.history();
    assert_eq!(history.of("node_refused").count(), 1);
    let with = |line: &&serde_json::Value| {
        line["mesh"].as_array().is_some_and(|mesh| mesh.iter().any(|node| node == "n3"))
    };
    assert_eq!(history.of("planned").filter(with).count(), 0, "it never trained");
    check_refusal(&nodes, "n3 was refused, because the canary step");
    // A command of another release is no node.
    nodes.join_from_the_next_release(transport::control::CLIENT_NAME);
    nodes.join_from_the_next_release("newer");
    check_refusal(&nodes, "newer was refused, because one side speaks protocol version");
    nodes.wait("the console's line", |nodes| nodes.console("n1").find("newer was refused"));
    assert_eq!(nodes.console("n1").matches("protocol version").count(), 1);
    // Other tokens are as bad as another processor.
    let data = nodes.other_dataset();
    nodes.start_with("n4", &[format!("--training.dataset_path={}", data.display())]);
    let (code, said) = nodes.ended("n4");
    eprintln!("dataset: exit {code:?}: {}", said.trim());
    assert_eq!(code, Some(77), "{said}");
    assert!(said.contains("dataset") && said.contains("training.dataset_path"), "{said}");
    let _ = fs::remove_dir_all(data);
    nodes.settle(&["n1", "n2"]);
    // Newcomers must ask n1: n2 learns of a revocation later, and the refused nodes are gone.
    for node in ["n2", "n3", "n4"] {
        let _ = fs::remove_file(nodes.path(&format!("nodes/{node}/address")));
    }
    check_tokens(&mut nodes);
    nodes.wait("no refusal", |nodes| nodes.ask(&["status", "--json"]).1.find(r#""refusal":null"#));
    let digests = nodes.finish(&["n1", "n2", "n7"]);
    assert_eq!(&digests, quiet(), "TRAJ-1");
}

/// Waits until `elastic status` gives this reason, as text and as JSON.
fn check_refusal(nodes: &Nodes, why: &str) {
    let line = format!("nodes are being refused: {why}");
    nodes.wait(why, |nodes| nodes.ask(&["status"]).1.find(&line));
    assert!(nodes.ask(&["status", "--json"]).1.contains(&format!(r#""refusal":"{why}"#)));
}

/// A token admits nodes until it expires or is revoked. Only n7 gets in.
fn check_tokens(nodes: &mut Nodes) {
    let (code, token) = nodes.ask(&["token", "create", "--ttl", "1h"]);
    assert_eq!(code, Some(0), "{token}");
    let (_, short) = nodes.ask(&["token", "create", "--ttl", "1s"]);
    std::thread::sleep(Duration::from_millis(1500));
    nodes.start_as("n5", short.trim());
    let (code, said) = nodes.ended("n5");
    eprintln!("tokens: expired: exit {code:?}: {}", said.trim());
    assert!(code == Some(2) && said.contains("revoked"), "{said}");
    let (code, said) = nodes.ask(&["token", "revoke", "founding"]);
    assert_eq!(code, Some(0), "{said}");
    nodes.start("n6", &[]);
    let (code, said) = nodes.ended("n6");
    assert!(code == Some(2) && said.contains("revoked"), "revoked: {said}");
    nodes.start_as("n7", token.trim());
}

/// As `srun --ntasks-per-node=1 elastic run job.toml` starts them.
#[test]
fn nodes_of_a_slurm_step_find_each_other() {
    let mut nodes = Nodes::new("slurm");
    nodes.limits[0] = 2;
    let port = addresses(1)[0].port();
    // The first one founds, whichever is there first.
    for host in ["127.0.0.2", "127.0.0.1"] {
        let listen = format!("{host}:{port}").parse().expect("an address");
        let step = [
            ("SLURM_STEP_NODELIST", "127.0.0.[1-2]"),
            ("SLURM_STEP_NUM_TASKS", "2"),
            ("SLURMD_NODENAME", host),
        ];
        nodes.start_in(host, listen, &step);
    }
    assert_eq!(&nodes.finish(&["127.0.0.1", "127.0.0.2"]), quiet(), "TRAJ-1");
}

#[test]
fn nodes_find_each_other_by_world_size_and_under_slurm_without_the_dns() {
    // A name with an empty label fails without a query.
    let slurm = "SLURM_STEP_NODELIST=n0..invalid,n1..invalid SLURMD_NODENAME=n#..invalid";
    for variables in ["WORLD_SIZE=2 RANK=# MASTER_ADDR=127.0.0.1", slurm] {
        let mut job = crate::commands::Job::fake();
        job.write("pace", "0");
        let port = addresses(1)[0].port();
        for (rank, node) in [(1, "b"), (0, "a")] {
            let mut command = job.elastic(&format!(
                "run job.toml --min-nodes 2 --node-id {node} --listen 127.0.0.{}:{port} \
                 --summary {node}.json",
                rank + 1
            ));
            let variables = variables.replace('#', &rank.to_string());
            command.envs(variables.split(' ').filter_map(|pair| pair.split_once('=')));
            job.spawn(node, command.env("ELASTIC_TOKEN", crate::commands::TOKEN));
        }
        job.exit(&["a", "b"], 0);
        assert_eq!(job.digest("b"), quiet().state, "{variables}");
    }
}

/// What there is of a newcomer when it dies.
fn stage(nodes: &Nodes, node: &str) -> &'static str {
    let folder = nodes.path("nodes").join(node);
    let history = nodes.history();
    let admitted = history.of("node_admitted").filter(|line| line["node"] == node).count();
    let evicted = history.of("node_evicted").filter(|line| line["node"] == node).count();
    let planned = history.of("planned").last().is_some_and(|line| {
        line["mesh"].as_array().is_some_and(|mesh| mesh.iter().any(|member| member == node))
    });
    match (planned, admitted > evicted) {
        (true, _) => "planned",
        (_, true) => "admitted",
        _ if folder.join("identity.pem").exists() => "let in",
        _ if folder.join("raft.redb").exists() => "knocking",
        _ => "starting",
    }
}

#[test]
fn cg_a_newcomer_may_die_at_any_moment() {
    let mut nodes = Nodes::new("newcomer");
    ["n1", "n2"].iter().for_each(|node| nodes.start(node, &[]));
    nodes.wait("a mesh of two", |nodes| {
        let history = nodes.history();
        let two = |line: &&serde_json::Value| line["mesh"].as_array().map(Vec::len) == Some(2);
        history.of("planned").find(two).map(|_| ())
    });
    let mut stages = BTreeMap::new();
    // A slow machine needs the longer delays to reach the later stages.
    for millis in (0..240).step_by(15).chain([481, 961, 1921, 3841]) {
        if millis > 240 && stages.len() > 2 {
            break;
        }
        nodes.start("n3", &[]);
        std::thread::sleep(Duration::from_millis(millis));
        *stages.entry(stage(&nodes, "n3")).or_insert(0) += 1;
        nodes.kill_and_wait("n3");
        // Half of them come with nothing, the others with what there is.
        if millis % 2 == 0 && nodes.path("nodes/n3").exists() {
            nodes.lose_store("n3");
        }
    }
    nodes.start("n3", &[]);
    nodes.wait("a mesh with the newcomer", |nodes| {
        let mesh = nodes.history().of("planned").last()?["mesh"].as_array()?.len();
        (mesh == 3).then_some(())
    });
    let digests = nodes.finish(&["n1", "n2", "n3"]);
    eprintln!("newcomer: died {stages:?}");
    assert!(stages.len() > 2, "{stages:?}");
    assert_eq!(&digests, quiet(), "TRAJ-1");
}
