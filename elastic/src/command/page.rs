//! `elastic dashboard` and `elastic report`.

use std::{
    io,
    net::IpAddr,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use hyper::{Request, StatusCode, body::Incoming, header::HOST, http::uri::Authority};
use report::Journal;
use tokio::sync::watch;

use super::{
    fail, heartbeat,
    job::{no_job, storage_warning},
    print_line,
    remote::RemoteArgs,
};
use crate::{
    cli::{DashboardArgs, ReportArgs},
    exit::Exit,
    http,
};

const CONNECTIONS: usize = 64;
/// Several heartbeats, and an election.
const MAX_SILENCE: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn report(args: &ReportArgs) -> Exit {
    let dump = &args.target.dump_folder;
    if report::node_folders(dump).is_empty() {
        return fail(Exit::NoJob, &no_job(dump));
    }
    match write(dump, &args.out.clone().unwrap_or_else(|| dump.join("report.html")), None) {
        Ok(()) => Exit::Finished,
        Err(why) => fail(Exit::Failed, &why),
    }
}

/// Writes the report of the job in `dump`, with the result of `elastic chaos` if there is one.
pub(super) fn write(
    dump: &Path,
    out: &Path,
    chaos: Option<serde_json::Value>,
) -> Result<(), String> {
    let journal = Journal::read(dump).map_err(|error| error.to_string())?;
    let mut view = journal.view();
    if view.is_going() && chaos.is_none() {
        view.storage = storage_warning(dump, &RemoteArgs::default())().flatten();
    }
    view.chaos = chaos;
    std::fs::write(out, report::html(&view, false))
        .map_err(|error| format!("cannot write {}: {error}", out.display()))?;
    print_line(&format!("report: {}", out.display()));
    Ok(())
}

pub(super) fn dashboard(args: &DashboardArgs) -> Exit {
    let (dump, listen) = (&args.target.dump_folder, &args.listen);
    if report::node_folders(dump).is_empty() {
        return fail(Exit::NoJob, &no_job(dump));
    }
    match std::net::TcpListener::bind(listen).map(|listener| serve(listener, dump)) {
        Ok(Ok(())) => Exit::Finished,
        Ok(Err(error)) => fail(Exit::Failed, &error),
        Err(error) => {
            fail(Exit::Usage, &format!("--listen {listen}: {error}: choose another ADDR:PORT"))
        }
    }
}

fn serve(listener: std::net::TcpListener, dump: &Path) -> io::Result<()> {
    let (address, journal) = (listener.local_addr()?, Arc::new(Mutex::new(Journal::read(dump)?)));
    listener.set_nonblocking(true)?;
    print_line(&format!("dashboard: http://{address}/"));
    let news = follow(dump)?;
    let get = move |request| {
        std::future::ready(if address.ip().is_loopback() && !names_local_host(&request) {
            http::error(StatusCode::FORBIDDEN, "open this page as localhost or by IP address")
        } else {
            let news = news.borrow().clone();
            respond(&mut journal.lock().unwrap_or_else(PoisonError::into_inner), news, &request)
        })
    };
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        http::serve(tokio::net::TcpListener::from_std(listener)?, CONNECTIONS, TIMEOUT, get).await;
        Ok(())
    })
}

/// What a job's logs do not say.
#[derive(Clone)]
struct News {
    /// When a node last answered or wrote its heartbeat.
    heard: Instant,
    storage: Option<String>,
    doing: Option<String>,
}

/// Each source has a thread, because either may hang while the job is well.
fn follow(dump: &Path) -> io::Result<watch::Receiver<News>> {
    let (to, news) = watch::channel(News { heard: Instant::now(), storage: None, doing: None });
    let (asker, folder) = (to.clone(), dump.to_owned());
    std::thread::Builder::new().spawn(move || {
        let flags = RemoteArgs::default();
        let mut ask = storage_warning(&folder, &flags);
        while !asker.is_closed() {
            match ask() {
                Some(storage) => {
                    asker.send_modify(|it| (it.heard, it.storage) = (Instant::now(), storage))
                }
                None => asker.send_modify(|it| it.storage = None),
            }
            std::thread::sleep(POLL);
        }
    })?;
    let folder = dump.to_owned();
    std::thread::Builder::new().spawn(move || {
        let (mut last, mut changed) = (heartbeat::read(&folder), Instant::now());
        while !to.is_closed() {
            std::thread::sleep(POLL);
            if let Some(new) = heartbeat::read(&folder).filter(|new| last.as_ref() != Some(new)) {
                let doing = Some(last.insert(new).1.clone()).filter(|line| !line.is_empty());
                changed = Instant::now();
                to.send_modify(|it| (it.heard, it.doing) = (changed, doing));
            } else if changed.elapsed() > MAX_SILENCE {
                to.send_modify(|it| it.doing = None);
            }
        }
    })?;
    Ok(news)
}

/// Otherwise a website could read the page by pointing its own name at 127.0.0.1.
fn names_local_host(request: &Request<Incoming>) -> bool {
    let host = request.headers().get(HOST).map(|host| Authority::try_from(host.as_bytes()));
    let is_local = |name: &str| name == "localhost" || name.parse::<IpAddr>().is_ok();
    host.is_none_or(|host| host.is_ok_and(|host| is_local(host.host().trim_matches(['[', ']']))))
}

fn respond(journal: &mut Journal, news: News, request: &Request<Incoming>) -> http::Response {
    let path = request.uri().path();
    if !["/", "/data.json"].contains(&path) {
        return http::error(StatusCode::NOT_FOUND, "the dashboard is served at /");
    }
    if let Err(error) = journal.refresh() {
        return http::error(StatusCode::SERVICE_UNAVAILABLE, &error.to_string());
    }
    let mut view = journal.view();
    view.storage = news.storage;
    view.set_liveness(Some(news.heard.elapsed()).filter(|time| *time > MAX_SILENCE), news.doing);
    match path {
        "/" => http::ok("text/html; charset=utf-8", report::html(&view, true)),
        _ => http::ok("application/json", report::json(&view)),
    }
}
