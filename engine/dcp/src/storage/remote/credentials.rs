//! Credentials that change while a job runs: those in files, and those of `credential_process`.
//!
//! `object_store` itself renews the credentials of roles and identities, and rereads their token
//! files. Azure's keys come only from variables, which cannot change.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::io::{AsyncRead, AsyncReadExt};

use super::environment::{Options, Profile, check_header_values, invalid};
use super::retry::Pending;

/// How often files are reread, and the pause of `credential_process` after a failure or a refusal.
pub(super) const INTERVAL: Duration = Duration::from_secs(10);
const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_OUTPUT: u64 = 1 << 20;

/// A key's fields, as a profile and as `credential_process` name them. The first two are required.
const AWS_KEY: [(&str, &str); 3] = [
    ("aws_access_key_id", "AccessKeyId"),
    ("aws_secret_access_key", "SecretAccessKey"),
    ("aws_session_token", "SessionToken"),
];

pub(super) enum Source {
    Aws(Profile),
    /// The path of a key file.
    Google(String),
}

pub(super) struct Credentials {
    /// Options of the client. They differ whenever the credentials do.
    pub(super) options: Options,
    /// When to read the credentials again. `None` means only after the store refuses a request.
    pub(super) renew_in: Option<Duration>,
    /// The least time between two reads that refusals cause.
    pub(super) cooldown: Duration,
}

impl Source {
    /// Blocks for up to a minute. No error quotes a credential.
    pub(super) fn read(&self) -> io::Result<Credentials> {
        match self {
            Self::Aws(profile) => aws(profile),
            Self::Google(path) => google(path),
        }
    }
}

impl Credentials {
    fn from_file(options: Options) -> Self {
        Self { options, renew_in: Some(INTERVAL), cooldown: Duration::ZERO }
    }
}

fn aws(profile: &Profile) -> io::Result<Credentials> {
    let (mut keys, name) = (profile.read()?, &profile.name);
    if let Some(command) = keys.get("credential_process")
        && !keys.contains_key("aws_access_key_id")
    {
        let output = Pending::start(run(command.clone(), PROCESS_TIMEOUT))?.wait();
        return output.and_then(|output| parse(&output)).map_err(|why| {
            invalid(format!("credential_process of AWS profile {name:?} failed: {why}"))
        });
    }
    keys.retain(|key, _| AWS_KEY.iter().any(|(known, _)| key == known));
    // A key may also be missing because the file is being rewritten.
    if let Some((missing, _)) = AWS_KEY[..2].iter().find(|(key, _)| !keys.contains_key(*key)) {
        return Err(invalid(format!("AWS profile {name:?} has no {missing}")));
    }
    check_header_values(&keys)?;
    Ok(Credentials::from_file(keys))
}

/// The standard output of a command. Errors omit its arguments, which may be secrets.
pub(super) async fn run(command: String, timeout: Duration) -> io::Result<Vec<u8>> {
    let words = shlex::split(&command).unwrap_or_default();
    let (program, arguments) =
        words.split_first().ok_or_else(|| invalid("its quotes are not balanced"))?;
    let mut child = tokio::process::Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // Its own process group shields it from Ctrl-C, whose final save needs the credentials.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| invalid(format!("cannot run {program}: {error}")))?;
    let (stdout, stderr) = (drain(child.stdout.take()), drain(child.stderr.take()));
    let finished = async { tokio::try_join!(child.wait(), stdout, stderr) };
    let (status, stdout, stderr) = tokio::time::timeout(timeout, finished)
        .await
        .map_err(|_| invalid(format!("{program} did not finish within {timeout:?}")))??;
    if status.success() {
        return Ok(stdout);
    }
    let stderr = String::from_utf8_lossy(&stderr);
    let last_line = stderr.trim().lines().last().unwrap_or("no message");
    Err(invalid(format!("{program} ended with {status}: {last_line:.300}")))
}

async fn drain(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(MAX_OUTPUT).read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}

/// The format is that of botocore's `ProcessProvider`.
fn parse(output: &[u8]) -> io::Result<Credentials> {
    let json: Value = serde_json::from_slice(output).unwrap_or_default();
    if json["Version"] != 1 {
        return Err(invalid("its output is not a JSON object with \"Version\": 1"));
    }
    let field = |name: &str| json[name].as_str().filter(|value| !value.is_empty());
    if let Some((_, missing)) = AWS_KEY[..2].iter().find(|(_, name)| field(name).is_none()) {
        return Err(invalid(format!("its output has no {missing}")));
    }
    let options: Options =
        AWS_KEY.iter().filter_map(|&(key, name)| Some((key.into(), field(name)?.into()))).collect();
    check_header_values(&options)?;
    let expiration = field("Expiration").map(|text| OffsetDateTime::parse(text, &Rfc3339));
    let expiration = expiration
        .transpose()
        .map_err(|_| invalid("its Expiration is not a time such as 2030-01-02T03:04:00Z"))?;
    // Renew after half of the time left, because a program may return the same credentials until
    // shortly before they expire. Expired ones are still used: this machine's clock may be wrong.
    let renew_in = expiration
        .map(|end| Duration::try_from((end - OffsetDateTime::now_utc()) / 2).unwrap_or(INTERVAL));
    Ok(Credentials { options, renew_in, cooldown: INTERVAL })
}

fn google(path: &str) -> io::Result<Credentials> {
    let text = std::fs::read_to_string(path)
        .map_err(|error| invalid(format!("cannot read {path}: {error}")))?;
    let json: Value = serde_json::from_str(&text)
        .map_err(|error| invalid(format!("{path} is not a JSON key file: {error}")))?;
    match json["type"].as_str() {
        // The client reads the file itself. This dummy option only makes a changed key noticeable.
        None | Some("service_account" | "authorized_user") => {
            Ok(Credentials::from_file([("key file".into(), text)].into()))
        }
        Some(kind) => Err(invalid(format!(
            "{path} has credentials of type {kind:?}, which is not supported: use the service \
             account of the instance or pod, or a service_account key"
        ))),
    }
}
