//! `metrics.prometheus_listen`: this node's view of the job for Prometheus, in the
//! OpenMetrics text format at `/metrics`. Nothing is kept for it: every scrape asks
//! the agent how things are, as `elastic status` does.

use std::{path::PathBuf, sync::atomic::AtomicU64, time::Duration};

use actors::agent::{Request as Ask, Response as Answer, Status};
use anyhow::{Result, anyhow};
use hyper::{Request, StatusCode, body::Incoming};
use job::state::Standing;
use prometheus_client::{
    encoding::text::encode,
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::Registry,
};
use settings::Config;
use tokio::net::TcpListener;

use crate::{
    command::{run::machine::addresses::address, status_storage::StorageSummary},
    http,
    launch::role,
};

/// Scrapes at a time; further ones are hung up on.
const CONNECTIONS: usize = 8;
/// Longest time for one.
const PATIENCE: Duration = Duration::from_secs(5);
const FORMAT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Answers scrapes about the agent of the node whose folder this is, until dropped.
pub(crate) async fn serve(listener: TcpListener, folder: PathBuf) {
    http::serve(listener, CONNECTIONS, PATIENCE, move |request| respond(folder.clone(), request))
        .await;
}

async fn respond(folder: PathBuf, request: Request<Incoming>) -> http::Response {
    if request.uri().path() != "/metrics" {
        return http::error(StatusCode::NOT_FOUND, "metrics are served at /metrics");
    }
    match actors::agent::request(&folder, &Ask::Status).await {
        Ok(Answer::Status(status)) => http::ok(FORMAT, text(&status)),
        _ => http::error(StatusCode::SERVICE_UNAVAILABLE, "the agent does not answer"),
    }
}

type Real = Gauge<f64, AtomicU64>;
type Labels = Vec<(&'static str, String)>;

/// The whole answer.
fn text(status: &Status) -> String {
    let mut registry = Registry::with_prefix("elastic");
    job(&mut registry, status);
    let mut text = String::new();
    // A string takes everything.
    let _ = encode(&mut text, &registry);
    text
}

fn job(registry: &mut Registry, status: &Status) {
    let job = &status.job;
    let names = vec![("job", job.spec.job.to_string()), ("node", status.node.to_string())];
    let info = Family::<Labels, Gauge>::default();
    info.get_or_create(&names).set(1);
    registry.register("job", "The job, and the node that answers", info);

    let first = status.workers.iter().filter(|worker| worker.step.is_some()).max_by_key(|w| w.step);
    let step = first.and_then(|worker| worker.step).unwrap_or_default().max(job.committed.0);
    let mut count = |name, help, value: u64| {
        let gauge = Gauge::<i64>::default();
        gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
        registry.register(name, help, gauge);
    };
    count("step", "Steps applied", step);
    count("steps_planned", "Steps after which the job is finished", job.spec.total_steps.0);
    count("era", "The era", job.era.0.into());
    count("generation", "The newest generation", job.generation().0);
    let ranks = job.plan.as_ref().map_or(0, |plan| plan.members.len());
    count("ranks", "Ranks of the newest generation", ranks as u64);
    if let Some(saved) = job.checkpoints.keys().next_back() {
        count("checkpoint_step", "Step of the newest committed checkpoint", saved.0);
    }
    let storage = StorageSummary::new(status, std::slice::from_ref(status));
    count("unsaved_steps", "Steps since the newest checkpoint", storage.unsaved_steps);
    let exploded = job.loss_explosion().is_some().into();
    count("loss_exploded", "1 while the loss stays far above its best level", exploded);
    if let Some(tokens) = job.incidents.last_step().and_then(|last| last.tokens_seen) {
        count("tokens_seen", "Target tokens of all applied steps", tokens);
    }
    let mut measure = |name, help, value: Option<f64>| {
        if let Some(value) = value {
            let gauge = Real::default();
            gauge.set(value);
            registry.register(name, help, gauge);
        }
    };
    measure(
        "checkpoint_age_seconds",
        "Time since the newest checkpoint was committed",
        storage.checkpoint_age_seconds,
    );
    measure(
        "storage_failing_seconds",
        "How long checkpoints or a node store have failed to be written; 0 if they have not",
        storage.failing_seconds.or(Some(0.0)),
    );
    measure("loss", "Loss of this node's newest step", first.and_then(|w| w.loss).map(f64::from));
    measure(
        "tokens_per_second",
        "Tokens of the newest step of all ranks over its wall time",
        first.and_then(|worker| worker.tokens_per_s),
    );

    let nodes = Family::<Labels, Gauge>::default();
    for state in ["active", "leaving", "refused", "gone"] {
        let of = |node: &&job::state::Node| standing(&node.standing) == state;
        let count = job.nodes.values().filter(of).count();
        nodes.get_or_create(&label("state", state)).set(i64::try_from(count).unwrap_or(i64::MAX));
    }
    registry.register("nodes", "Nodes by membership state", nodes);

    let incidents = Family::<Labels, Counter>::default();
    let (failures, changes) = job.incidents.counts();
    for (kind, count) in [("failure", failures), ("change", changes)] {
        incidents.get_or_create(&label("kind", kind)).inc_by(count);
    }
    registry.register("incidents", "Recorded interruptions of training", incidents);

    // No counters: steps that are computed again leave one kind for another.
    let seconds = Family::<Labels, Real>::default();
    for (kind, micros) in job.incidents.accounting().kinds() {
        seconds.get_or_create(&label("kind", kind)).set(micros as f64 / 1e6);
    }
    registry.register("wall_seconds", "Wall time of the job by kind", seconds);
}

fn label(key: &'static str, value: &str) -> Labels {
    vec![(key, value.to_owned())]
}

fn standing(standing: &Standing) -> &'static str {
    match standing {
        Standing::Active => "active",
        Standing::Leaving => "leaving",
        Standing::Refused(_) => "refused",
        Standing::Gone(_) => "gone",
    }
}

/// Where this node is to be scraped.
pub(crate) fn listen(config: &Config) -> Result<Option<tokio::net::TcpListener>> {
    if !role().serves_metrics() {
        return Ok(None);
    }
    let Some(listen) = config.metrics.prometheus_listen.as_deref() else {
        return Ok(None);
    };
    let address = address(listen, "metrics.prometheus_listen")?;
    let cannot =
        |error| anyhow!("metrics.prometheus_listen = {listen}: {error}: choose another port");
    let listener = std::net::TcpListener::bind(address).map_err(cannot)?;
    listener.set_nonblocking(true).map_err(cannot)?;
    tokio::net::TcpListener::from_std(listener).map_err(cannot).map(Some)
}
