//! `profiling.enable_profiling`: where the time of a step goes, as a trace in Chrome's
//! format (chrome://tracing, ui.perfetto.dev).
//!
//! Whoever computes or communicates opens a `tracing` span with the target `profile`; its
//! name is the kind of work, and its field `name` says which. Outside of the steps that are
//! traced, a span costs one look at a flag.

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use serde_json::{Value, json};
use settings::Config;
use tracing::{
    Subscriber,
    field::{Field, Visit},
    span::{Attributes, Id},
    subscriber::Interest,
};
use tracing_subscriber::{Layer, filter::DynFilterFn, layer::Context, registry::LookupSpan};

/// Whether the present step is traced.
static ACTIVE: AtomicBool = AtomicBool::new(false);
static SPANS: Mutex<Vec<Span>> = Mutex::new(Vec::new());
/// Further spans of a trace are dropped: viewers give up long before.
const MOST: usize = 1 << 20;

struct Span {
    kind: &'static str,
    name: String,
    thread: String,
    began: Instant,
    ended: Instant,
}

/// The layer that collects spans.
pub(crate) fn layer<S>() -> impl Layer<S> + Send + Sync
where
    S: Subscriber + for<'lookup> LookupSpan<'lookup>,
{
    let filter = DynFilterFn::new(|_, _| ACTIVE.load(Ordering::Relaxed));
    Collector.with_filter(filter.with_callsite_filter(|callsite| match callsite.target() {
        "profile" => Interest::sometimes(),
        _ => Interest::never(),
    }))
}

struct Collector;

/// What a span is about, and since when it is entered.
#[derive(Default)]
struct Label {
    name: String,
    began: Option<Instant>,
}

impl Visit for Label {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "name" {
            self.name.insert_str(0, value);
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.name += &format!(" {} {value:?}", field.name());
    }
}

impl<S: Subscriber + for<'lookup> LookupSpan<'lookup>> Layer<S> for Collector {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut label = Label::default();
        attributes.record(&mut label);
        if let Some(span) = context.span(id) {
            span.extensions_mut().insert(label);
        }
    }

    fn on_enter(&self, id: &Id, context: Context<'_, S>) {
        if let Some(span) = context.span(id)
            && let Some(label) = span.extensions_mut().get_mut::<Label>()
        {
            label.began = Some(Instant::now());
        }
    }

    fn on_exit(&self, id: &Id, context: Context<'_, S>) {
        let ended = Instant::now();
        let Some(span) = context.span(id) else { return };
        let mut extensions = span.extensions_mut();
        let Some(label) = extensions.get_mut::<Label>() else { return };
        let Some(began) = label.began.take() else { return };
        let thread = std::thread::current().name().unwrap_or("unnamed").to_owned();
        let mut spans = SPANS.lock();
        if spans.len() < MOST {
            let (kind, name) = (span.name(), label.name.clone());
            spans.push(Span { kind, name, thread, began, ended });
        }
    }
}

/// Traces the last steps of each so many.
pub(crate) struct Profiler {
    folder: PathBuf,
    freq: u64,
    active: u64,
}

impl Profiler {
    /// None unless the configuration asks for it.
    pub(crate) fn new(config: &Config, dump_folder: &Path) -> Option<Self> {
        let keys = &config.profiling;
        let folder = dump_folder.join(&keys.save_traces_folder);
        let (freq, active) = (keys.profile_freq, keys.profiler_active);
        keys.enable_profiling.then_some(Self { folder, freq, active })
    }

    /// Step `step` begins, 1 for the first.
    pub(crate) fn begin(&self, step: u64) {
        let place = (step - 1) % self.freq;
        ACTIVE.store(place + self.active >= self.freq, Ordering::Relaxed);
    }

    /// Step `step` is applied: after the last one of a trace, it is written.
    pub(crate) fn end(&self, step: u64, rank: usize) {
        if !step.is_multiple_of(self.freq) {
            return;
        }
        ACTIVE.store(false, Ordering::Relaxed);
        let spans = std::mem::take(&mut *SPANS.lock());
        let folder = self.folder.join(format!("iteration_{step}"));
        let path = folder.join(format!("rank{rank}_trace.json"));
        let written = fs::create_dir_all(&folder)
            .and_then(|()| serde_json::to_vec(&trace(&spans, rank)).map_err(io::Error::other))
            .and_then(|text| fs::write(&path, text));
        if let Err(error) = written {
            tracing::warn!(%error, path = %path.display(), "a trace could not be written");
        }
    }
}

/// Complete events, at microseconds of the wall clock: ranks of one machine match.
fn trace(spans: &[Span], rank: usize) -> Value {
    let (now, clock) = (Instant::now(), Duration::from_micros(actors::clock::timestamp().0));
    let mut threads: Vec<&str> = Vec::new();
    let mut events = vec![json!({
        "name": "process_name", "ph": "M", "pid": rank, "args": {"name": format!("rank {rank}")},
    })];
    for Span { kind, name, thread, began, ended } in spans {
        let tid = threads.iter().position(|known| known == thread).unwrap_or_else(|| {
            threads.push(thread);
            threads.len() - 1
        });
        let began_at = clock.saturating_sub(now - *began);
        events.push(json!({
            "name": name, "cat": kind, "ph": "X", "pid": rank, "tid": tid,
            "ts": began_at.as_secs_f64() * 1e6, "dur": (*ended - *began).as_secs_f64() * 1e6,
        }));
    }
    for (tid, thread) in threads.iter().enumerate() {
        events.push(json!({
            "name": "thread_name", "ph": "M", "pid": rank, "tid": tid, "args": {"name": thread},
        }));
    }
    json!({"traceEvents": events, "displayTimeUnit": "ms"})
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn the_last_steps_of_each_ten_are_traced() {
        let folder = tempfile::tempdir().expect("a folder");
        let profiler = Profiler { folder: folder.path().into(), freq: 10, active: 2 };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer()), || {
            for step in 1..=20 {
                profiler.begin(step);
                tracing::trace_span!(target: "profile", "compute", name = "forward", step)
                    .in_scope(|| {});
                tracing::trace_span!(target: "other", "compute", name = "unseen").in_scope(|| {});
                profiler.end(step, 3);
            }
        });
        for (iteration, steps) in [
            (10, ["forward step 9", "forward step 10"]),
            (20, ["forward step 19", "forward step 20"]),
        ] {
            let path = folder.path().join(format!("iteration_{iteration}/rank3_trace.json"));
            let text = fs::read_to_string(path).expect("a trace");
            let trace: Value = serde_json::from_str(&text).expect("JSON");
            let events = trace["traceEvents"].as_array().expect("events");
            let work: Vec<_> = events.iter().filter(|event| event["ph"] == "X").collect();
            assert_eq!(work.iter().map(|event| &event["name"]).collect::<Vec<_>>(), steps);
            assert!(work.iter().all(|event| event["cat"] == "compute" && event["pid"] == 3));
        }
    }
}
