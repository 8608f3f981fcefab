//! Polls for this machine's preemption notice, and makes the node leave by its deadline.

mod cloud;
mod dmi;
mod file;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use actors::{
    agent::{UNKNOWN_DEADLINE, Wish},
    clock,
};
use anyhow::{Result, bail};
use common::{console, error::describe};
use time::OffsetDateTime;

use cloud::{Metadata, Provider};
use settings::Config;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SIGNAL_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Maintenance may be announced days ahead. The node trains until it is this close.
const HORIZON: Duration = Duration::from_secs(15 * 60);

/// Where notices come from.
#[derive(Clone)]
pub(crate) struct Source(Kind);

#[derive(Clone)]
enum Kind {
    Cloud(Box<Metadata>),
    File(PathBuf),
}

#[derive(Debug, PartialEq, Eq)]
struct Notice {
    what: String,
    time_left: Option<Duration>,
}

impl Source {
    /// Checks the keys, without contacting anything. Returns `None` if notices are off.
    pub(crate) fn new(config: &Config) -> Result<Option<Self>> {
        let name = config.elastic.preemption_notice.as_deref();
        let endpoint = config.elastic.preemption_endpoint.as_deref();
        let provider = name.and_then(Provider::named);
        let seconds = config.elastic.preemption_notice_s;
        if let Some(seconds) = seconds
            && provider != Some(Provider::Gcp)
        {
            bail!(
                "elastic.preemption_notice_s = {seconds} needs elastic.preemption_notice = gcp: \
                 other notices state their deadline"
            );
        }
        if let Some(provider) = provider {
            let metadata = Metadata::new(provider, endpoint, seconds)?;
            return Ok(Some(Self(Kind::Cloud(Box::new(metadata)))));
        }
        let path = name.and_then(|name| name.strip_prefix("file:")).filter(|path| !path.is_empty());
        match (name, path.map(PathBuf::from), endpoint) {
            (Some(name), None, _) if name != "off" => bail!(
                "elastic.preemption_notice = {name:?}: expected aws, gcp, azure, file:PATH or off"
            ),
            (_, _, Some(endpoint)) => bail!(
                "elastic.preemption_endpoint = {endpoint:?} needs elastic.preemption_notice = aws, \
                 gcp or azure"
            ),
            (_, Some(path), _) if path.is_dir() => bail!(
                "elastic.preemption_notice: {} is a folder: name the file that will appear",
                path.display()
            ),
            (_, path, _) => Ok(path.map(|path| Self(Kind::File(path)))),
        }
    }

    /// Polls until there is a notice, and then sets `preempted`. An outage is reported once.
    pub(crate) async fn watch(mut self, preempted: Arc<OnceLock<()>>) -> Wish {
        let mut failing = false;
        let Notice { what, time_left } = loop {
            let polled = self.poll().await;
            let was_failing = std::mem::replace(&mut failing, polled.is_err());
            match polled {
                Ok(Some(notice)) => break notice,
                Ok(_) if was_failing => warn("preemption notices can be read again"),
                Err(error) if !was_failing => warn(&format!(
                    "cannot read preemption notices (elastic.preemption_notice), retrying: {}",
                    describe(error)
                )),
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let within = time_left.map(|left| format!(" within {} s", left.as_secs()));
        warn(&format!("preemption notice ({what}): leaving{}", within.unwrap_or_default()));
        preempted.get_or_init(|| ());
        Wish::LeaveBy(time_left.map_or(UNKNOWN_DEADLINE, |left| clock::now() + left))
    }

    async fn poll(&mut self) -> Result<Option<Notice>> {
        let notice = match &mut self.0 {
            Kind::Cloud(metadata) => metadata.poll().await?,
            Kind::File(path) => file::poll(path).await?,
        };
        Ok(notice.filter(|notice| notice.time_left.is_none_or(|left| left <= HORIZON)))
    }
}

/// The stop request (`Wish`) for a signal. A cloud may send the signal together with its notice, so
/// this polls once more (STOP-4). [`Source::watch`] supplies the deadline later.
pub(crate) async fn on_signal(source: Option<&Source>, preempted: &OnceLock<()>) -> Wish {
    // The watcher's own request may hang, so this one does not wait for it.
    if preempted.get().is_none()
        && let Some(mut source) = source.cloned()
        && let Ok(Ok(Some(_))) = tokio::time::timeout(SIGNAL_POLL_TIMEOUT, source.poll()).await
    {
        preempted.get_or_init(|| ());
    }
    preempted.get().map_or(Wish::Leave, |()| Wish::LeaveBy(UNKNOWN_DEADLINE))
}

/// Polls once, for a launcher that has received a signal. Blocking.
pub(crate) fn has_notice(config: &Config) -> bool {
    let Ok(Some(source)) = Source::new(config) else { return false };
    let Ok(runtime) = super::runtime::build() else { return false };
    let wish = runtime.block_on(on_signal(Some(&source), &OnceLock::new()));
    runtime.shutdown_background();
    matches!(wish, Wish::LeaveBy(_))
}

/// The length of the configured cloud's notice.
pub(crate) fn notice_length(config: &Config) -> Option<Duration> {
    let provider = Provider::named(config.elastic.preemption_notice.as_deref()?)?;
    Some(provider.notice_length(config.elastic.preemption_notice_s))
}

/// Suggests notices on a cloud machine, unless the key is set.
pub(crate) fn note(config: &Config) -> Option<String> {
    let is_unset = config.elastic.preemption_notice.is_none();
    let cloud = if is_unset { dmi::cloud(dmi::FOLDER.as_ref()) } else { None }?;
    Some(format!(
        "this is a cloud machine, but preemption notices are off. On spot instances, set \
         elastic.preemption_notice = \"{cloud}\" to leave without losing a step; \"off\" hides this note"
    ))
}

/// Zero if that time has passed.
fn time_until(deadline: OffsetDateTime) -> Duration {
    let now = OffsetDateTime::UNIX_EPOCH + Duration::from_micros(clock::timestamp().0);
    (deadline - now).try_into().unwrap_or_default()
}

fn warn(line: &str) {
    tracing::warn!("{line}");
    console::err(&format!("elastic: {line}"));
}
