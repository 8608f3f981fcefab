//! The programs under test and a dataset for them.

use std::{
    fmt::Write,
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use super::cache::cached;

/// Environment variable with a folder of programs to test instead of this build's.
const PROGRAMS: &str = "ELASTIC_TEST_PROGRAMS";

/// The folder of the programs under test: those built with the profile of this test binary.
///
/// # Panics
/// When the test binary is not in cargo's `deps` folder.
#[must_use]
pub fn programs() -> PathBuf {
    std::env::var_os(PROGRAMS).map(PathBuf::from).unwrap_or_else(|| {
        let tests = std::env::current_exe().expect("the path of this test binary");
        tests.ancestors().nth(2).expect("a test binary in PROFILE/deps").to_owned()
    })
}

/// A program of the workspace. `cargo test` does not rebuild those of other packages.
///
/// # Panics
/// When it is missing or older than one of its sources.
#[must_use]
pub fn program(name: &str) -> PathBuf {
    const REMEDY: &str =
        "use `make check`, or run `cargo build --release --workspace --bins` first";
    let path = programs().join(name);
    assert!(path.exists(), "{} is missing: {REMEDY}", path.display());
    if let Some(source) = changed_source(&path) {
        panic!("{} is older than {}: {REMEDY}", path.display(), source.display());
    }
    path
}

/// A source in cargo's dep-info file that has changed since the program was built.
fn changed_source(program: &Path) -> Option<PathBuf> {
    let modified = |path: &Path| path.metadata().and_then(|file| file.modified()).ok();
    let built = modified(program);
    let rule = fs::read_to_string(program.with_extension("d")).ok()?.replace("\\ ", "\0");
    let sources = rule.split_whitespace().skip(1);
    let mut sources = sources.map(|source| PathBuf::from(source.replace('\0', " ")));
    sources.find(|source| modified(source) > built)
}

/// The `elastic` program.
///
/// # Panics
/// When it or the `elastic-worker` beside it is missing or stale.
#[must_use]
pub fn elastic() -> PathBuf {
    static CHECKED: OnceLock<[PathBuf; 2]> = OnceLock::new();
    CHECKED.get_or_init(|| ["elastic", "elastic-worker"].map(program))[0].clone()
}

/// The command `elastic` behind a prefix, such as one that enters a network namespace.
#[must_use]
pub fn elastic_behind(prefix: &[String]) -> Command {
    let Some((program, arguments)) = prefix.split_first() else { return Command::new(elastic()) };
    let mut command = Command::new(program);
    command.args(arguments).arg(elastic());
    command
}

/// Runs a command, and returns its exit code and the text of both of its streams.
pub fn code_and_output(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().expect("the command starts");
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

/// A small dataset, prepared once: 300 KiB of text that repeats
/// nowhere and is the same on every machine.
///
/// # Panics
/// When `elastic data prepare` fails.
#[must_use]
pub fn dataset() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    let prepare = |folder: &Path| {
        let (text, data) = (folder.join("text.txt"), folder.join("data"));
        fs::write(&text, sentences()).expect("the text is written");
        let output = Command::new(elastic())
            .args(["data", "prepare"])
            .arg(&text)
            .arg("--out")
            .arg(&data)
            .output()
            .expect("elastic data prepare starts");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    FOLDER.get_or_init(|| cached("dataset", prepare).join("data"))
}

fn sentences() -> String {
    const WHO: [&str; 6] = ["the leader", "a rank", "one node", "the group", "a worker", "nobody"];
    const DOES: [&str; 6] = ["votes for", "kills", "restores", "waits for", "counts", "forgets"];
    let mut text = String::new();
    for line in 0_u64.. {
        let mixed = line.wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(17);
        let (who, does) = (WHO[(mixed % 6) as usize], DOES[(mixed / 6 % 6) as usize]);
        let _ = writeln!(text, "At step {line} {who} {does} {:x}.", mixed >> 24);
        if text.len() > 300 << 10 {
            break;
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn a_program_older_than_a_source_is_stale() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, seconds| {
            let path = folder.path().join(name);
            let time = UNIX_EPOCH + Duration::from_secs(seconds);
            fs::File::create(&path).unwrap().set_modified(time).unwrap();
            path
        };
        let (source, program) = (write("a b.rs", 1), write("program", 2));
        let rule = format!("program: {}\n", source.to_string_lossy().replace(' ', "\\ "));
        fs::write(program.with_extension("d"), rule).unwrap();
        assert_eq!(changed_source(&program), None);
        write("a b.rs", 3);
        assert_eq!(changed_source(&program), Some(source));
    }
}
