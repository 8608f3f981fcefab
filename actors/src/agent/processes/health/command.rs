//! Runs `elastic.health_command`.

use std::{
    io::{self, ErrorKind},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use job_types::NodeId;
use rustix::process::{Pid, Signal, kill_process_group, set_parent_process_death_signal};
use tokio::{io::AsyncReadExt, net::unix::pipe, process::Command, time::timeout};

use super::Problem;

/// Bytes at the end of the output that become the reason.
const TAIL: usize = 400;
/// How long the output may stay open after the exit. A daemon may have inherited it.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn run(text: &str, node: &NodeId, limit: Duration) -> Result<(), Problem> {
    let mut tail = Vec::new();
    let status = execute(text, node, limit, &mut tail).await;
    // The reason is shown on terminals, on one line.
    let output = String::from_utf8_lossy(&tail).replace(char::is_control, " ");
    let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
    let colon = if output.is_empty() { "" } else { ": " };
    let reason = |what: String| format!("elastic.health_command {what}{colon}{output}");
    Err(match status {
        Ok(Some(status)) => match status.code() {
            Some(0) => return Ok(()),
            // A shell's codes for a program that it cannot run.
            Some(126 | 127) => Problem::Misconfigured(reason("cannot be run".into())),
            Some(code) => Problem::Unhealthy(reason(format!("exited with code {code}"))),
            None => Problem::Unchecked(reason(format!("ended with {status}"))),
        },
        Ok(None) => Problem::Unchecked(reason(format!("timed out after {limit:?}"))),
        Err(error) => {
            let reason = reason(format!("cannot be run: {error}"));
            match error.kind() {
                ErrorKind::NotFound | ErrorKind::PermissionDenied => Problem::Misconfigured(reason),
                _ if error.raw_os_error() == Some(libc::ENOEXEC) => Problem::Misconfigured(reason),
                _ => Problem::Unchecked(reason),
            }
        }
    })
}

/// Returns `None` on a timeout. Kills whatever the command leaves running.
async fn execute(
    text: &str,
    node: &NodeId,
    limit: Duration,
    tail: &mut Vec<u8>,
) -> io::Result<Option<ExitStatus>> {
    let words = shlex::split(text).unwrap_or_default();
    let (program, arguments) = words.split_first().ok_or(ErrorKind::NotFound)?;
    let (reader, writer) = io::pipe()?;
    let mut reader = pipe::Receiver::from_owned_fd(reader.into())?;
    let mut command = Command::new(program);
    command.args(arguments).env("ELASTIC_NODE_ID", node.as_str()).process_group(0);
    command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer);
    // SAFETY: one async-signal-safe system call. The runtime's threads last as long as the agent.
    unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
    let mut child = command.spawn()?;
    // `command` holds the pipe's write end, which would keep the reader from seeing the end.
    drop(command);
    let group = child.id().and_then(|pid| Pid::from_raw(pid as i32));
    let mut read = async || {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = reader.read(&mut buffer).await {
            tail.extend(&buffer[..length]);
            tail.drain(..tail.len().saturating_sub(TAIL));
        }
    };
    let status = tokio::select! {
        status = timeout(limit, child.wait()) => status.ok(),
        never = async { read().await; std::future::pending().await } => never,
    };
    let _ = group.map(|group| kill_process_group(group, Signal::KILL));
    let _ = timeout(DRAIN_TIMEOUT, read()).await;
    status.transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_exit_decides_and_the_end_of_the_output_is_the_reason() {
        let node = NodeId::new("n1").unwrap();
        let run = async |text| run(text, &node, Duration::from_secs(60)).await;
        let reason = |text: &str| format!("elastic.health_command {text}");
        assert_eq!(run("test $(false) = '$(false)'").await, Ok(()), "there is no shell");
        assert_eq!(
            run(r#"sh -c 'sleep 600 & printf "$ELASTIC_NODE_ID\n\033fan" >&2; exit 3'"#).await,
            Err(Problem::Unhealthy(reason("exited with code 3: n1 fan")))
        );
        let Err(Problem::Unhealthy(long)) = run("sh -c 'seq 100000; exit 1'").await else {
            panic!("it fails")
        };
        assert!(long.ends_with(" 99999 100000") && long.len() < TAIL + 50, "{long}");
        for text in ["no-such-program", "sh -c no-such-program", "/dev/null"] {
            assert!(matches!(run(text).await, Err(Problem::Misconfigured(_))), "{text}");
        }
        assert!(matches!(run("sh -c 'kill -9 $$'").await, Err(Problem::Unchecked(_))));
        assert_eq!(
            super::run("sleep 600", &node, Duration::from_millis(10)).await,
            Err(Problem::Unchecked(reason("timed out after 10ms")))
        );
    }
}
