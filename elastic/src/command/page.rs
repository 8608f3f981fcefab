//! `elastic dashboard` serves a job's HTML page, and `elastic report` writes it to a file. Both
//! render a `Journal`, which holds the job's record, and its logs if a dump folder has them.

use std::{
    io,
    net::{IpAddr, TcpListener},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use actors::agent::folder::record::JobRecord;
use anyhow::{Context, Result, anyhow};
use common::exit::Exit;
use dcp::Folder;
use hyper::{Request, StatusCode, body::Incoming, header::HOST, http::uri::Authority};
use job::overview::Overview;
use job_types::answers::{self, Answer};
use parking_lot::Mutex;
use report::{Journal, set_liveness};
use tokio::sync::watch;

use super::{
    ExitError, heartbeat,
    job::{Agents, no_job},
    print_line,
    remote::{self, RemoteArgs},
    status_storage::StorageSummary,
};
use crate::{
    cli::{DashboardArgs, ReportArgs},
    http,
};

const CONNECTIONS: usize = 64;
/// When a job counts as silent. It allows for several heartbeats and an election.
const MAX_SILENCE: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_secs(2);
/// A bucket bills each request, and the record of a job that trains changes no more often.
const BUCKET_POLL: Duration = Duration::from_secs(10);
/// A job that has ended is still polled, because it may be started again.
const ENDED_BUCKET_POLL: Duration = Duration::from_secs(60);
/// How long the page shows a record that can no longer be read.
const MAX_RECORD_AGE: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn report(args: &ReportArgs, flags: &RemoteArgs) -> Result<Exit, ExitError> {
    let dump = &args.target.dump_folder;
    let mut journal = open(dump, flags)?;
    let mut storage = None;
    if journal.view().is_going() {
        let mut job = Agents::new(dump, flags);
        match job.status() {
            Ok(status) => {
                storage = storage_warning(&status);
                journal.set_live(Some(Overview::of(&status.job)));
            }
            Err(unanswered) => {
                // No agent answers. This rereads the record, marked silent if it has no heartbeat.
                if let Some(record) = job.look_up(unanswered).record {
                    journal.set_record(record);
                }
            }
        }
    }
    let default = if journal.has_logs() { dump.join("report.html") } else { "report.html".into() };
    let mut view = journal.view();
    view.storage = storage;
    save(&view, args.out.as_ref().unwrap_or(&default)).map_err(ExitError::failed)?;
    Ok(Exit::Finished)
}

/// Writes the report of the job in `dump`, with the result of `elastic chaos` if there is one.
pub(super) fn write(dump: &Path, out: &Path, chaos: Option<serde_json::Value>) -> Result<()> {
    let journal = Journal::read(dump)?;
    let mut view = journal.view();
    view.chaos = chaos;
    save(&view, out)
}

fn save(view: &report::View<'_>, out: &Path) -> Result<()> {
    std::fs::write(out, report::html(view, /* live */ false))
        .with_context(|| format!("cannot write {}", out.display()))?;
    print_line(&format!("report: {}", out.display()));
    Ok(())
}

/// Reads the job's record and the logs in `dump`. If they are of different jobs, the record wins if
/// `flags` name the job or `dump` has no nodes. Otherwise `set_record` drops it.
fn open(dump: &Path, flags: &RemoteArgs) -> Result<Journal, ExitError> {
    let folder = flags.folder(dump).map_err(ExitError::no_job)?;
    let record = match JobRecord::read(&folder) {
        Ok(None) if flags.names_job() => {
            return Err(ExitError::no_job(anyhow!("no job in {}", folder.root().display())));
        }
        Err(why) if flags.names_job() => return Err(ExitError::msg(Exit::NoJob, why)),
        record => record.ok().flatten(),
    };
    let has_nodes = !report::node_folders(dump).is_empty();
    let mut journal = Journal::read(dump).map_err(ExitError::failed)?;
    match record {
        Some(record) => {
            if !journal.belongs_to(&record) && (flags.names_job() || !has_nodes) {
                journal =
                    Journal::without_logs(if flags.names_job() { folder.root() } else { dump });
            }
            journal.set_record(record);
        }
        None if has_nodes => {}
        None => return Err(ExitError::msg(Exit::NoJob, no_job(dump))),
    }
    journal.answers = answers(&folder).unwrap_or_default();
    Ok(journal)
}

/// The engine keeps them in the checkpoint folder, and so does the package's script, except in a bucket.
fn answers(folder: &dcp::Folder) -> Option<Vec<Answer>> {
    let places = [folder.root().to_owned(), folder.root().join("answers")];
    let read = |place: &std::path::PathBuf| {
        dcp::Dir::at(place).ok()?.read(answers::FILE, answers::MAX_BYTES).ok()
    };
    serde_json::from_slice(&places.iter().find_map(read)?).ok()
}

fn storage_warning(status: &actors::agent::Status) -> Option<String> {
    StorageSummary::new(status, std::slice::from_ref(status)).warning()
}

pub(super) fn dashboard(args: &DashboardArgs, flags: &RemoteArgs) -> Result<Exit, ExitError> {
    let dump = &args.target.dump_folder;
    let listen = &args.listen;
    let journal = open(dump, flags)?;
    let listener = TcpListener::bind(listen)
        .map_err(|error| anyhow!("--listen {listen}: {error}: choose another ADDR:PORT"))?;
    serve(listener, journal, dump, flags).map_err(ExitError::failed)?;
    Ok(Exit::Finished)
}

fn serve(listener: TcpListener, journal: Journal, dump: &Path, flags: &RemoteArgs) -> Result<()> {
    let address = listener.local_addr()?;
    listener.set_nonblocking(true)?;
    print_line(&format!("dashboard: http://{address}/"));
    let began = Instant::now();
    let (sender, polled) = watch::channel(Polled::default());
    if journal.has_logs() {
        follow_nodes(dump, sender.clone())?;
    }
    follow_record(flags.folder(dump)?, sender)?;
    let journal = Arc::new(Mutex::new(journal));
    let get = move |request: Request<Incoming>| {
        std::future::ready(if address.ip().is_loopback() && !names_local_host(&request) {
            http::error(StatusCode::FORBIDDEN, "open this page as localhost or by IP address")
        } else {
            let polled = polled.borrow().clone();
            let mut journal = journal.lock();
            respond(&mut journal, polled, began, request.uri().path())
        })
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        http::serve(tokio::net::TcpListener::from_std(listener)?, CONNECTIONS, TIMEOUT, get).await;
        Ok(())
    })
}

/// What the dashboard's polling threads have learned, beyond the job's logs.
#[derive(Clone, Default)]
struct Polled {
    /// When a node last answered or wrote a heartbeat.
    last_heard: Option<Instant>,
    storage_warning: Option<String>,
    /// The current activity, according to the heartbeat file.
    doing: Option<String>,
    /// A local agent's answer, which is newer than the logs and the record.
    live: Option<Overview>,
    /// The latest record, and whether the checkpoint folder showed a sign of life with it.
    record: Option<(JobRecord, bool)>,
    /// Since when the record cannot be read, and why.
    unreadable: Option<(Instant, String)>,
}

fn follow_record(folder: Folder, sender: watch::Sender<Polled>) -> io::Result<()> {
    std::thread::Builder::new().spawn(move || {
        while !sender.is_closed() {
            let no_job = || format!("no job in {}", folder.root().display());
            let mut bucket_poll = BUCKET_POLL;
            match JobRecord::read(&folder).and_then(|record| record.ok_or_else(no_job)) {
                Ok(record) => {
                    let has_ended = record.overview.condition.has_ended();
                    if has_ended {
                        bucket_poll = ENDED_BUCKET_POLL;
                    }
                    let is_running = !has_ended && remote::is_running(&folder);
                    sender.send_modify(|polled| {
                        polled.last_heard = polled.last_heard.max(is_running.then(Instant::now));
                        polled.record = Some((record, is_running));
                        polled.unreadable = None;
                    });
                }
                Err(why) => sender.send_modify(|polled| {
                    let since =
                        polled.unreadable.take().map_or_else(Instant::now, |(since, _)| since);
                    polled.unreadable = Some((since, why));
                }),
            }
            std::thread::sleep(if folder.is_bucket() { bucket_poll } else { POLL });
        }
    })?;
    Ok(())
}

/// Polls the local agents and the heartbeat file on separate threads, because either may hang.
fn follow_nodes(dump: &Path, sender: watch::Sender<Polled>) -> io::Result<()> {
    let status_sender = sender.clone();
    let folder = dump.to_owned();
    std::thread::Builder::new().spawn(move || {
        let flags = RemoteArgs::default();
        let mut job = Agents::new(&folder, &flags);
        while !status_sender.is_closed() {
            let status = job.status().ok();
            status_sender.send_modify(|polled| {
                polled.last_heard = polled.last_heard.max(status.is_some().then(Instant::now));
                polled.live = status.as_ref().map(|status| Overview::of(&status.job));
                polled.storage_warning = status.as_deref().and_then(storage_warning);
            });
            std::thread::sleep(POLL);
        }
    })?;
    let folder = dump.to_owned();
    std::thread::Builder::new().spawn(move || {
        let (mut last, mut changed) = (heartbeat::read(&folder), Instant::now());
        while !sender.is_closed() {
            std::thread::sleep(POLL);
            if let Some(new) = heartbeat::read(&folder).filter(|new| last.as_ref() != Some(new)) {
                let (_timestamp, doing) = last.insert(new);
                let doing = Some(doing.clone()).filter(|line| !line.is_empty());
                changed = Instant::now();
                sender.send_modify(|it| (it.last_heard, it.doing) = (Some(changed), doing));
            } else if changed.elapsed() > MAX_SILENCE {
                sender.send_modify(|it| it.doing = None);
            }
        }
    })?;
    Ok(())
}

/// Guards against DNS rebinding: a website could point its own name at 127.0.0.1 to read the page.
fn names_local_host(request: &Request<Incoming>) -> bool {
    let host = request.headers().get(HOST).map(|host| Authority::try_from(host.as_bytes()));
    let is_local = |name: &str| name == "localhost" || name.parse::<IpAddr>().is_ok();
    host.is_none_or(|host| host.is_ok_and(|host| is_local(host.host().trim_matches(['[', ']']))))
}

fn respond(journal: &mut Journal, polled: Polled, began: Instant, path: &str) -> http::Response {
    if !["/", "/data.json"].contains(&path) {
        return http::error(StatusCode::NOT_FOUND, "the dashboard is served at /");
    }
    if let Err(error) = journal.refresh() {
        return http::error(StatusCode::SERVICE_UNAVAILABLE, &error.to_string());
    }
    if let Some((since, why)) = &polled.unreadable
        && since.elapsed() > MAX_RECORD_AGE
        && !journal.has_logs()
    {
        return http::error(StatusCode::SERVICE_UNAVAILABLE, why);
    }
    journal.set_live(polled.live);
    let mut silence = polled.last_heard.unwrap_or(began).elapsed();
    if let Some((mut record, is_running)) = polled.record {
        if is_running && !journal.has_logs() {
            // A slow bucket may take longer than the limit to show the next heartbeat.
            silence = Duration::ZERO;
        } else if !is_running && (polled.last_heard.is_none() || silence > MAX_SILENCE) {
            record.overview.mark_silent(); // The job's condition becomes "silent".
        }
        journal.set_record(record);
    }
    let mut view = journal.view();
    view.storage = polled.storage_warning;
    let silent_for = (silence > MAX_SILENCE).then_some(silence);
    set_liveness(&mut view, silent_for, polled.doing);
    match path {
        "/" => http::ok("text/html; charset=utf-8", report::html(&view, /* live */ true)),
        _ => http::ok("application/json", report::json(&view)),
    }
}
