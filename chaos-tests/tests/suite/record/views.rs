//! Reads the same facts from each command that reports on a job, and compares them.

use std::{
    collections::BTreeMap,
    io::Write,
    net::TcpStream,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::{FOLDER, Fleet, TOTAL_STEPS};
use crate::{LIMIT, commands::TOKEN};

/// Where a command runs.
#[derive(Debug)]
pub(super) enum Machine {
    /// It can only read the checkpoint folder.
    WithoutToken,
    /// It can also ask the nodes.
    WithToken,
    /// It has only this node's dump folder.
    Node(String),
}

impl Machine {
    fn stdout(&self, fleet: &Fleet, command: &str) -> String {
        let flags = match self {
            Self::Node(name) => format!("--dump-folder {name}"),
            Self::WithoutToken | Self::WithToken => format!("--checkpoint-folder {FOLDER}"),
        };
        let mut command = fleet.job.elastic(&format!("{command} {flags}"));
        match self {
            Self::WithToken => command.env("ELASTIC_TOKEN", TOKEN),
            Self::WithoutToken | Self::Node(_) => command.env_remove("ELASTIC_TOKEN"),
        };
        String::from_utf8(command.output().expect("elastic starts").stdout).unwrap()
    }

    /// The data of the page.
    pub(super) fn report(&self, fleet: &Fleet) -> Option<Value> {
        let file = format!("{self:?}.html").replace('"', "");
        self.stdout(fleet, &format!("report --out {file}"));
        let html = fleet.job.read(&file);
        let (_, data) = html.split_once("data-live=\"false\">")?;
        serde_json::from_str(data.split_once("</script>")?.0).ok()
    }

    fn status_json(&self, fleet: &Fleet) -> Option<Value> {
        let status: Value = serde_json::from_str(&self.stdout(fleet, "status --json")).ok()?;
        let count = |kind: &str| status["incidents"][kind].as_u64();
        Some(json!({
            "condition": status["job"]["condition"],
            "step": status["step"],
            "loss": status["loss"],
            "capacity": status["capacity"],
            "incidents": count("failures")? + count("changes")?,
            "digest": status["digests"]["weights_sha256"],
        }))
    }

    fn status(&self, fleet: &Fleet) -> Option<Value> {
        let text = self.stdout(fleet, "status");
        let (condition, rest) = text.split("  ").nth(1)?.split_once(" at step ")?;
        let step: u64 = rest.trim().split_once(&format!("/{TOTAL_STEPS}"))?.0.parse().ok()?;
        Some(json!({
            "condition": condition.split(" (").next()?.replace(' ', "_"),
            "step": step,
            "digest": text.lines().find_map(|line| line.strip_prefix("weights sha256 ")),
        }))
    }

    fn events(&self, fleet: &Fleet) -> Option<Value> {
        let text = self.stdout(fleet, "events");
        assert!(!text.contains("dp_replicate") && !text.contains(" saw: "), "{text}");
        let text = self.stdout(fleet, "events --verbose");
        let rows = text.lines().filter(|line| line.starts_with(char::is_numeric));
        let rows = Vec::from_iter(rows.map(|row| Vec::from_iter(row.split_whitespace())));
        for row in &rows {
            let times = Vec::from_iter(row[7..15].iter().map(|time| time.parse::<i64>().unwrap()));
            assert!((times[0] - times[1..].iter().sum::<i64>()).abs() <= 4, "{text}");
        }
        let column = |index: usize| Vec::from_iter(rows.iter().map(|row| row[index]));
        let ranks = Vec::from_iter(rows.iter().map(|row| row[1..4].join(" ")));
        (!text.is_empty()).then(|| {
            json!({"incidents": rows.len(), "ranks": ranks, "redone": column(6), "pauses": column(7)})
        })
    }
}

fn page_facts(page: &Value) -> Option<Value> {
    let incidents = page["incidents"].as_array()?;
    let column = |cell: fn(&Value) -> String| Vec::from_iter(incidents.iter().map(cell));
    Some(json!({
        "condition": page["condition"],
        "step": page["step"],
        "loss": page["loss"],
        "digest": page["digests"]["weights_sha256"],
        "incidents": page["incident_count"],
        "ranks": column(|row| format!("{} > {}", row["ranks"][0], row["ranks"][1])),
        "redone": column(|row| row["steps_redone"].to_string()),
        "pauses": column(|row| {
            let micros = row["end"].as_u64().unwrap() - row["start"].as_u64().unwrap();
            format!("{:.0}", micros as f64 / 1e3)
        }),
    }))
}

fn dashboard(address: &str) -> Option<Value> {
    let mut stream = TcpStream::connect(address).ok()?;
    write!(stream, "GET /data.json HTTP/1.1\r\nHost: {address}\r\n\r\n").ok()?;
    serde_json::from_str(std::io::read_to_string(stream).ok()?.lines().last()?).ok()
}

/// The facts of each view. Some commands wait for a heartbeat, so all run at once.
fn read_all(fleet: &Fleet, machines: &[Machine]) -> Vec<(String, Option<Value>)> {
    type Read = fn(&Machine, &Fleet) -> Option<Value>;
    let commands: [(&str, Read); 4] = [
        ("status --json", Machine::status_json),
        ("status", Machine::status),
        ("events", Machine::events),
        ("report", |machine, fleet| page_facts(&machine.report(fleet)?)),
    ];
    let mut views = std::thread::scope(|scope| {
        let mut readers = Vec::new();
        for machine in machines {
            for (command, read) in commands {
                let name = format!("{command} on {machine:?}");
                readers.push((name, scope.spawn(move || read(machine, fleet))));
            }
        }
        Vec::from_iter(readers.into_iter().map(|(name, reader)| (name, reader.join().unwrap())))
    });
    views
        .push(("dashboard".into(), dashboard(&fleet.dashboard).and_then(|page| page_facts(&page))));
    views
}

/// The error is the first difference among the views.
fn compare(fleet: &Fleet, machines: &[Machine], expected: &Value) -> Result<(), String> {
    let views = read_all(fleet, machines);
    let losses = fleet.losses();
    let condition = expected["condition"].as_str().unwrap();
    let mut known: BTreeMap<String, Value> = serde_json::from_value(expected.clone()).unwrap();
    for (name, facts) in &views {
        let mut facts = facts.clone().ok_or_else(|| format!("{name} has no answer"))?;
        let facts = facts.as_object_mut().unwrap();
        if let Some(loss) = facts.remove("loss") {
            let logged = facts["step"].as_u64().and_then(|step| losses.get(&step)).copied();
            // The record's loss may be that of the last step that the leader has heard of.
            let is_exact = matches!(condition, "stopped" | "preempted" | "finished");
            let loss = loss.as_f64().map(|loss| loss as f32);
            let is_logged = losses.values().any(|known| Some(*known) == loss);
            if !is_logged || is_exact && loss != logged {
                return Err(format!("{name} has the loss {loss:?}, and the logs {logged:?}"));
            }
        }
        // What still changes differs between two readings.
        if condition == "training" {
            facts.remove("step");
        }
        if let ("waiting_for_nodes", Some(Value::Array(pauses))) =
            (condition, facts.get_mut("pauses"))
        {
            pauses.pop();
        }
        for (key, value) in facts.iter() {
            let other = known.entry(key.clone()).or_insert_with(|| value.clone());
            if other != value {
                return Err(format!("{name} has {key} = {value}, and not {other}: {views:?}"));
            }
        }
    }
    Ok(())
}

/// Views lag by a moment, so this waits until they agree with `expected` and with each other.
#[track_caller]
pub(super) fn agree(fleet: &Fleet, machines: &[Machine], expected: &Value) {
    let began = Instant::now();
    // The dashboard polls, so it is the last to know, and the cheapest to ask.
    let shows_condition = |page: Value| page["condition"] == expected["condition"];
    while !dashboard(&fleet.dashboard).is_some_and(shows_condition) && began.elapsed() < LIMIT / 2 {
        std::thread::sleep(Duration::from_millis(200));
    }
    loop {
        match compare(fleet, machines, expected) {
            Ok(()) => return,
            Err(difference) => assert!(began.elapsed() < LIMIT / 2, "{expected}: {difference}"),
        }
        std::thread::sleep(Duration::from_secs(2));
    }
}
