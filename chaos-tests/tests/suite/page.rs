//! The page of `elastic report` and `elastic dashboard`, rendered by headless Chromium.

use std::{
    fs,
    io::{BufRead, BufReader, BufWriter, Read, Write},
    net::TcpStream,
    path::Path,
    process::{Command, Stdio},
};

use chaos_tests::harness::{Run, elastic};
use job::state::StopCause;
use serde_json::{Value, json};

use crate::{LIMIT, chaos_command::Chaos, commands::Job, fake};

const MARKUP: &str = "</script><img/src=x/onerror=document.body.remove()><!--";
const START: u64 = 1_800_000_000_000_000;
const S: u64 = 1_000_000;

/// The rendered page without its scripts, after five seconds of its own time.
fn render(url: &str) -> String {
    let profile = tempfile::tempdir().expect("a folder");
    let flags = "--headless --disable-gpu --disable-quic --no-first-run --disable-sync \
                 --disable-background-networking --disable-component-update \
                 --enable-logging=stderr --virtual-time-budget=5000 --dump-dom";
    let output = Command::new(std::env::var_os("CHROMIUM").unwrap_or("chromium".into()))
        .args(flags.split(' '))
        .args(nix::unistd::geteuid().is_root().then_some("--no-sandbox"))
        .arg(format!("--user-data-dir={}", profile.path().display()))
        .arg(url)
        .output()
        .expect("chromium starts");
    let [dom, log] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    // Exceptions, and requests that the content security policy blocked.
    assert!(!log.contains(":CONSOLE"), "{log}");
    let page = between(&dom, "<body>", "<script").to_owned();
    assert_eq!(page.matches("<canvas").count(), 5, "{page}\n{log}");
    page
}

fn between<'a>(text: &'a str, from: &str, to: &str) -> &'a str {
    text.split_once(from).and_then(|(_, rest)| rest.split(to).next()).unwrap_or_default()
}

/// Writes the report of a dump folder, and returns it with its data.
pub(crate) fn report(dump: &Path) -> (String, Value) {
    let status = Command::new(elastic()).args(["report", "--dump-folder"]).arg(dump).status();
    assert!(status.expect("elastic starts").success());
    let html = fs::read_to_string(dump.join("report.html")).expect("a report");
    let data = serde_json::from_str(between(&html, "data-live=\"false\">", "</script>"));
    (html, data.expect("JSON"))
}

/// Made-up logs of a job with two stages and steps of 1 s. Each generation trains `steps` steps.
/// Then a node is lost, 10 s pass, and two steps are redone.
fn write_logs(dump: &Path, nodes: usize, generations: u64, steps: u64) {
    let names: Vec<_> = (0..nodes).map(|node| format!("host-{node}")).collect();
    let file = |node: &str, name: &str| dump.join("nodes").join(node).join(name);
    names.iter().for_each(|node| fs::create_dir_all(file(node, "")).expect("a folder"));
    let mut metrics =
        BufWriter::new(fs::File::create(file("host-0", "metrics.jsonl")).expect("a log"));
    let admitted = |node: &str, at: u64| json!({"kind": "node_admitted", "node": node, "incarnation": 1, "address": "127.0.0.1:1", "at": at});
    let mut events: Vec<_> = names.iter().map(|node| admitted(node, START)).collect();
    for generation in 1..=generations {
        let (at, restore) =
            (START + (generation - 1) * (steps + 10) * S, (generation - 1) * (steps - 2));
        let node = &names[generation as usize * 37 % nodes];
        events.extend([
            json!({"kind": "node_evicted", "node": node, "incarnation": 1, "cause": MARKUP, "at": at + S}),
            admitted(node, at + 2 * S),
            json!({"kind": "planned", "era": 0, "generation": generation, "mesh": names,
                "shares": vec![1; nodes / 2], "failure": true, "noticed": at + S, "at": at + 3 * S,
                "reason": format!("{MARKUP} s3://id:hunter2@bucket/x?signature=hunter2")}),
            json!({"kind": "sealed", "era": 0, "generation": generation, "restore": restore,
                "tier": "checkpoint", "reason": "", "at": at + 6 * S}),
        ]);
        for done in 1..=steps {
            let (seen, step) = (at + (10 + done) * S, restore + done);
            let loss = if step == 123_456 { 9.5 } else { 2.0 + 5e4 / (step as f32 + 1e4) };
            let line = format!(r#""seen":{seen},"generation":{generation},"step":{step}"#);
            writeln!(metrics, r#"{{{line},"loss":{loss},"tokens":4096,"micros":{S}}}"#)
                .expect("a line");
        }
    }
    let observed = include_str!("../../released/observations-1.jsonl");
    let lines = events.iter_mut().enumerate().map(|(index, event)| {
        event["index"] = index.into();
        format!("{event}\n")
    });
    fs::write(file("host-0", "events.jsonl"), lines.collect::<String>() + observed + "{\"torn")
        .expect("a log");
    let about = json!({"job": "", "description": MARKUP, "model": "llama3 70B",
        "total_steps": 2_000_000, "sharding": "zero3", "parallel": {"stages": 2}});
    fs::write(file("host-0", "job.json"), about.to_string()).expect("a file");
    for node in &names[1..] {
        for name in ["events.jsonl", "metrics.jsonl", "job.json"] {
            fs::hard_link(file("host-0", name), file(node, name)).expect("a link");
        }
    }
}

#[test]
fn obs_1_every_second_of_the_logs_has_one_kind() {
    let dump = tempfile::tempdir().unwrap();
    write_logs(dump.path(), 4, 2, 20);
    let (html, data) = report(dump.path());
    let phases = json!({"detect": S, "agree": 2 * S, "abort": 3 * S, "restore": 4 * S});
    let incident = &data["incidents"][0];
    assert!(incident["phases"] == phases && incident["steps_redone"] == 2, "{incident}");
    let mut kinds = phases;
    for (kind, seconds) in [("startup", 10), ("productive", 38), ("redo", 2)] {
        kinds[kind] = (seconds * S).into();
    }
    assert_eq!(data["accounting"], kinds);
    assert_eq!(data["time_left"], (2_000_000 - 38) * S);
    assert_eq!([&data["validation_loss"], &data["series"]["validation_loss"][4]], [3.25; 2]);
    assert_eq!(
        data["outages"],
        json!([{"start": START + 16 * S, "end": START + 19 * S, "why": "<b>full</b>"}])
    );
    assert!(!html.contains("hunter2") && html.contains("s3://bucket/x"));
}

#[test]
#[ignore = "needs Chromium; `make test` probes for that"]
fn many_steps_on_a_hundred_nodes_make_a_small_page_and_markup_stays_text() {
    check_large_job(100, 1002, ["100 shown", "125,002 / 2,000,000", "Time left</dt><dd>21d16h"]);
}

#[test]
#[ignore = "campaign: reads the logs of a thousand nodes; needs Chromium"]
fn campaign_a_million_steps_on_a_thousand_nodes_make_a_small_page() {
    let texts = ["1,000 shown", "1,000,002 / 2,000,000", "Time left</dt><dd>11d13h"];
    check_large_job(1000, 8002, texts);
}

/// The page of a job with 125 generations of `steps` steps.
fn check_large_job(nodes: usize, steps: u64, [shown, progress, time_left]: [&str; 3]) {
    let dump = tempfile::tempdir().unwrap();
    write_logs(dump.path(), nodes, 125, steps);
    let (html, data) = report(dump.path());
    assert!(html.len() < 1 << 20, "{} bytes", html.len());
    assert!(data["series"]["max_loss"].as_array().unwrap().contains(&json!(9.5)), "the spike");
    let page = render(&format!("file://{}/report.html", dump.path().display()));
    for text in [progress, shown, "stage 1", "Show more of 124"] {
        assert!(page.contains(text), "{text}");
    }
    for text in ["3.2500", time_left, "<td>3 s</td><td>&lt;b&gt;full"] {
        assert!(page.contains(text), "{text}");
    }
    assert!(page.matches("</").count() < 10_000);
    assert_eq!(page.matches("&lt;/script&gt;&lt;img").count(), 1 + 100);
    assert!(!page.contains("<img"));
}

#[test]
#[ignore = "needs Chromium; `make test` probes for that"]
fn a_preemption_and_a_stop_are_not_shown_as_resizes() {
    let dump = tempfile::tempdir().unwrap();
    write_logs(dump.path(), 2, 5, 4);
    let path = dump.path().join("nodes/host-0/events.jsonl");
    let (preemption, stop) = (StopCause::Preemption.reason(), StopCause::Request.reason());
    let mut reasons = ["started", "a was preempted", preemption, stop, "b joins"].into_iter();
    let log = fs::read_to_string(&path).unwrap();
    let events = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let lines = events.map(|mut event| {
        if event["kind"] == "planned" {
            event["reason"] = reasons.next().into();
            event["failure"] = false.into();
        }
        format!("{event}\n")
    });
    fs::write(&path, String::from_iter(lines)).unwrap();
    report(dump.path());
    let page = render(&format!("file://{}/report.html", dump.path().display()));
    let rows = between(&page, "id=\"incidents\"", "</table>").split("<tr>").skip(2);
    let kinds = Vec::from_iter(rows.map(|row| between(row, "</i>", "<")));
    assert_eq!(kinds, ["resize", "stopped", "preempted", "preempted"]);
}

#[test]
#[ignore = "needs Chromium; `make test` probes for that"]
fn the_report_of_a_chaos_run_shows_its_verdict_faults_and_incidents() {
    let chaos = Chaos::new(Some("none"));
    chaos.run("--nodes=3 --faults=kill-leader --every=1s --count=1 --report=chaos.html", &[]);
    let page = render(&format!("file://{}/chaos.html", chaos.folder.path().display()));
    for (id, text) in [
        ("figures", "Verdict</dt><dd><span class=\"good\">pass"),
        ("accounting", "productive"),
        ("mesh", "stage 0"),
        ("checkpoints", "kept"),
        ("checks", "TRAJ-1"),
        ("faults", "kill-leader"),
        ("incidents", "detect"),
    ] {
        assert!(between(&page, &format!("id=\"{id}\""), " id=").contains(text), "{id}: {page}");
    }
}

#[test]
#[ignore = "needs Chromium; `make test` probes for that"]
fn the_dashboard_follows_a_job_and_serves_nothing_else() {
    let mut run = Run::start(fake("dashboard", 2, 100));
    run.wait_step(1, LIMIT);
    let mut command = Command::new(elastic());
    run.cluster().adopt(&mut command);
    command.args(["dashboard", "--listen=127.0.0.1:0", "--dump-folder"]).arg(run.folder());
    let mut server = command.stdout(Stdio::piped()).spawn().unwrap();
    let line = BufReader::new(server.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let address = between(&line, "http://", "/");
    let ask = |request: &str, host: &str| {
        let (mut stream, mut response) = (TcpStream::connect(address).unwrap(), String::new());
        write!(stream, "{request} HTTP/1.1\r\nHost: {host}\r\n\r\n").unwrap();
        stream.read_to_string(&mut response).unwrap();
        response
    };
    assert!(ask("GET /data.json", address).contains("\"state\":\"running\""));
    assert!(ask("POST /", address).starts_with("HTTP/1.1 405"));
    assert!(ask("GET /token", "localhost:1").starts_with("HTTP/1.1 404"));
    assert!(ask("GET /", "site.example").starts_with("HTTP/1.1 403"));
    run.hurry();
    run.finish(LIMIT);
    let (html, token) = (ask("GET /", address), fs::read_to_string(run.folder().join("token")));
    assert!(!html.contains(&token.unwrap()[3..]) && !html.contains("PRIVATE KEY"));
    let page = render(&format!("http://{address}/"));
    assert!(page.contains("400 / 400") && !page.contains("Not updating"), "{page}");
    server.kill().unwrap();
    server.wait().unwrap();
}

#[test]
#[ignore = "campaign: it waits out two silences"]
fn campaign_the_dashboard_tells_a_dead_job_from_one_that_it_cannot_ask() {
    let mut job = Job::fake();
    job.start(&["a"], "a", "--min-nodes 2 --checkpoint.folder other --elastic.step_timeout_s 6");
    job.wait("a line", |job| job.read("a.out").contains("no step in the first").then_some(()));
    // As on a login node, which shares the folder but not its sockets.
    fs::remove_file(job.path("outputs/nodes/a/admin.sock")).unwrap();
    let address = crate::membership::addresses(1)[0];
    job.spawn("dashboard", &mut job.elastic(&format!("dashboard --listen {address}")));
    let later = || {
        std::thread::sleep(std::time::Duration::from_secs(20));
        let mut stream = TcpStream::connect(address).unwrap();
        write!(stream, "GET /data.json HTTP/1.1\r\nHost: {address}\r\n\r\n").unwrap();
        let response = std::io::read_to_string(stream).unwrap();
        let data: Value = serde_json::from_str(response.lines().last().unwrap()).unwrap();
        (data["doing"].is_string(), data["silent_for"].is_u64())
    };
    assert_eq!(later(), (true, false));
    job.kill("a");
    assert_eq!(later(), (false, true));
}
