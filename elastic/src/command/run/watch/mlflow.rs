//! `metrics.enable_mlflow`: MLflow's REST API. A job's run is found again by a tag.

use std::path::Path;

use anyhow::{Context, Result, anyhow};
use reqwest::{Certificate, Identity, Method, StatusCode, Url};
use serde_json::{Value, json};

use super::{
    client::{Http, Tls, url_in},
    outbox::{Failure, Sink, Status},
    shown::{Mark, Shown},
    tracker::{End, Entry, Point, Run, number},
};
use crate::command::run::watch::{LOSS, VALIDATION};
use crate::launch::allocation::variable;

const URI: &str = "MLFLOW_TRACKING_URI";
const TAG: &str = "elastic.job";
/// The server's limits for one request, and for a value.
const MAX_METRICS: usize = 1000;
const MAX_PARAMS: usize = 100;
const MAX_VALUE: usize = 500;

pub(super) struct Mlflow {
    server: Url,
    http: Http,
    /// MLflow's ID of the run, while this node logs to it.
    run: Option<String>,
    /// Filters out the steps that are redone after a rollback.
    shown: Shown,
}

/// The TLS variables of MLflow's own client.
fn tls() -> Result<Tls> {
    fn read<T>(name: &str, parse: fn(&[u8]) -> reqwest::Result<T>) -> Result<Option<T>> {
        let Some(path) = variable(name) else { return Ok(None) };
        let bytes = std::fs::read(&path).with_context(|| format!("{name} = {path}"))?;
        parse(&bytes).map(Some).map_err(|_| anyhow!("{name} = {path}: it is not a valid PEM file"))
    }
    let insecure = variable("MLFLOW_TRACKING_INSECURE_TLS").map(|text| text.to_lowercase());
    Ok(Tls {
        authorities: read("MLFLOW_TRACKING_SERVER_CERT_PATH", Certificate::from_pem_bundle)?,
        identity: read("MLFLOW_TRACKING_CLIENT_CERT_PATH", Identity::from_pem)?,
        is_insecure: matches!(insecure.as_deref(), Some("true" | "1")),
    })
}

impl Mlflow {
    pub(super) fn new(dump_folder: &Path) -> Result<Self> {
        let server = url_in(URI)?.with_context(|| format!("{URI} is not set"))?;
        let http = Http::with(tls()?);
        Ok(Self { server, http, run: None, shown: Shown::new(dump_folder.join(".mlflow-step")) })
    }

    /// A null `body` makes it a GET request. A missing resource gives null.
    fn call(&mut self, path: &str, query: &[(&str, &str)], body: Value) -> Result<Value, Failure> {
        let mut url = self.server.clone();
        url.set_path(&format!("{}/api/2.0/mlflow/{path}", url.path().trim_end_matches('/')));
        query.iter().for_each(|(key, value)| _ = url.query_pairs_mut().append_pair(key, value));
        let (status, answer) = self.http.send(&url, |client, url| {
            let mut request = match body.is_null() {
                true => client.request(Method::GET, url),
                false => client.post(url).body(body.to_string()),
            };
            if let Some(workspace) = variable("MLFLOW_WORKSPACE") {
                request = request.header("X-MLFLOW-WORKSPACE", workspace.trim());
            }
            match (variable("MLFLOW_TRACKING_USERNAME"), variable("MLFLOW_TRACKING_TOKEN")) {
                (Some(user), _) => request.basic_auth(user, variable("MLFLOW_TRACKING_PASSWORD")),
                (None, Some(token)) => request.bearer_auth(token),
                (None, None) => request,
            }
        })?;
        match status {
            _ if status.is_success() => Ok(answer),
            StatusCode::NOT_FOUND if body.is_null() => Ok(Value::Null),
            _ => {
                let why = answer["message"].as_str().unwrap_or_default();
                Err(Failure::Rejected(format!("{path} was answered with {status} {why:.300}")))
            }
        }
    }

    fn post(&mut self, path: &str, body: Value) -> Result<Value, Failure> {
        self.call(path, &[], body)
    }

    fn experiment(&mut self) -> Result<String, Failure> {
        if let Some(id) = variable("MLFLOW_EXPERIMENT_ID") {
            return Ok(id);
        }
        let name = variable("MLFLOW_EXPERIMENT_NAME").unwrap_or_else(|| "elastic".into());
        let found =
            self.call("experiments/get-by-name", &[("experiment_name", &name)], Value::Null)?;
        if !found.is_null() {
            return id(&found["experiment"]["experiment_id"]);
        }
        match self.post("experiments/create", json!({"name": name})) {
            // Another job may have just created it.
            Err(Failure::Rejected(why)) => Err(Failure::Transient(why)),
            created => id(&created?["experiment_id"]),
        }
    }

    /// The run that `MLFLOW_RUN_ID` names, or else the job's own, which is created if it is new.
    fn find(&mut self, run: &Run) -> Result<Value, Failure> {
        if let Some(id) = variable("MLFLOW_RUN_ID") {
            let found = self.call("runs/get", &[("run_id", &id)], Value::Null)?;
            let missing = || Failure::Rejected(format!("MLFLOW_RUN_ID = {id} names no run"));
            return found.get("run").cloned().ok_or_else(missing);
        }
        let experiment = self.experiment()?;
        let search = json!({
            "experiment_ids": [experiment],
            "filter": format!("tags.`{TAG}` = '{}'", run.id),
            "order_by": ["attributes.run_id"],
            "max_results": 1,
        });
        let mut found = self.post("runs/search", search)?.pointer("/runs/0").cloned();
        if found.is_none() {
            let new = json!({
                "experiment_id": experiment,
                "run_name": run.name,
                "start_time": run.created.0 / 1000,
                "tags": [{"key": TAG, "value": run.id}],
            });
            found = self.post("runs/create", new)?.get("run").cloned();
        }
        Ok(found.unwrap_or_default())
    }

    /// Marks the job's run as running.
    fn open(&mut self, run: &Run) -> Result<String, Failure> {
        let found = self.find(run)?;
        let id = id(&found["info"]["run_id"])?;
        self.shown.open(&id, latest(&found));
        self.post("runs/update", json!({"run_id": id, "status": "RUNNING"}))?;
        let param = |(key, value): (&String, &Value)| {
            let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            json!({"key": key, "value": format!("{value:.MAX_VALUE$}")})
        };
        for params in Vec::from_iter(run.settings.iter().map(param)).chunks(MAX_PARAMS) {
            // Parameters cannot change, so those of a reconfigured job are rejected.
            let logged = self.post("runs/log-batch", json!({"run_id": id, "params": params}));
            if let Err(failure @ Failure::Transient(_)) = logged {
                return Err(failure);
            }
        }
        Ok(id)
    }

    fn log(&mut self, run: &Run, points: &[&Point]) -> Result<(), Failure> {
        // After an error, the run is looked up again: it may have been deleted.
        let id = self.run.take().map_or_else(|| self.open(run), Ok)?;
        let metrics = points.iter().filter(|point| self.shown.insert(point)).flat_map(
            |Point { step, at, values }| {
                values.iter().map(move |(tag, value)| {
                    let (key, value) = (metric_name(tag), number(*value));
                    json!({"key": key, "value": value, "timestamp": at.0 / 1000, "step": step})
                })
            },
        );
        for metrics in Vec::from_iter(metrics).chunks(MAX_METRICS) {
            self.post("runs/log-batch", json!({"run_id": id, "metrics": metrics}))?;
        }
        self.shown.store();
        self.run = Some(id);
        Ok(())
    }

    fn end(&mut self, end: End) -> Result<(), Failure> {
        let status = match end {
            End::Moved => None,
            End::Stopped => Some("KILLED"),
            End::Finished => Some("FINISHED"),
            End::Failed => Some("FAILED"),
        };
        if let (Some(id), Some(status)) = (self.run.clone(), status) {
            let now = actors::clock::timestamp().0 / 1000;
            self.post("runs/update", json!({"run_id": id, "status": status, "end_time": now}))?;
        }
        self.run = None;
        Ok(())
    }
}

impl Sink for Mlflow {
    type Item = Entry;
    const NAMES: (&'static str, &'static str) = ("MLflow", "points");
    const CAPACITY: usize = 4096;
    const BATCH: usize = 64;
    /// About an hour.
    const ATTEMPTS: u32 = 20;

    /// The server ignores a point that a retry repeats.
    fn deliver(&mut self, entries: &[Entry], _: &Status) -> Result<(), Failure> {
        for part in entries.split_inclusive(|entry| matches!(entry, Entry::End(_))) {
            let points = part.iter().filter_map(|entry| match entry {
                Entry::Point(_, point) => Some(point),
                Entry::End(_) => None,
            });
            if let Some(Entry::Point(run, _)) = part.first() {
                self.log(run, &Vec::from_iter(points))?;
            }
            if let Some(Entry::End(end)) = part.last() {
                self.end(*end)?;
            }
        }
        Ok(())
    }
}

/// The latest loss point that the server has in `run`. Other metrics may be other programs'.
fn latest(run: &Value) -> Option<Mark> {
    let integer = |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok());
    let metrics = run["data"]["metrics"].as_array()?.iter();
    let marks =
        metrics.filter(|it| it["key"] == LOSS || it["key"] == VALIDATION).filter_map(|it| {
            let (step, at_ms) = (integer(&it["step"])?, integer(&it["timestamp"])?);
            Some(Mark { step, is_validation: it["key"] == VALIDATION, at_ms })
        });
    marks.max()
}

fn id(value: &Value) -> Result<String, Failure> {
    let missing = || Failure::Rejected(format!("the answer has no ID: check {URI}"));
    value.as_str().map(str::to_owned).ok_or_else(missing)
}

/// MLflow allows neither parentheses nor `%` in a name.
fn metric_name(tag: &str) -> String {
    tag.replace('%', "percent").replace('(', "_").replace(')', "")
}
