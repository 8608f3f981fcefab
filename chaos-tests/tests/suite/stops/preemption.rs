//! Preemption notices and timed checkpoints. Every node that is given a cloud provider is also
//! given the endpoint of a mock on loopback.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    process::Stdio,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
    },
};

use serde_json::{Value, json};

use crate::{
    commands::{Job, assert_says},
    quiet,
};

const NO_SAVES: &str = "--checkpoint.interval 1000000";

/// A mock of the three providers' metadata services.
#[derive(Default)]
struct MockMetadata {
    preempted: AtomicBool,
    /// GCP stops the machine for maintenance. Until then it announces a live migration.
    maintenance: AtomicBool,
    /// Authorized requests for a notice. The first one fails, and the first AWS token expires.
    polls: AtomicU32,
}

impl MockMetadata {
    /// Also returns the flags for a node that polls it.
    fn start(provider: &str) -> (Arc<Self>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let mock = Arc::new(Self::default());
        let server = Arc::clone(&mock);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                let (status, body) = server.respond(&head);
                let _ = write!(stream, "HTTP/1.1 {status} \r\nConnection: close\r\n\r\n{body}");
            }
        });
        (
            mock,
            format!(
                "--elastic.preemption_notice {provider} --elastic.preemption_endpoint http://{address}"
            ),
        )
    }

    fn respond(&self, head: &[String]) -> (u16, String) {
        let has = |header: &str| head.iter().any(|line| line.eq_ignore_ascii_case(header));
        let token = if self.polls.load(SeqCst) < 2 { "first" } else { "second" };
        let preempted = self.preempted.load(SeqCst);
        let response = match head.first().map_or("", |line| line.trim_end_matches(" HTTP/1.1")) {
            "PUT /latest/api/token" if has("X-aws-ec2-metadata-token-ttl-seconds: 21600") => {
                return (200, token.into());
            }
            "GET /latest/meta-data/spot/instance-action" => match preempted {
                _ if !has(&format!("X-aws-ec2-metadata-token: {token}")) => {
                    return (401, String::new());
                }
                true => (200, r#"{"action": "terminate", "time": "2100-01-01T03:04:00Z"}"#.into()),
                false => (404, String::new()),
            },
            "GET /computeMetadata/v1/instance/preempted" if has("Metadata-Flavor: Google") => {
                (200, preempted.to_string().to_uppercase())
            }
            "GET /computeMetadata/v1/instance/maintenance-event"
                if has("Metadata-Flavor: Google") =>
            {
                let action = if self.maintenance.load(SeqCst) { "TERMINATE" } else { "MIGRATE" };
                return (200, format!("{action}_ON_HOST_MAINTENANCE"));
            }
            "GET /metadata/instance/compute/name?api-version=2021-02-01&format=text"
                if has("Metadata: true") =>
            {
                return (200, "vm_1".into());
            }
            "GET /metadata/scheduledevents?api-version=2020-07-01" if has("Metadata: true") => {
                let past = "Mon, 11 Apr 2022 22:26:58 GMT";
                let events = [
                    ("Freeze", "vm_1", past),
                    ("Reboot", "vm_1", ""),
                    ("Redeploy", "vm_1", "Fri, 01 Jan 2100 03:04:00 GMT"),
                    ("Preempt", if preempted { "vm_1" } else { "vm_10" }, past),
                ];
                let events = events.map(|(kind, vm, time)| json!({"EventType": kind, "Resources": [vm], "NotBefore": time}));
                (200, json!({"DocumentIncarnation": 2, "Events": events}).to_string())
            }
            _ => return (400, String::new()),
        };
        if self.polls.fetch_add(1, SeqCst) == 0 { (503, String::new()) } else { response }
    }
}

#[test]
fn stop_1_each_providers_notice_makes_its_node_leave_without_losing_a_step() {
    let mut job = Job::fake();
    job.write("pace", "100000");
    let nodes = [
        ("aws", "(AWS: terminate): leaving within 120 s", 75),
        ("gcp", "(GCP: preempted): leaving within 30 s", 75),
        ("azure", "(Azure: Preempt): leaving within 0 s", 75),
    ];
    let mocks = nodes.map(|(node, ..)| {
        let (mock, flags) = MockMetadata::start(node);
        job.start(&[node], "aws", &format!("{NO_SAVES} {flags}"));
        mock
    });
    job.wait("polls", |_| mocks.iter().all(|mock| mock.polls.load(SeqCst) > 2).then_some(()));
    job.trains(&["aws", "gcp", "azure"]);
    for ((node, line, code), mock) in nodes.into_iter().zip(mocks) {
        job.trains(&[node]);
        mock.preempted.store(true, SeqCst);
        let output = job.exit(&[node], code);
        assert_says(&output, line);
        assert_says(&output, "HTTP 503");
        assert_eq!(output.matches("cannot read preemption notices").count(), 1, "{output}");
    }
    job.run(&["azure"], NO_SAVES, 0);
    assert_eq!((job.history().redone(), &job.digest("azure")), (0, &quiet().state));
}

#[test]
fn gcp_announces_host_maintenance_and_may_give_a_longer_notice() {
    let mut job = Job::fake();
    job.write("pace", "100000");
    let mocks = ["a", "b", "c"].map(|node| {
        let (mock, flags) = MockMetadata::start("gcp");
        job.start(&[node], "a", &format!("{NO_SAVES} {flags} --elastic.preemption_notice_s 150"));
        mock
    });
    job.trains(&["a", "b", "c"]);
    mocks[2].maintenance.store(true, SeqCst);
    assert_says(&job.exit(&["c"], 75), "(GCP: host maintenance): leaving within 60 s");
    mocks[1].preempted.store(true, SeqCst);
    assert_says(&job.exit(&["b"], 75), "(GCP: preempted): leaving within 150 s");
}

/// The job's condition and the nodes that it wants, by its record.
fn recorded(job: &Job) -> Value {
    let status = job.elastic("status --json --checkpoint-folder outputs/checkpoint").output();
    let status: Value = serde_json::from_slice(&status.expect("a status").stdout).expect("JSON");
    json!([status["job"]["condition"], status["capacity"]["wanted"]])
}

/// The flag is set just after a poll, so only a further look finds it before the job has stopped.
#[test]
fn stop_4_a_signal_that_comes_with_a_notice_is_a_preemption() {
    for (launcher, has_notice) in [("--restart", true), ("--standalone 1", true), ("", false)] {
        let mut job = Job::fake();
        let (mock, flags) = MockMetadata::start("gcp");
        let flags = format!("{NO_SAVES} {flags} --max-nodes 2 {launcher}");
        let node = if launcher.contains("standalone") {
            let mut command = job.elastic(&format!("run job.toml {flags}"));
            command.env(chaos_tests::fake::PACE, job.path("pace")).stdout(Stdio::null());
            job.spawn("n1", &mut command);
            "n1"
        } else {
            job.start(&["a"], "a", &flags);
            "a"
        };
        job.trains(&[node]);
        let polls = mock.polls.load(SeqCst);
        job.wait("a poll", |_| (mock.polls.load(SeqCst) > polls).then_some(()));
        mock.preempted.store(has_notice, SeqCst);
        job.terminate(node);
        job.exit(&[node], if has_notice { 75 } else { 130 });
        let expected = if has_notice { json!(["preempted", 2]) } else { json!(["stopped", 0]) };
        assert_eq!(recorded(&job), expected, "{launcher}");
    }
}

/// Gives notice as a step of 6 s begins. Returns how many more steps were completed and saved.
fn steps_after(notice: &str) -> u64 {
    let mut job = Job::fake();
    job.start(&["a"], "a", "--elastic.preemption_notice file:notice");
    job.wait("checkpoint", |job| job.checkpoints().pop());
    job.write("pace", "750000");
    let step = job.wait("slow step", |job| {
        job.steps("a").pop().filter(|line| line["micros"].as_u64() >= Some(6_000_000))?["step"]
            .as_u64()
    });
    job.write("draft", notice);
    std::fs::rename(job.path("draft"), job.path("notice")).expect("a writable folder");
    assert_says(&job.exit(&["a"], 75), "(notice exists): leaving within");
    job.checkpoints().pop().expect("a checkpoint") - step
}

#[test]
fn stop_1_a_step_that_fits_the_deadline_is_finished() {
    assert_eq!(steps_after("\u{feff}600\r\n"), 1);
}

#[test]
fn stop_1_a_step_that_would_outlast_the_deadline_is_abandoned() {
    assert_eq!(steps_after("2020-01-02T03:04:00+01:00\n"), 0);
}

#[test]
fn a_bad_source_of_notices_is_refused_by_name() {
    let mut job = Job::fake();
    for (flags, words) in [
        ("notice ec2", "expected aws, gcp, azure, file:PATH or off"),
        ("notice_s 150", "needs elastic.preemption_notice = gcp"),
        ("notice file:", "expected aws"),
        ("notice file:.", "is a folder"),
        ("endpoint http://127.0.0.1:1", "needs elastic.preemption_notice"),
        ("endpoint 127.0.0.1:1 --elastic.preemption_notice aws", "expected http://HOST"),
    ] {
        assert_says(&job.run(&["a"], &format!("--elastic.preemption_{flags}"), 2), words);
    }
}

#[test]
fn checkpoints_are_saved_by_time() {
    let (mut job, began) = (Job::fake(), std::time::Instant::now());
    let flags = "--min-nodes 2 --checkpoint.interval_minutes 0.01 --checkpoint.keep_latest_k 0";
    job.start(&["a", "b"], "a", &format!("{NO_SAVES} {flags}"));
    job.wait("third checkpoint", |job| job.checkpoints().get(2).copied());
    job.write("pace", "0");
    job.exit(&["a", "b"], 0);
    assert!(job.checkpoints().len() as u128 <= 1 + began.elapsed().as_millis() / 600);
    assert_eq!(job.digest("b"), quiet().state);
}
