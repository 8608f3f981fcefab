//! Standard output and error of `elastic run`. If the reader of a pipe blocks or exits, lines are
//! dropped, and the job continues. Passwords in URLs are hidden.

use std::{
    io::{self, Write},
    sync::OnceLock,
};

use appender::BackgroundWriter;

static OUT: OnceLock<BackgroundWriter> = OnceLock::new();
static ERR: OnceLock<BackgroundWriter> = OnceLock::new();
static FLAGS: OnceLock<Vec<(String, String)>> = OnceLock::new();

/// From now on, [`err`] names each of these configuration keys by its flag. This is for commands
/// that translate flags of their own into keys.
pub fn set_flags(flags: Vec<(String, String)>) {
    let _ = FLAGS.set(flags);
}

/// The `(key, flag)` pairs that were passed to [`set_flags`].
pub fn flags() -> &'static [(String, String)] {
    FLAGS.get().map_or(&[], Vec::as_slice)
}

/// A message with the [`flags`] in place of their keys.
pub fn with_flags(message: &str) -> String {
    replace_keys(message, flags())
}

/// Replaces only whole words, so `--training.steps`, paths and quoted values stay.
fn replace_keys(message: &str, flags: &[(String, String)]) -> String {
    let replace = |word: &str| {
        let bare = word.trim_start_matches('(').trim_end_matches([' ', ',', '.', ':', ';', ')']);
        let found = flags.iter().find(|(key, _)| key == bare);
        found.map_or_else(|| word.to_owned(), |(key, flag)| word.replacen(key, flag, 1))
    };
    message.split_inclusive(' ').map(replace).collect()
}

/// Moves the writes of [`out`] and [`err`] to threads, which drop lines if the reader blocks.
pub fn detach() -> io::Result<()> {
    let _ = OUT.set(BackgroundWriter::new("stdout", io::stdout())?);
    let _ = ERR.set(BackgroundWriter::new("stderr", io::stderr())?);
    Ok(())
}

/// Prints a line to standard output.
pub fn out(line: &str) {
    match OUT.get() {
        Some(writer) => write(writer, line),
        None => write(io::stdout(), line),
    }
}

/// Prints a line to standard error.
pub fn err(line: &str) {
    let line = &with_flags(line);
    match ERR.get() {
        Some(writer) => write(writer, line),
        None => write(io::stderr(), line),
    }
}

/// Says how much of standard output its reader will miss. Call it last, before the process exits.
pub fn report_unread() {
    if let Some(bytes @ 1..) = OUT.get().map(BackgroundWriter::unread_bytes) {
        let size = crate::print::bytes(bytes as u64);
        err(&format!(
            "elastic: warning: dropped {size} of elastic's own stdout, because its reader had stopped"
        ));
    }
}

/// Flushes each line to keep stdout and stderr in order. The first flush after a reader blocks
/// waits for a timeout, so the agent's async runtime must not print during a job.
fn write(mut to: impl Write, line: &str) {
    let line = appender::hide_passwords(line);
    let _ = to.write_all(format!("{line}\n").as_bytes()).and_then(|()| to.flush());
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_whole_keys_become_flags() {
        let flags = [("lora.r".to_owned(), "--lora_r".to_owned())];
        let kept = "--lora.r=8 a/lora.r \"lora.r\" lora.rank";
        let replaced = super::replace_keys(&format!("lora.r = 0 (lora.r): {kept} lora.r."), &flags);
        assert_eq!(replaced, format!("--lora_r = 0 (--lora_r): {kept} --lora_r."));
    }
}
