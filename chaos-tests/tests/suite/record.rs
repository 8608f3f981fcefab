//! Every view of a job gives the same values, on every machine and after the end (OBS-2).

mod node_hours;
mod views;

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use chaos_tests::harness::Random;
use serde_json::{Value, json};

use crate::{
    commands::{Job, assert_says},
    membership::addresses,
    watching::Server,
};
use views::Machine;

const FOLDER: &str = "shared";
const TOTAL_STEPS: u64 = 400;

/// Nodes that each have a disk of their own, and share only the checkpoint folder.
struct Fleet {
    job: Job,
    webhook: Server,
    dashboard: String,
    random: Random,
    /// Every node that was ever started.
    names: Vec<String>,
    /// The nodes that run, or that ran when the job last ended.
    members: Vec<String>,
}

impl Fleet {
    fn new() -> Self {
        let job = Job::fake();
        job.write("pace", "200000");
        let dashboard = addresses(1)[0].to_string();
        let webhook = Server::start();
        Self {
            job,
            webhook,
            dashboard,
            random: Random::seeded(),
            names: Vec::new(),
            members: Vec::new(),
        }
    }

    fn start_new(&mut self) -> String {
        let name = format!("h{}", self.names.len() + 1);
        self.names.push(name.clone());
        self.start(&name);
        name
    }

    fn start(&mut self, name: &str) {
        let folder = self.job.path(FOLDER).display().to_string();
        // A job resumes from another dump folder only on request.
        let reform = if self.members.is_empty() && name != "h1" { "--reform" } else { "" };
        let flags = format!(
            "{reform} --dump-folder {name} --checkpoint.folder {folder} --min-nodes 2 --max-nodes 3 \
             --training.steps {TOTAL_STEPS} --checkpoint.interval 20 \
             --elastic.preemption_notice file:{name}.notice --elastic.failure_domain zone-{name}"
        );
        let first = self.members.first().map_or(name, String::as_str).to_owned();
        // A second start must not lose the first one's lines.
        let earlier = self.job.read("consoles") + &self.job.read(&format!("{name}.out"));
        self.job.write("consoles", earlier);
        let mut command = self.job.command(name, &first, &flags);
        self.webhook.receive(&mut command);
        self.job.spawn(name, &mut command);
        self.members.push(name.to_owned());
    }

    fn remove_one(&mut self) -> String {
        self.members.remove(self.random.below(self.members.len()))
    }

    /// A notice may or may not name a deadline.
    fn preempt(&mut self, name: &str) {
        let notice = ["", "5"][self.random.below(2)];
        self.job.write(&format!("{name}.draft"), notice);
        let notice = self.job.path(&format!("{name}.notice"));
        fs::rename(self.job.path(&format!("{name}.draft")), notice).unwrap();
    }

    fn exit(&mut self, code: i32) {
        let members = self.members.clone();
        self.job.exit(&Vec::from_iter(members.iter().map(String::as_str)), code);
    }

    fn metrics(&self, name: &str) -> Vec<Value> {
        let text = self.job.read(&format!("{name}/nodes/{name}/metrics.jsonl"));
        text.lines().flat_map(serde_json::from_str).collect()
    }

    /// The loss that a rank has logged for each step.
    fn losses(&self) -> BTreeMap<u64, f32> {
        let lines = self.names.iter().flat_map(|name| self.metrics(name));
        let loss =
            |line: Value| (line["step"].as_u64().unwrap(), line["loss"].as_f64().unwrap() as f32);
        lines.map(loss).collect()
    }

    fn consoles(&self) -> String {
        let current = self.names.iter().map(|name| self.job.read(&format!("{name}.out")));
        self.job.read("consoles") + &String::from_iter(current)
    }

    fn alerts(&self, event: &str) -> Vec<String> {
        let message = |alert: Value| alert["message"].as_str().unwrap().to_owned();
        self.webhook.alerts(event).into_iter().map(message).collect()
    }

    /// Waits until each member has taken further steps.
    fn train(&mut self) {
        for name in self.members.clone() {
            let file = format!("{name}/nodes/{name}/metrics.jsonl");
            let before = self.job.read(&file).lines().count();
            self.job
                .wait("steps", |job| (job.read(&file).lines().count() > before + 1).then_some(()));
        }
    }

    /// Waits until all views have the `expected` values and agree on the others.
    #[track_caller]
    fn agree(&mut self, expected: Value) {
        let mut machines = vec![Machine::WithoutToken, Machine::WithToken];
        machines.extend(self.members.iter().cloned().map(Machine::Node));
        views::agree(self, &machines, &expected);
    }

    fn trains_on(&mut self, nodes: u32) {
        self.train();
        let capacity = json!({"present": nodes, "needed": 2, "wanted": 3});
        self.agree(json!({"condition": "training", "capacity": capacity}));
    }

    fn saved_step(&self) -> u64 {
        newest_checkpoint(&self.job).expect("a checkpoint")
    }

    /// Starts the job again on new machines, or on those that last ran it.
    fn restart(&mut self, with_disks: bool, saved: u64) -> String {
        let mut previous = std::mem::take(&mut self.members).into_iter();
        let mut start = |fleet: &mut Self| match previous.next() {
            Some(name) if with_disks => {
                fleet.start(&name);
                name
            }
            _ => fleet.start_new(),
        };
        let first = start(self);
        if !with_disks {
            let capacity = json!({"present": 1, "needed": 2, "wanted": 3});
            self.agree(
                json!({"condition": "waiting_for_nodes", "step": saved, "capacity": capacity}),
            );
        }
        start(self);
        start(self);
        self.trains_on(3);
        first
    }

    fn replace_a_killed_node(&mut self) {
        let victim = self.remove_one();
        self.job.kill(&victim);
        self.train();
        self.start_new();
        self.trains_on(3);
    }

    fn replace_a_preempted_node(&mut self) {
        let victim = self.remove_one();
        self.preempt(&victim);
        assert_says(&self.job.exit(&[&victim], 75), "was preempted, and has left the job");
        self.start_new();
        self.trains_on(3);
        let cause = format!("{victim} was preempted");
        assert_says(&self.job.output(&format!("events --checkpoint-folder {FOLDER}"), 0), &cause);
    }

    fn replace_a_preempted_fleet(&mut self) {
        self.members.clone().iter().for_each(|name| self.preempt(name));
        self.exit(75);
        let saved = self.saved_step();
        let sentence = format!(
            "all nodes were preempted. Step {saved} is saved; the job continues when 2 nodes start"
        );
        // Those that left before the last one do not know how the job went on.
        let consoles = self.members.iter().map(|name| self.job.read(&format!("{name}.out")));
        let witnesses = Vec::from_iter(consoles.map(|console| console.contains(&sentence)));
        let mut witnesses = witnesses.into_iter();
        self.members.retain(|_| witnesses.next().unwrap());
        assert!(!self.members.is_empty(), "{}", self.consoles());
        let capacity = json!({"present": 0, "needed": 2, "wanted": 3});
        self.agree(json!({"condition": "preempted", "step": saved, "capacity": capacity}));
        assert_eq!(self.alerts("stopped").last(), Some(&sentence));
        let status = self.job.output(&format!("status --checkpoint-folder {FOLDER}"), 4);
        assert_says(&status, &sentence);
        let first = self.restart(false, saved);
        let alert = format!("{first} resumed the preempted job at step {saved}");
        assert_eq!(self.alerts("restarted").last(), Some(&alert));
    }

    fn stop_and_resume(&mut self) {
        self.job.output(&format!("stop --dump-folder {}", self.members[0]), 0);
        self.exit(130);
        let saved = self.saved_step();
        let capacity = json!({"present": 0, "needed": 2, "wanted": 0});
        self.agree(json!({"condition": "stopped", "step": saved, "capacity": capacity}));
        let refusal = self.job.output(&format!("stop --checkpoint-folder {FOLDER}"), 4);
        assert_says(&refusal, &format!("the job was stopped. Step {saved} is saved; to resume it"));
        let with_disks = self.random.below(2) == 0;
        self.restart(with_disks, saved);
        let alert = self.alerts("restarted").pop().unwrap();
        assert_says(&alert, &format!(" resumed the stopped job at step {saved}"));
        assert_says(&self.consoles(), &format!("- Resumed from step {saved}."));
    }

    /// The survivor has no leader, and keeps the record itself.
    fn replace_a_dead_majority(&mut self) {
        for victim in [self.remove_one(), self.remove_one()] {
            self.job.kill(&victim);
        }
        let capacity = json!({"present": 1, "needed": 2, "wanted": 3});
        self.agree(json!({"condition": "waiting_for_nodes", "capacity": capacity}));
        self.start_new();
        self.train();
        self.start_new();
        self.trains_on(3);
    }

    fn replace_a_dead_fleet(&mut self) {
        self.job.wait("a checkpoint", newest_checkpoint);
        for name in std::mem::take(&mut self.members) {
            self.job.kill(&name);
        }
        let capacity = json!({"present": 0, "needed": 2, "wanted": 3});
        self.agree(json!({"condition": "silent", "capacity": capacity}));
        let saved = self.saved_step();
        self.restart(false, saved);
    }

    fn finish(&mut self) {
        self.job.write("pace", "0");
        self.exit(0);
        let summary: Value =
            serde_json::from_str(&self.job.read(&format!("{}.json", self.members[0]))).unwrap();
        let digest = summary["weights_sha256"].as_str().unwrap();
        let incidents = summary["incidents"].as_array().unwrap();
        let pauses = incidents.iter().map(|incident| incident["pause_ms"].as_f64().unwrap());
        let pauses = Vec::from_iter(pauses);
        self.agree(json!({
            "condition": "finished",
            "step": TOTAL_STEPS,
            "digest": digest,
            "pauses": Vec::from_iter(pauses.iter().map(|millis| format!("{millis:.0}"))),
            "capacity": {"present": 0, "needed": 2, "wanted": 0},
        }));
        assert_says(&self.alerts("finished").concat(), digest);
        self.check_printed_pauses(incidents);

        // The first machines are long gone, but their losses are on the page.
        let page = Machine::WithoutToken.report(self).unwrap();
        let steps: Vec<u64> = serde_json::from_value(page["series"]["step"].clone()).unwrap();
        let losses: Vec<f32> = serde_json::from_value(page["series"]["loss"].clone()).unwrap();
        let logged = self.losses();
        assert!(steps.iter().zip(&losses).all(|(step, loss)| logged[step] == *loss));
        assert!(steps[0] < 10 && steps.last() == Some(&TOTAL_STEPS), "{steps:?}");

        self.members.clear();
        let late = self.start_new();
        assert_says(&self.job.exit(&[&late], 0), &format!("weights sha256 {digest}"));
    }

    /// The console and the alerts give no pause but those of `incidents`, and that of each failure.
    fn check_printed_pauses(&self, incidents: &[Value]) {
        let printed = |incident: &Value| match incident["pause_ms"].as_f64().unwrap() / 1e3 {
            seconds @ ..1.0 => format!("aused for {seconds:.2} s"),
            seconds @ ..60.0 => format!("aused for {seconds:.1} s"),
            seconds => format!("aused for {}m", (seconds / 60.0).floor()),
        };
        let consoles = self.consoles();
        let alerts = ["failure", "recovered", "rollback"].map(|event| self.alerts(event)).concat();
        for line in consoles.lines().chain(alerts.iter().map(String::as_str)) {
            assert!(
                !line.contains("dp_replicate") && !line.contains("requested. Training"),
                "{line}"
            );
            let is_known = incidents.iter().any(|incident| line.contains(&printed(incident)));
            assert!(is_known || !line.contains("aused for"), "{line}\n{incidents:#?}");
        }
        for failure in incidents.iter().filter(|incident| incident["failure"] == true) {
            assert_says(&consoles, &format!("Training p{}", printed(failure)));
            assert_says(&alerts.concat(), &printed(failure));
        }
    }
}

fn newest_checkpoint(job: &Job) -> Option<u64> {
    let folder = dcp::Folder::look(dcp::Dir::at(&job.path(FOLDER)).ok()?);
    folder.commits().ok()?.keys().next_back().copied()
}

/// Runs a job through these changes, in a seeded order, and then to its end.
fn live_through(changes: &[fn(&mut Fleet)]) {
    let mut fleet = Fleet::new();
    for _ in 0..3 {
        fleet.start_new();
    }
    fleet.train();
    let flags = format!("dashboard --checkpoint-folder {FOLDER} --listen {}", fleet.dashboard);
    fleet.job.spawn("dashboard", &mut fleet.job.elastic(&flags));
    fleet.trains_on(3);
    let status = fleet.job.output(&format!("status --out_dir {}", fleet.members[0]), 0);
    assert!(status.contains(" eta ") && status.contains(" zone-h3 "), "{status}");
    let mut changes = changes.to_vec();
    fleet.random.shuffle(&mut changes);
    for change in changes {
        change(&mut fleet);
    }
    fleet.finish();
}

#[test]
fn obs_2_all_views_agree_on_every_machine_through_a_jobs_life() {
    live_through(&[
        Fleet::replace_a_killed_node,
        Fleet::replace_a_preempted_fleet,
        Fleet::stop_and_resume,
    ]);
}

#[test]
#[ignore = "campaign: it waits out the silence of a dead fleet"]
fn campaign_all_views_agree_through_every_kind_of_change() {
    live_through(&[
        Fleet::replace_a_killed_node,
        Fleet::replace_a_preempted_node,
        Fleet::replace_a_preempted_fleet,
        Fleet::stop_and_resume,
        Fleet::replace_a_dead_majority,
        Fleet::replace_a_dead_fleet,
    ]);
}

/// A folder with the checkpoint folder of a fixture, under the name [`FOLDER`].
fn unpack(fixture: &str) -> Job {
    let job = Job::new("");
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(fixture);
    let mut tar = Command::new("tar");
    tar.arg("xzf").arg(archive).arg("outputs/checkpoint/ledger").current_dir(job.path(""));
    assert!(tar.status().expect("tar starts").success());
    fs::rename(job.path("outputs/checkpoint"), job.path(FOLDER)).unwrap();
    job
}

fn recorded_status(job: &Job) -> Value {
    let text = job.output(&format!("status --json --checkpoint-folder {FOLDER}"), 4);
    serde_json::from_str(text.lines().next().unwrap()).expect(&text)
}

#[test]
fn the_folder_of_an_earlier_release_has_a_status_and_a_page() {
    let job = unpack("f358a09f/sft.tar.gz");
    let status = recorded_status(&job);
    assert_eq!([&status["job"]["state"], &status["job"]["condition"]], ["stopped"; 2]);
    assert!(
        status["step"].as_u64() > Some(0) && status["step"] == status["job"]["latest_checkpoint"]
    );
    assert!(status["job"]["total_steps"].as_u64() > status["step"].as_u64(), "{status}");
    assert_says(
        &job.output(&format!("events --checkpoint-folder {FOLDER}"), 0),
        "a stop was requested",
    );
    job.output(&format!("report --checkpoint-folder {FOLDER}"), 0);
    assert_says(&job.read("report.html"), &format!("\"step\":{},", status["step"]));
}

#[test]
fn a_stored_record_has_its_validations_its_change_of_settings_and_its_unused_gpus() {
    let job = unpack("0844922c/best.tar.gz");
    let status = recorded_status(&job);
    assert_eq!(status["best_validation"]["step"], 12);
    assert_says(&status["job"]["unused_gpus"].to_string(), "selects the CPU");
    let events = job.output(&format!("events --checkpoint-folder {FOLDER}"), 0);
    assert_says(&events, "optimizer.weight_decay");
    // This field is null in the fixture, whose validation data has not changed.
    let stored: job::validations::Validations =
        serde_json::from_value(json!({"earlier": 8})).unwrap();
    assert_eq!(stored.earlier_best(), Some(job_types::Step(8)));
}

#[test]
fn a_record_with_an_unreadable_file_gives_no_capacity() {
    for name in [".pulse", ".ended", ".last-step"] {
        let job = unpack("record-1.tar.gz");
        let file = job.path(&format!("{FOLDER}/ledger/{name}"));
        let _ = fs::remove_file(&file);
        fs::create_dir(&file).unwrap();
        let said = job.output(&format!("status --json --checkpoint-folder {FOLDER}"), 4);
        assert_says(&said, "cannot read the job's status file");
        assert!(!said.contains("wanted"), "{said}");
    }
}

/// The fixture is a job of three nodes that lost one, and was then preempted.
#[test]
fn a_stored_record_outlasts_a_former_leaders_late_write_and_damage() {
    let job = unpack("record-1.tar.gz");
    let file = |name: &str| format!("{FOLDER}/ledger/{name}");
    let status = recorded_status(&job);
    assert_eq!(status["job"]["condition"], "preempted");
    assert_eq!(status["capacity"], json!({"present": 0, "needed": 2, "wanted": 3}));
    assert_eq!(status["incidents"]["failures"], 1);
    assert_eq!(status.get("node_hours"), Some(&Value::Null));
    assert!(status["loss"].is_f64() && status["step"] == status["job"]["latest_checkpoint"]);
    let events = job.output(&format!("events --json --checkpoint-folder {FOLDER}"), 4);
    let first: Value = serde_json::from_str(events.lines().next().unwrap()).unwrap();
    assert!(first["pause"]["phases"]["detect"].as_u64() > Some(0), "{first}");

    let mut late: Value = serde_json::from_str(&job.read(&file(".last-step"))).unwrap();
    late[1]["overview"]["condition"] = "training".into();
    late[1]["overview"]["at"] = u64::MAX.into();
    job.write(&file(".last-step"), late.to_string());
    assert_eq!(recorded_status(&job), status);

    for name in [".last-step", ".history"] {
        job.write(&file(name), "{\"torn");
    }
    assert_eq!(recorded_status(&job)["job"], status["job"]);
    job.output(&format!("report --checkpoint-folder {FOLDER}"), 0);
}
