use anyhow::Result;
use settings::{Config, ConfigError};

fn load(arguments: &[&str]) -> Result<Config, ConfigError> {
    let arguments: Vec<_> = arguments.iter().map(|it| format!("--checkpoint.{it}")).collect();
    crate::load(None, &arguments)
}

#[test]
fn a_path_stays_one_argument() {
    let config = load(&["command=eval 'a b' {checkpoint} {step}"]).unwrap();
    let command = config.checkpoint_command("/my runs/$x", 7).unwrap();
    assert_eq!(command, ["eval", "a b", "/my runs/$x", "7"]);
    for (argument, cause) in [
        ("command=sh -c 'eval {checkpoint}'", "an argument of its own"),
        ("command=eval 'a", "balanced quotes"),
        ("permanent_interval=750", "multiple of checkpoint.interval = 500"),
    ] {
        assert!(load(&[argument]).unwrap_err().to_string().contains(cause), "{argument}");
    }
}

#[test]
fn a_restart_keeps_permanent_checkpoints_unless_it_reconfigures() {
    let job = load(&["permanent_interval=1000"]).unwrap();
    for (interval, is_kept) in [("500", true), ("2000", false), ("unset", false)] {
        let mut config = load(&[&format!("permanent_interval={interval}")]).unwrap();
        assert_eq!(config.check_changes(&job, 5).is_ok(), is_kept, "{interval}");
        config.job.reconfigure = true;
        config.check_changes(&job, 5).unwrap();
    }
}
