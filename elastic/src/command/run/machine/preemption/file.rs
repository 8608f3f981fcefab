//! `preemption_notice = "file:PATH"`: another program creates the file, with an optional deadline.

use std::{io, path::Path, time::Duration};

use anyhow::{Context, Result};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};
use tokio::io::AsyncReadExt;

use super::{Notice, time_until};

const MAX_BYTES: u64 = 256;

/// The file's existence is the notice, so contents that cannot be parsed only cost the deadline.
pub(super) async fn poll(path: &Path) -> Result<Option<Notice>> {
    let mut bytes = Vec::new();
    let read =
        async { tokio::fs::File::open(path).await?.take(MAX_BYTES).read_to_end(&mut bytes).await };
    match read.await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| path.display().to_string())?,
    };
    let text = String::from_utf8_lossy(&bytes);
    let text = text.trim_start_matches('\u{feff}').trim();
    let (mut what, time_left) = (format!("{} exists", path.display()), time_left(text));
    if time_left.is_none() && !text.is_empty() {
        what +=
            &format!(", but {text:?} is neither seconds nor a time such as 2030-01-02T03:04:00Z");
    }
    Ok(Some(Notice { what, time_left }))
}

fn time_left(text: &str) -> Option<Duration> {
    match text.parse() {
        // The seconds count anew at each poll, so a notice beyond `HORIZON` would never fire.
        Ok(seconds) => Some(Duration::try_from_secs_f64(seconds).ok()?.min(super::HORIZON)),
        Err(_) => OffsetDateTime::parse(text, &Rfc3339).ok().map(time_until),
    }
}
