//! Parses a worker's stack dump in the agent, and resolves its symbols. `ffi` describes the format.

use std::{collections::BTreeMap, fs::File, ops::Range, path::Path};

use object::{Object, ObjectSegment, ObjectSymbol, ReadCache, SymbolKind};

use super::{Cause, Stacks, Thread};

/// Limits of a record: threads of each kind, frames of a thread, and characters of a frame.
const MAX_THREADS: usize = 16;
const MAX_FRAMES: usize = 100;
const MAX_TEXT: usize = 240;

impl Stacks {
    /// Adds what a dump holds. `threads` are those of process `pid` that `/proc` listed, by id.
    pub(crate) fn parse(&mut self, dump: &str, pid: u32, mut threads: BTreeMap<u32, Thread>) {
        let (mut addresses, mut maps, mut python) = (BTreeMap::new(), Vec::new(), Vec::new());
        for line in dump.lines() {
            if let Some(error) = line.strip_prefix("@error ") {
                self.error.get_or_insert_with(|| format!("{error:.MAX_TEXT$}"));
            } else if let Some((id, frames, name)) = native_thread(line) {
                threads.entry(id).or_default().name = name.into();
                addresses.entry(id).or_insert(frames);
            } else if line.starts_with("Thread ") || line.starts_with("Current thread") {
                python.push((line.starts_with("Thread "), Vec::new()));
            } else if let Some((frame, (_, frames))) = python_frame(line).zip(python.last_mut()) {
                frames.extend((frames.len() < MAX_FRAMES).then_some(frame));
            } else {
                maps.extend(Mapping::parse(line));
            }
        }
        // Put the current (crashed) thread first, and then the others from the oldest on.
        python.reverse();
        python.sort_by_key(|(is_other, _)| *is_other);
        let python = python.into_iter().map(|(_, frames)| frames);
        self.python = python.filter(|frames| !frames.is_empty()).take(MAX_THREADS).collect();

        let mut names: BTreeMap<u64, String> =
            addresses.values().flatten().map(|address| (*address, "??".into())).collect();
        maps.iter().for_each(|mapping| _ = mapping.resolve(&mut names));
        for (id, frames) in addresses {
            let frames = frames.iter().map(|address| names[address].clone());
            threads.entry(id).or_default().frames = frames.collect();
        }
        threads.entry(pid).and_modify(|thread| thread.name = "main".into());
        let mut threads = Vec::from_iter(threads.into_values());
        // Hide the dumping thread, except in a crash: a signal from outside may hit that one too.
        if self.cause != Cause::Crashed {
            threads.retain(|thread| thread.name != "stacks");
        }
        threads.sort_by_key(|thread| !thread.is_notable());
        for thread in threads {
            if self.native.len() < MAX_THREADS && !self.native.contains(&thread) {
                self.native.push(thread);
            }
        }
    }
}

fn native_thread(line: &str) -> Option<(u32, Vec<u64>, &str)> {
    let (id, rest) = line.strip_prefix("@thread ")?.split_once(' ')?;
    let (frames, name) = rest.split_once(' ')?;
    let frames = frames.split(',').filter_map(|hex| u64::from_str_radix(hex, 16).ok());
    // A return address may lie just past the end of its function.
    let frames = frames.enumerate().map(|(depth, at)| at.saturating_sub((depth > 0).into()));
    Some((id.parse().ok()?, frames.take(MAX_FRAMES).collect(), name))
}

fn python_frame(line: &str) -> Option<String> {
    let (file, rest) = line.strip_prefix("  File \"")?.rsplit_once("\", line ")?;
    let (number, function) = rest.split_once(" in ")?;
    Some(format!("{function:.MAX_TEXT$} ({file:.MAX_TEXT$}:{number:.10})"))
}

/// An executable range of a file in `/proc/PID/maps`.
struct Mapping<'a> {
    range: Range<u64>,
    offset: u64,
    path: &'a Path,
}

impl<'a> Mapping<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let hex = |text| u64::from_str_radix(text, 16).ok();
        let mut fields = line.split(' ');
        let (start, end) = fields.next()?.split_once('-')?;
        fields.next().filter(|permissions| permissions.contains('x'))?;
        let (offset, path) = (hex(fields.next()?)?, Path::new(&line[line.find('/')?..]));
        Some(Self { range: hex(start)?..hex(end)?, offset, path })
    }

    /// Names the addresses in this mapping. An address without a symbol gets its file offset.
    fn resolve(&self, names: &mut BTreeMap<u64, String>) -> Option<()> {
        let file = self.path.file_name()?.to_string_lossy();
        let mut wanted: Vec<_> = names.iter_mut().filter(|it| self.range.contains(it.0)).collect();
        let offset = |address: u64| (address - self.range.start).wrapping_add(self.offset);
        for (address, name) in &mut wanted {
            **name = format!("?? ({file}+{:#x})", offset(**address));
        }
        let first = offset(*wanted.first()?.0);
        let data = ReadCache::new(File::open(self.path).ok()?);
        let elf = object::File::parse(&data).ok()?;
        // Adding `shift` turns a file offset into an address as the ELF symbol table has it.
        let shift = elf.segments().find_map(|segment| {
            let (start, size) = segment.file_range();
            (first.wrapping_sub(start) < size).then(|| segment.address().wrapping_sub(start))
        })?;
        let symbols = elf.symbols().chain(elf.dynamic_symbols());
        for symbol in symbols.filter(|symbol| symbol.kind() == SymbolKind::Text) {
            for (address, name) in &mut wanted {
                let within = offset(**address).wrapping_add(shift).wrapping_sub(symbol.address());
                if within < symbol.size() {
                    **name = format!("{:.MAX_TEXT$} ({file})", demangle(symbol.name().ok()?));
                }
            }
        }
        Some(())
    }
}

fn demangle(name: &str) -> String {
    if let Ok(rust) = rustc_demangle::try_demangle(name) {
        return format!("{rust:#}");
    }
    let options = cpp_demangle::DemangleOptions::new().no_params().no_return_type();
    let cpp = cpp_demangle::Symbol::new(name).ok().filter(|_| name.starts_with("_Z"));
    cpp.and_then(|cpp| cpp.demangle_with_options(&options).ok()).unwrap_or_else(|| name.into())
}
