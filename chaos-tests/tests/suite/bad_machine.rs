//! Bad machines: a disk that is full, a libtorch that is wrong or missing. One
//! clear line, the right exit code, nothing lost (CKPT-1, TRAJ-1).

use std::{fs, io::Write, path::Path, process::Command, time::Instant};

use chaos_tests::harness::{Place, Run, dataset, elastic, program};

use crate::{LIMIT, bad_input, fake, large_saves, membership::addresses, quiet, real};

/// `unshare` with what a mount of one's own needs: root, or a user namespace.
fn own_mounts() -> Option<Vec<&'static str>> {
    let choices = [vec!["--mount"], vec!["--user", "--map-root-user", "--mount"]];
    choices.into_iter().find(|choice| {
        let mounts = "mount -t tmpfs -o size=1m tmpfs /mnt";
        let tried = Command::new("unshare").args(choice).args(["sh", "-c", mounts]).output();
        tried.is_ok_and(|output| output.status.success())
    })
}

/// The disk holds one checkpoint of 12.6 MB, and not two.
#[test]
#[ignore = "needs mount namespaces; `make test` probes for that"]
fn ckpt_1_a_full_disk_loses_no_checkpoint_on_a_real_disk() {
    let own_mounts = own_mounts().expect("mount namespaces");
    let expected = &Run::reference(large_saves("large-quiet"), LIMIT);
    // What the run holds beside its checkpoints is on the usual disk.
    let run = Run::prepare(large_saves("full-tmpfs"));
    let further = [
        "--standalone=1",
        "--min-nodes=1",
        "--elastic.storage_timeout_s=1",
        "--checkpoint.keep_latest_k=10",
    ];
    let summary = run.folder().join("summary.json");
    let mut arguments = bad_input::command(&run.setup, run.folder(), dataset(), &further);
    arguments.extend(["--summary".into(), summary.display().to_string()]);
    let script = format!(
        r#"disk={disk}; mkdir -p $disk
        mount -t tmpfs -o size=20m tmpfs $disk || exit 99
        "$@"; echo "first ended with $?"
        {elastic} ckpt verify $disk; echo "verify ended with $?"
        ls $disk
        mount -o remount,size=80m $disk
        "$@"; echo "second ended with $?""#,
        disk = run.folder().join("checkpoint").display(),
        elastic = elastic().display(),
    );
    let mut command = Command::new("unshare");
    command.args(own_mounts).args(["sh", "-c", &script, "sh"]).arg(elastic()).args(arguments);
    let output = bad_input::output(&mut command);
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    eprintln!("full-tmpfs:\n{out}{err}");
    assert!(out.contains("first ended with 1\n"), "a full disk fails the run");
    let said = err.lines().find(|line| line.contains("No space left on device"));
    let said = said.expect("a line about the full disk");
    assert!(said.starts_with("elastic: ") && said.contains("checkpoint"), "{said}");
    assert!(out.contains("verify ended with 0\n") && out.contains("step-10\n"), "{out}");
    assert!(out.contains("second ended with 0\n"), "with room it goes on");
    let digests = run.finished();
    assert_eq!(&digests, expected);
}

/// Three nodes, of which the first has its own folder on a new disk at each start.
fn own_disk(folder: &Path) -> Vec<Place> {
    let disk = folder.join("nodes/n1").display().to_string();
    let script = r#"mkdir -p "$0" && rm -f "$0.img" && truncate -s 32M "$0.img" &&
        mkfs.ext4 -q -F "$0.img" && mount -o loop "$0.img" "$0" && exec "$@""#;
    let words = ["unshare", "--mount", "sh", "-c", script, &disk];
    let place = |(index, listen)| Place {
        prefix: if index == 0 { words.map(str::to_owned).to_vec() } else { Vec::new() },
        listen,
        advertise: None,
        tensor_port: 0,
    };
    addresses(3).into_iter().enumerate().map(place).collect()
}

/// Where the log of the control group cannot be written, the node says so and goes,
/// also when it leads, and comes back with another disk.
#[test]
#[ignore = "needs root and loop devices; `make test` probes for that"]
fn live_1_a_node_whose_disk_breaks_or_is_full_is_replaced() {
    let expected = quiet();
    let mut setup = fake("broken-disk", 3, 40);
    setup.arguments.push("--elastic.storage_timeout_s=1".into());
    let mut run = Run::start_each(setup, own_disk);
    let disk = run.folder().join("nodes/n1").display().to_string();
    for (role, breaks) in [("leader", true), ("follower", false)] {
        run.settle();
        let agent = run.agent("n1").expect("it runs");
        // Nobody but n1 itself sees its folder, and through that its word.
        let leader = run.wait("leader", LIMIT, |run| {
            run.status()?["status"]["leader"].as_str().map(str::to_owned)
        });
        assert_eq!(leader == "n1", role == "leader", "{}", run.report());
        let (began, at) = (Instant::now(), run.step());
        if breaks {
            // The system takes it for broken, and lets nobody write.
            let pid = agent.pid.to_string();
            let words = ["-t", &pid, "-m", "mount", "-o", "remount,abort", &disk];
            assert!(Command::new("nsenter").args(words).status().is_ok_and(|end| end.success()));
        } else {
            let filler = fs::File::create(format!("/proc/{}/root{disk}/filler", agent.pid));
            let mut filler = filler.expect("the disk of n1");
            while filler.write_all(&[1; 4096]).is_ok() {}
        }
        run.wait("its end", LIMIT, |run| {
            let gone = run.processes().iter().all(|process| process.pid != agent.pid);
            // What fits into the log as it is does no harm.
            (gone || !breaks && run.step() > at + 40).then_some(())
        });
        // Otherwise the log could fill up in the last steps, too late for the node to come back.
        let _ = fs::remove_file(format!("/proc/{}/root{disk}/filler", agent.pid));
        let ended = began.elapsed().as_secs_f64() * 1e3;
        run.settle();
        eprintln!(
            "broken-disk: that of the {role} at step {at}; it ended after {ended:.0} ms, and all \
             were back after {:.0} ms",
            began.elapsed().as_secs_f64() * 1e3
        );
    }
    let said = fs::read_to_string(run.folder().join("run.log")).unwrap_or_default();
    let said = said.lines().find(|line| line.contains("Read-only file system"));
    eprintln!("broken-disk: {}", said.expect("a line that says why"));
    run.hurry();
    assert_eq!(&run.finish(LIMIT), expected);
}

/// A copy of the programs whose worker looks for libtorch in another folder.
fn programs_with_libtorch_at(folder: &Path, libtorch: &str) {
    fs::create_dir_all(folder).expect("a folder for the programs");
    fs::copy(elastic(), folder.join("elastic")).expect("a copy");
    let worker = program("elastic-worker");
    let mut bytes = fs::read(&worker).expect("the worker");
    let said = Command::new("readelf").arg("-d").arg(&worker).output().expect("readelf starts");
    let said = String::from_utf8_lossy(&said.stdout).into_owned();
    let path = said.lines().find_map(|line| line.split_once("runpath: [")?.1.strip_suffix(']'));
    let own = path.unwrap_or_else(|| panic!("{} has no run path", worker.display())).as_bytes();
    let other = format!("{libtorch:/<width$}", width = own.len());
    assert_eq!(other.len(), own.len(), "{libtorch} is longer than the run path");
    let at = bytes.windows(own.len()).position(|found| found == own).expect("the run path");
    bytes[at..at + own.len()].copy_from_slice(other.as_bytes());
    let copy = folder.join("elastic-worker");
    fs::write(&copy, bytes).expect("the changed worker");
    let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    fs::set_permissions(&copy, executable).expect("it can be run");
}

#[track_caller]
fn check_libtorch(name: &'static str, broken: impl FnOnce(&Path), words: &[&str]) {
    let folder = bad_input::folder(name);
    let libtorch = folder.join("t");
    fs::create_dir_all(&libtorch).expect("a folder");
    broken(&libtorch);
    programs_with_libtorch_at(&folder.join("bin"), "$ORIGIN/../t");
    let arguments =
        bad_input::command(&real(name, 1), &folder.join("run"), dataset(), &["--standalone=1"]);
    let mut command = Command::new(folder.join("bin/elastic"));
    command.args(arguments).env_remove("LD_LIBRARY_PATH");
    let output = bad_input::output(&mut command);
    let said = String::from_utf8_lossy(&output.stderr);
    eprintln!("{name}: exit {:?}: {}", output.status.code(), said.trim_end());
    assert_eq!(output.status.code(), Some(bad_input::DO_NOT_REQUEUE), "{name}");
    let line = said.lines().last().unwrap_or_default();
    assert!(line.starts_with("elastic: "), "{name}: {said}");
    for word in words {
        assert!(line.contains(word), "{name}: no {word:?} in {line}");
    }
}

#[test]
fn a_worker_of_another_release_is_refused_by_name() {
    // The heartbeat of 0.6.0, which names no release, and the first frame of a later one.
    let frames = [
        (r"\4\0\0\0\2\0\0\0", "is of an earlier release"),
        (r"\33\0\0\0elastic 9.0.0 (protocol 99)", "is of elastic 9.0.0 (protocol 99)"),
    ];
    for (frame, release) in frames {
        let folder = bad_input::folder("other-release");
        let double = folder.join("worker");
        let script = format!(
            "#!/bin/bash\n[ -n \"$ELASTIC_AGENT_FD\" ] || exec '{}' \"$@\"\n\
             printf '{frame}' >&$ELASTIC_AGENT_FD\nexec sleep 600\n",
            program("elastic-worker").display()
        );
        fs::write(&double, script).unwrap();
        fs::set_permissions(&double, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        let flags = ["--standalone=1", &format!("--elastic.worker_bin={}", double.display())];
        let setup = real("other-release", 1);
        let arguments = bad_input::command(&setup, &folder.join("run"), dataset(), &flags);
        let output = bad_input::output(Command::new(elastic()).args(arguments));
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(bad_input::DO_NOT_REQUEUE), "{said}");
        let line = said.lines().last().unwrap_or_default();
        assert!(line.contains(&format!("{} {release}", double.display())), "{said}");
    }
}

#[test]
fn a_missing_or_wrong_libtorch_is_named() {
    check_libtorch("no-libtorch", |_| (), &["libtorch", "LIBTORCH"]);
    check_libtorch(
        "wrong-libtorch",
        |folder| fs::write(folder.join("libtorch_cpu.so"), "not a library").expect("a file"),
        &["libtorch_cpu.so", "LIBTORCH"],
    );
}

#[test]
fn a_libtorch_folder_without_libtorch_stops_the_setup() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/setup.sh");
    let folder = bad_input::folder("setup");
    let output = Command::new("bash")
        .arg(script)
        .env("LIBTORCH", "/no/such/libtorch")
        .env("TEXT", "none")
        .env("DEPS", folder.join("deps"))
        .output()
        .expect("bash starts");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(
        said,
        "setup: LIBTORCH=/no/such/libtorch has no lib/libtorch_cpu.so: correct it or leave it unset\n"
    );
    assert_eq!(output.status.code(), Some(1));
    assert!(!folder.join("deps").exists(), "nothing is fetched");
}
