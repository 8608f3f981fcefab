//! Asking a script where the nodes are, as Horovod's `--host-discovery-script`
//! does: it prints a host a line, as `HOST`, `HOST:SLOTS` or `HOST:PORT`. Blocking.

use std::{
    io::{self, Read},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::clock;

/// How long the script may take.
const LIMIT: Duration = Duration::from_secs(10);
/// Between two looks at whether it has ended.
const POLL: Duration = Duration::from_millis(10);
/// Bytes of its answer.
const MOST: u64 = 1 << 20;
/// Below, a number behind a host counts slots; from here on it is a port.
const FIRST_PORT: u16 = 1024;

/// Between two askings, while nobody is reached.
pub(crate) const PAUSE: Duration = Duration::from_secs(5);

/// A script that knows where nodes are.
#[derive(Clone, Debug)]
pub struct Script {
    /// The program.
    pub path: PathBuf,
    /// Where nodes listen of which it names no port.
    pub port: u16,
}

/// A node that the script names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Host {
    /// HOST:PORT.
    pub address: String,
    /// How many workers it is to have, where the script says so.
    pub slots: Option<u32>,
}

impl Script {
    /// The addresses of the nodes that the script names.
    pub(crate) fn addresses(&self) -> Result<Vec<String>, String> {
        Ok(self.ask()?.into_iter().map(|host| host.address).collect())
    }

    /// The nodes that the script names, in its order.
    ///
    /// # Errors
    /// One line, when the script cannot be run, fails, takes too long or prints
    /// something else.
    pub fn ask(&self) -> Result<Vec<Host>, String> {
        let said = run(&self.path).map_err(|why| self.failed(&why))?;
        said.lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .map(|line| {
                host(line, self.port).ok_or_else(|| {
                    self.failed(&format!(
                        "printed {line:?}: a line is HOST, HOST:SLOTS or HOST:PORT"
                    ))
                })
            })
            .collect()
    }

    fn failed(&self, why: &str) -> String {
        format!("--host-discovery-script {}: {why}", self.path.display())
    }
}

fn host(line: &str, port: u16) -> Option<Host> {
    let (host, number) = match line.rsplit_once(':') {
        Some((host, number)) => (host, number.parse().ok()?),
        None => (line, 0),
    };
    let named = !host.is_empty() && !host.contains(char::is_whitespace);
    let (port, slots) = match number {
        0 => (port, None),
        slots if slots < FIRST_PORT => (port, Some(slots.into())),
        port => (port, None),
    };
    named.then(|| Host { address: format!("{host}:{port}"), slots })
}

fn run(path: &Path) -> Result<String, String> {
    let mut child = Command::new(path)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(|error| format!("cannot be run: {error}"))?;
    let stdout = child.stdout.take();
    let reader = thread::spawn(move || -> io::Result<String> {
        let mut said = String::new();
        if let Some(stdout) = stdout {
            stdout.take(MOST).read_to_string(&mut said)?;
        }
        Ok(said)
    });
    let until = clock::now() + LIMIT;
    let cannot = |error: io::Error| format!("cannot be waited for: {error}");
    let mut ended = None;
    // Whoever inherited its output holds that open.
    while (ended.is_none() || !reader.is_finished()) && clock::now() < until {
        thread::sleep(POLL);
        ended = child.try_wait().map_err(cannot)?;
    }
    let late = ended.is_none() || !reader.is_finished();
    if late && let Some(group) = i32::try_from(child.id()).ok().and_then(Pid::from_raw) {
        let _ = kill_process_group(group, Signal::KILL);
    }
    let status = child.wait().map_err(cannot)?;
    if late {
        return Err(format!("no answer within {} s", LIMIT.as_secs()));
    }
    if !status.success() {
        return Err(format!("failed with {status}"));
    }
    match reader.join() {
        Ok(said) => said.map_err(|error| format!("its answer cannot be read: {error}")),
        Err(_) => Err("its answer cannot be read".into()),
    }
}

/// The addresses of a HOST:PORT; none while its name is not known.
pub(crate) async fn resolve(name: &str) -> Vec<std::net::SocketAddr> {
    match tokio::net::lookup_host(name).await {
        Ok(found) => found.collect(),
        Err(error) => {
            tracing::debug!(name, %error, "no address");
            Vec::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    fn at(address: &str, slots: Option<u32>) -> Host {
        Host { address: address.into(), slots }
    }

    #[track_caller]
    fn check(line: &str, expected: Option<Host>) {
        assert_eq!(host(line, 29400), expected, "{line:?}");
    }

    #[test]
    fn a_line_names_a_host() {
        check("a", Some(at("a:29400", None)));
        check("a:8", Some(at("a:29400", Some(8))));
        check("a:1023", Some(at("a:29400", Some(1023))));
        check("a:1024", Some(at("a:1024", None)));
        check("10.0.0.1:29500", Some(at("10.0.0.1:29500", None)));
        check(":29500", None);
        check("a b", None);
        check("a:b", None);
        check("a:70000", None);
    }

    /// What a script of this text makes of the answer.
    #[track_caller]
    fn answer(name: &str, text: &str) -> Result<Vec<Host>, String> {
        let path = std::env::temp_dir().join(format!("elastic-{name}-{}", std::process::id()));
        fs::write(&path, text).expect("a script");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("its mode");
        let said = Script { path: path.clone(), port: 29400 }.ask();
        let _ = fs::remove_file(path);
        said
    }

    #[test]
    fn a_script_answers_or_says_why_not() {
        let said = answer("hosts", "#!/bin/sh\nprintf 'a\\n\\nb:4\\nc:29500'\n");
        let hosts = [at("a:29400", None), at("b:29400", Some(4)), at("c:29500", None)];
        assert_eq!(said, Ok(hosts.into()));
        let said = answer("fails", "#!/bin/sh\nexit 3\n").expect_err("it fails");
        assert!(said.ends_with("failed with exit status: 3"), "{said}");
        let said = answer("garbage", "#!/bin/sh\necho 'no hosts'\n").expect_err("no host");
        assert!(said.contains("\"no hosts\"") && said.contains("HOST:PORT"), "{said}");
        let missing = Script { path: "/nowhere/hosts".into(), port: 1 }.ask().expect_err("none");
        assert!(missing.starts_with("--host-discovery-script /nowhere/hosts: cannot be run"));
    }
}
