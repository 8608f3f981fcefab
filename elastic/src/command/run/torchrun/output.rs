//! Where the script's output goes: the console, torchrun's log files, or both.

use std::{
    env,
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Write},
    os::fd::FromRawFd,
    path::{Path, PathBuf},
    process::Stdio,
    thread::JoinHandle,
};

use actors::worker::{AGENT_FD, LIFELINE_FD};
use nix::libc;

use super::TorchrunArgs;
use crate::command::run::script::CONSOLE;

/// A longer line is printed in parts.
const MAX_LINE: u64 = 1 << 16;

const PREFIX_VARIABLE: &str = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE";

/// The agent's output streams.
pub(super) struct Console {
    stdout: File,
    pub(super) stderr: File,
}

impl Console {
    /// Takes the agent's streams, and keeps the script from inheriting the agent's descriptors.
    pub(super) fn inherit() -> Option<Self> {
        let lists = [CONSOLE, AGENT_FD, LIFELINE_FD].map(|name| env::var(name).unwrap_or_default());
        let fds: Vec<i32> = lists.join(",").split(',').filter_map(|fd| fd.parse().ok()).collect();
        let [stdout, stderr, _agent, _lifeline] = fds[..] else { return None };
        // SAFETY: the agent opened the first two for this process, and nothing else owns them.
        unsafe {
            fds.iter().for_each(|fd| _ = libc::fcntl(*fd, libc::F_SETFD, libc::FD_CLOEXEC));
            Some(Self { stdout: File::from_raw_fd(stdout), stderr: File::from_raw_fd(stderr) })
        }
    }

    /// Prints a line in one write, so that the script's output does not split it.
    pub(super) fn say(&self, text: &str) {
        let _ = (&self.stderr).write_all(format!("{text}\n").as_bytes());
    }
}

/// The output of one local rank in one attempt.
pub(super) struct Output<'a> {
    args: &'a TorchrunArgs,
    local: u32,
    /// `None` with `--log-dir /dev/null`.
    folder: Option<PathBuf>,
    prefix: String,
}

impl<'a> Output<'a> {
    pub(super) fn new(
        args: &'a TorchrunArgs,
        restarts: u32,
        local: u32,
        rank: u32,
    ) -> io::Result<Self> {
        let folder =
            args.log_dir.as_ref().map(|all| all.join(format!("attempt_{restarts}/{local}")));
        if let Some(folder) = &folder {
            fs::create_dir_all(folder).map_err(|error| {
                io::Error::other(format!("cannot create {}: {error}", folder.display()))
            })?;
        }
        let templates = [args.log_line_prefix_template.clone(), env::var(PREFIX_VARIABLE).ok()];
        let template = templates.into_iter().flatten().find(|template| !template.is_empty());
        let template = template.as_deref().unwrap_or("[${role_name}${local_rank}]:");
        let values = [
            ("role_name", args.role.clone()),
            ("local_rank", local.to_string()),
            ("rank", rank.to_string()),
            ("hostname", host_name()),
        ];
        let parts: Vec<_> = template.split("$$").map(|part| substitute(part, &values)).collect();
        Ok(Self { args, local, folder, prefix: parts.join("$") })
    }

    pub(super) fn error_file(&self) -> Option<PathBuf> {
        self.folder.as_ref().map(|folder| folder.join("error.json"))
    }

    /// Where stdout (1) or stderr (2) goes. A thread that copies it is added to `tees`.
    pub(super) fn stream(
        &self,
        stream: u8,
        console: &Console,
        tees: &mut Vec<JoinHandle<()>>,
    ) -> io::Result<Stdio> {
        let Self { args, local, .. } = *self;
        let (name, console, filters) = match stream {
            1 => ("stdout", &console.stdout, &args.duplicate_stdout_filters),
            _ => ("stderr", &console.stderr, &args.duplicate_stderr_filters),
        };
        let shown = args.local_ranks_filter.contains(local);
        let (tee, mut console) = (args.tee.contains(local, stream), console.try_clone()?);
        let logged = tee || args.redirects.contains(local, stream);
        let Some(folder) = self.folder.as_ref().filter(|_| logged) else {
            return Ok(if shown { console.into() } else { Stdio::null() });
        };
        let append = |path: &Path| File::options().create(true).append(true).open(path);
        let mut file = append(&folder.join(format!("{name}.log")))?;
        if !(tee && shown) {
            return Ok(file.into());
        }
        let needles = filters.as_deref().map(split_filters).unwrap_or_default();
        let filtered = folder.with_file_name(format!("filtered_{name}.log"));
        let mut filtered = (!needles.is_empty()).then(|| append(&filtered)).transpose()?;
        let (reader, writer) = io::pipe()?;
        let mut line = self.prefix.clone().into_bytes();
        let (prefix_len, mut reader) = (line.len(), BufReader::new(reader));
        tees.push(std::thread::Builder::new().name("tee".into()).spawn(move || {
            while let Ok(1..) = (&mut reader).take(MAX_LINE).read_until(b'\n', &mut line) {
                // A full disk or a closed terminal must not stop the script.
                let _ = (file.write_all(&line[prefix_len..]), console.write_all(&line));
                if let Some(filtered) = &mut filtered {
                    let text = String::from_utf8_lossy(&line[prefix_len..]);
                    if needles.iter().any(|needle| text.contains(needle.as_str())) {
                        let _ = filtered.write_all(&line);
                    }
                }
                line.truncate(prefix_len);
            }
        })?);
        Ok(writer.into())
    }
}

pub(super) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Splits `list` at commas. Two commas in a row stand for a literal comma.
fn split_filters(list: &str) -> Vec<String> {
    let list = list.replace(",,", "\0");
    list.split(',').filter(|_| !list.is_empty()).map(|item| item.replace('\0', ",")).collect()
}

/// Replaces `$name` and `${name}`. Unknown names stay, as with Python's `safe_substitute`.
pub(super) fn substitute(template: &str, values: &[(&str, String)]) -> String {
    let mut parts = template.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(part.len());
        let braced = part.strip_prefix('{').and_then(|part| part.split_once('}'));
        let (name, rest) = braced.unwrap_or(part.split_at(end));
        match values.iter().find(|(known, _)| *known == name) {
            Some((_, value)) => text.extend([value.as_str(), rest]),
            None => text.extend(["$", part]),
        }
    }
    text
}
