use std::io::Read;

use super::*;

/// A test double of a disk, with room for a number of bytes.
#[derive(Clone, Default)]
struct FakeDisk(Arc<Mutex<(Vec<u8>, usize)>>);

impl Write for FakeDisk {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (content, size) = &mut *self.0.lock();
        let count = bytes.len().min(*size - content.len());
        content.extend(&bytes[..count]);
        if count == 0 { Err(io::ErrorKind::StorageFull.into()) } else { Ok(count) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

fn warnings_about(name: &str) -> Vec<String> {
    WARNINGS.lock().iter().filter(|line| line.contains(name)).cloned().collect()
}

fn line(number: usize) -> String {
    format!("{number:0999}\n")
}

fn wait_until(condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(60), "timed out");
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_full_disk_costs_only_what_overflows_and_is_reported_twice() {
    echo_warnings(|line| WARNINGS.lock().push(line.into()));
    let disk = FakeDisk::default();
    disk.0.lock().1 = 1500;
    let appender = Appender::file(Path::new("full.log"), disk.clone(), Some(gap_line)).unwrap();
    (0..5000).for_each(|number| appender.append_and_wait(line(number).as_bytes()));
    assert!(!appender.flush());
    disk.0.lock().1 = usize::MAX;
    wait_until(|| warnings_about("full.log").len() == 2);
    appender.append(b"next\n");
    drop(appender);

    let text = String::from_utf8(disk.0.lock().0.clone()).unwrap();
    let kept = text.lines().count() - 2;
    assert!((0..=1).contains(&(kept - CAPACITY.div_ceil(1000))), "{kept}");
    let gap = format!("{{\"kind\":\"lines_dropped\",\"count\":{}}}\n", 5000 - kept);
    assert!(text == (0..kept).map(line).collect::<String>() + &gap + "next\n");
    let expected = [
        "cannot write full.log: no storage space; keeping up to 4 MiB in memory".to_owned(),
        format!("writing full.log again; records dropped: {}", 5000 - kept),
    ];
    assert_eq!(warnings_about("full.log"), expected);
}

#[test]
fn a_process_that_exits_right_after_an_outage_loses_no_record() {
    let disk = FakeDisk::default();
    let appender = Appender::stream("exit", disk.clone()).unwrap();
    appender.append(b"queued\n");
    assert!(!appender.flush());
    disk.0.lock().1 = usize::MAX;
    flush_all();
    assert_eq!(disk.0.lock().0, b"queued\n");
}

/// A test double of a disk that tells, at each successful write, whether a file exists.
struct WatchedDisk(FakeDisk, PathBuf, std::sync::mpsc::Sender<bool>);

impl Write for WatchedDisk {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).inspect(|_| self.2.send(self.1.exists()).unwrap())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn the_marker_stays_until_the_whole_backlog_is_written() {
    let folder = tempfile::tempdir().unwrap();
    let [path, marker] = ["1.jsonl", "1.incomplete"].map(|name| folder.path().join(name));
    let (disk, (sender, marked)) = (FakeDisk::default(), std::sync::mpsc::channel());
    let appender = Appender::audited(&path, WatchedDisk(disk.clone(), marker.clone(), sender));
    let appender = appender.unwrap();
    appender.append(b"one\n");
    wait_until(|| marker.exists());
    appender.append(b"two\n");
    disk.0.lock().1 = usize::MAX;
    wait_until(|| appender.flush());
    assert_eq!(marked.try_iter().collect::<Vec<_>>(), [true, true]);
    assert!(!marker.exists());
}

#[test]
fn a_blocked_destination_costs_whole_lines_and_bounded_memory() {
    let (mut reader, pipe) = io::pipe().unwrap();
    let appender = Appender::stream("pipe", pipe).unwrap();
    // If each call waited, this would take hours.
    (0..4 * CAPACITY / 1000).for_each(|number| appender.append_and_wait(line(number).as_bytes()));
    let read = thread::spawn(move || {
        let mut text = String::new();
        reader.read_to_string(&mut text).map(|_| text)
    });
    drop(appender);
    let text = read.join().unwrap().unwrap();
    assert!((CAPACITY..2 * CAPACITY).contains(&text.len()), "{}", text.len());
    assert!(text == (0..text.len() / 1000).map(line).collect::<String>());
}

#[test]
fn a_file_that_cannot_be_created_yet_gets_every_line() {
    let folder = tempfile::tempdir().unwrap();
    let (obstacle, path) = (folder.path().join("node"), folder.path().join("node/log"));
    fs::write(&obstacle, "").unwrap();
    let appender = Appender::file(&path, LogFile::text(&path), None).unwrap();
    appender.append(b"one\n");
    assert!(!appender.flush());
    fs::remove_file(obstacle).unwrap();
    appender.append(b"two\n");
    drop(appender);
    wait_until(|| fs::read_to_string(&path).is_ok_and(|text| text == "one\ntwo\n"));
}
