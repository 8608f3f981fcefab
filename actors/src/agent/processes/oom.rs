//! Recognizes a worker that died for lack of host memory.
//!
//! The exit status alone does not tell. The kernel's OOM killer sends a plain SIGKILL, but
//! counts its kills; a failed allocation aborts or panics, but leaves a line in the log.

use std::{
    fs::{self, File},
    io::{Read, Seek, SeekFrom},
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
    process::ExitStatus,
    time::Duration,
};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Bytes at the end of the log that are searched: enough for a message and its backtrace.
const LOG_TAIL: u64 = 32 << 10;

/// How Rust's allocator, the C library, libtorch and C++ report a failed allocation.
const ALLOCATION_FAILURES: [&str; 4] =
    ["memory allocation of", "Cannot allocate memory", "can't allocate memory", "std::bad_alloc"];

/// Exit code of a Rust program that panicked.
const PANICKED: i32 = 101;

/// Watches one worker process.
pub(super) struct OomMonitor {
    /// The folder that holds `proc` and `sys`.
    root: PathBuf,
    cgroup: Option<PathBuf>,
    log: PathBuf,
    /// Earlier workers of the slot wrote the log up to here.
    log_start: u64,
    /// The kill counter at the last two samples. The newer one may already include this
    /// worker, so the older one is the baseline.
    kills: [u64; 2],
    peak_resident: Option<u64>,
    next_sample: Duration,
}

impl OomMonitor {
    /// Call this before the worker starts.
    pub(super) fn new(log: &Path) -> Self {
        Self::with_root(Path::new("/"), log)
    }

    fn with_root(root: &Path, log: &Path) -> Self {
        let mut monitor = Self {
            root: root.to_owned(),
            cgroup: memory_cgroup(root),
            log: log.to_owned(),
            log_start: fs::metadata(log).map_or(0, |log| log.len()),
            kills: [0; 2],
            peak_resident: None,
            next_sample: Duration::ZERO,
        };
        monitor.kills = [monitor.kill_count(); 2];
        monitor
    }

    /// Records that the worker is alive, so that earlier kills are not blamed for its death.
    pub(super) fn sample(&mut self, pid: u32, now: Duration) {
        if now < self.next_sample {
            return;
        }
        self.next_sample = now + SAMPLE_INTERVAL;
        self.kills = [self.kills[1], self.kill_count()];
        let kibibytes = field(&self.root.join(format!("proc/{pid}/status")), "VmHWM:");
        self.peak_resident = kibibytes.map(|size| size << 10).or(self.peak_resident);
    }

    /// The cause, sizes and remedies, if the worker ran out of memory.
    pub(super) fn explain(&self, status: ExitStatus) -> Option<String> {
        let cause = match (status.signal(), status.code()) {
            (Some(libc::SIGKILL), _) if self.kill_count() > self.kills[0] => {
                "killed by the kernel's OOM killer"
            }
            (Some(libc::SIGABRT), _) | (_, Some(PANICKED)) if self.allocation_failed()? => {
                "an allocation failed"
            }
            _ => return None,
        };
        let sizes: String =
            [(self.peak_resident, "it used at least"), (self.limit(), "the limit is")]
                .into_iter()
                .filter_map(|(bytes, what)| Some(format!(", {what} {:.2} GB", bytes? as f64 / 1e9)))
                .collect();
        Some(format!(
            "out of host memory: {cause}{sizes}; add memory, or reduce the need with \
             parallelism.sharding, activation_checkpoint.mode, training.local_batch_size or \
             elastic.nproc_per_node"
        ))
    }

    /// OOM kills in this cgroup (v2, then v1), or else on the whole machine.
    fn kill_count(&self) -> u64 {
        let files = |group: &Path| ["memory.events", "memory.oom_control"].map(|n| group.join(n));
        let groups = self.cgroup.iter().flat_map(|group| group.ancestors());
        let mut files = groups.flat_map(files).chain([self.root.join("proc/vmstat")]);
        files.find_map(|file| field(&file, "oom_kill ")).unwrap_or(0)
    }

    /// The tightest of physical memory, cgroup limits and the rlimits that workers inherit.
    fn limit(&self) -> Option<u64> {
        let rlimits = ["Max data size", "Max address space"]
            .map(|name| field(&self.root.join("proc/self/limits"), name));
        let physical = field(&self.root.join("proc/meminfo"), "MemTotal:").map(|size| size << 10);
        let cgroup = self.cgroup.as_deref().and_then(limit_of);
        rlimits.into_iter().chain([physical, cgroup]).flatten().min()
    }

    fn allocation_failed(&self) -> Option<bool> {
        let mut log = File::open(&self.log).ok()?;
        let start = log.metadata().ok()?.len().saturating_sub(LOG_TAIL).max(self.log_start);
        log.seek(SeekFrom::Start(start)).ok()?;
        let mut tail = Vec::new();
        log.take(LOG_TAIL).read_to_end(&mut tail).ok()?;
        let tail = String::from_utf8_lossy(&tail);
        Some(ALLOCATION_FAILURES.iter().any(|failure| tail.contains(failure)))
    }
}

/// The lowest memory limit of this process's cgroups, such as those of containers and Slurm steps.
#[must_use]
pub fn cgroup_memory_limit() -> Option<u64> {
    limit_of(&memory_cgroup(Path::new("/"))?)
}

/// The lowest limit of a v2 or v1 cgroup and its ancestors, where a container may mount its own.
fn limit_of(cgroup: &Path) -> Option<u64> {
    let files = |group: &Path| ["memory.max", "memory.limit_in_bytes"].map(|name| group.join(name));
    cgroup.ancestors().flat_map(files).filter_map(|file| field(&file, "")).min()
}

/// The folder of this process's memory cgroup, which its workers share.
fn memory_cgroup(root: &Path) -> Option<PathBuf> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let v1 = groups.lines().find_map(|line| {
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let has_memory = controllers.split(',').any(|name| name == "memory");
        has_memory.then(|| Path::new("memory").join(group))
    });
    let v2 = || groups.lines().find_map(|line| line.strip_prefix("0::/")).map(PathBuf::from);
    Some(root.join("sys/fs/cgroup").join(v1.or_else(v2)?))
}

/// The number after `key` on the first line that starts with it.
fn field(file: &Path, key: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix(key))?.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(root: &Path, file: &str, text: &str) {
        let path = root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn sigkill_is_an_oom_kill_only_if_the_kernel_just_counted_one() {
        for (cgroup, counter, limit) in [
            ("0::/job/step", "job/step/memory.events", "job/memory.max"),
            ("4:memory:/a\n0::/", "memory/a/memory.oom_control", "memory/a/memory.limit_in_bytes"),
            // Docker shows the host's path, but mounts the container's group as the root.
            (
                "4:cpu,memory:/docker/id",
                "memory/memory.oom_control",
                "memory/memory.limit_in_bytes",
            ),
        ] {
            let mock = tempfile::tempdir().unwrap();
            let (root, groups) = (mock.path(), mock.path().join("sys/fs/cgroup"));
            write(root, "proc/self/cgroup", cgroup);
            write(root, "proc/7/status", "VmHWM:\t 1000000 kB\n");
            write(&groups, limit, "2000000000\n");
            write(&groups, counter, "oom_kill_disable 0\noom_kill 3\n");
            let mut monitor = OomMonitor::with_root(root, &root.join("log"));
            let killed = ExitStatus::from_raw(libc::SIGKILL);
            assert_eq!(monitor.explain(killed), None);

            write(&groups, counter, "oom_kill_disable 0\noom_kill 4\n");
            monitor.sample(7, Duration::ZERO);
            let why = monitor.explain(killed).unwrap();
            assert!(
                why.contains("killer, it used at least 1.02 GB, the limit is 2.00 GB"),
                "{why}"
            );

            monitor.sample(7, SAMPLE_INTERVAL);
            assert_eq!(monitor.explain(killed), None, "the worker outlived that kill");
        }
    }

    #[test]
    fn only_this_workers_failed_allocation_explains_an_abort() {
        let mock = tempfile::tempdir().unwrap();
        let (root, failure) = (mock.path(), "memory allocation of 64 bytes failed\n");
        write(root, "log", failure);
        let monitor = OomMonitor::with_root(root, &root.join("log"));
        let aborted = ExitStatus::from_raw(libc::SIGABRT);
        assert_eq!(monitor.explain(aborted), None);
        write(root, "log", &failure.repeat(2));
        assert!(monitor.explain(aborted).unwrap().starts_with("out of host memory"));
    }
}
