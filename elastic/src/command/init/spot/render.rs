//! Fills the templates of `elastic init --spot`. Users' values are quoted for the shell or YAML.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use common::print::quoted;
use serde_json::json;
use settings::schema::Device;

use super::{Job, Launcher, STALL_MINUTES, SpotArgs, pins, shell_words};

/// The scaler runs the wheel's program on Amazon Linux 2023, which has glibc 2.34.
const LAMBDA_GLIBC_MINOR: u32 = 34;

/// The text for each `@@name@@` in a template.
#[derive(Default)]
struct Values(BTreeMap<&'static str, String>);

impl Values {
    fn set(&mut self, name: &'static str, value: impl ToString) {
        self.0.insert(name, value.to_string());
    }

    /// Substitutes in one pass, so that a value is never read as a template.
    fn fill(&self, template: &str) -> String {
        let parts = template.split("@@").enumerate();
        parts.map(|(index, part)| if index % 2 == 0 { part } else { &self.0[part] }).collect()
    }
}

/// The names and contents of the fleet's files.
pub(super) fn files(args: &SpotArgs, job: &Job) -> Result<Vec<(&'static str, String)>> {
    let checkpoints = job.config.checkpoint.folder.trim_end_matches('/');
    let [scheme, _, bucket, prefix] = Vec::from_iter(checkpoints.splitn(4, '/'))[..] else {
        bail!("checkpoint.folder = {checkpoints:?} is a whole bucket: add /RUN");
    };
    let fleet = format!("{checkpoints}-fleet");
    let zone = args.zone.as_deref().unwrap_or_default();
    let region = region_of(zone, job.cloud)?;
    let machine = args.instance_type.as_deref().unwrap_or_default();
    if job.cloud == "aws" && !machine.contains('.') {
        bail!("--instance-type {machine}: expected a type such as p4de.24xlarge");
    }
    let source = std::env::current_dir().context("the current folder")?;
    let job_path = source.join(&job.file);
    let wheel_path = source.join(args.wheel.clone().unwrap_or_default());
    let wheel = wheel_path.file_name().unwrap_or_default().to_string_lossy();
    if !wheel_path.is_file() || !wheel.starts_with("elastic_train-") || !wheel.ends_with(".whl") {
        let path = wheel_path.display();
        bail!("--wheel {path}: expected the elastic_train-*.whl that you installed");
    }
    let mut packages = vec![format!("../{wheel}")];
    packages.extend(job.requirements.as_ref().map(|[_, file]| format!("-r{file}")));
    packages.extend(job.packages.iter().map(ToString::to_string));
    // tar stores these without their leading slash, so nodes have them below their working folder.
    let outside =
        job.outside.iter().map(|path| format!(" --directory / {}", quoted(&format!(".{path}"))));

    let mut values = Values::default();
    values.set("name", fleet_name(checkpoints));
    values.set("zone", zone);
    values.set("region", region);
    values.set("instance_type", machine);
    values.set("max_nodes", job.config.elastic.max_nodes);
    values.set("bucket", quoted(bucket));
    values.set("checkpoints", quoted(checkpoints));
    values.set("fleet", quoted(&fleet));
    values.set("source", quoted(&source.to_string_lossy()));
    values.set("job_path", quoted(&job_path.to_string_lossy()));
    values.set("wheel_path", quoted(&wheel_path.to_string_lossy()));
    let requirements = job.requirements.as_ref().map(|[here, _]| source.join(here));
    values.set("requirements_path", quoted(&requirements.unwrap_or_default().to_string_lossy()));
    values.set("files", shell_words(&job.files) + &String::from_iter(outside));
    values.set("secrets", shell_words(&args.secret));
    values.set("packages", shell_words(&packages));
    values.set("kernels", job.kernels);
    values.set("uses_engine", !job.runs_python());
    values.set("uses_triton", job.runs_python() && job.config.elastic.device != Device::Cpu);
    values.set("arguments", shell_words(&job.arguments));
    // Under `auto`, a machine without a driver would train on its CPUs.
    values.set("device", if job.config.elastic.device == Device::Cpu { "cpu" } else { "cuda" });
    values.set("credentials", include_str!("credentials.sh").trim_end());
    values.set("pack", values.fill(include_str!("pack.sh").trim_end()));
    values.set("save", values.fill(include_str!("save.sh").trim_end()));

    let templates = if args.spot == Some(Launcher::Aws) {
        check_lambda_runs(&wheel)?;
        values.set("checkpoints_yaml", json!(checkpoints));
        values.set("fleet_yaml", json!(fleet));
        values.set("wheel_yaml", json!(wheel));
        values.set("min_nodes", job.config.elastic.min_nodes);
        values.set("is_script", job.config.is_script());
        values.set("inputs", shell_words(&job.urls));
        set_permissions(&mut values, &job.urls, checkpoints, &fleet)?;
        values.set("max_node_hours", job.max_node_hours);
        set_stack(&mut values, args, region);
        [
            ("stack.yaml", include_str!("aws/stack.yaml")),
            ("up.sh", include_str!("aws/up.sh")),
            ("down.sh", include_str!("aws/down.sh")),
        ]
    } else {
        let mount = json!({"source": format!("{scheme}//{bucket}"), "mode": "MOUNT"});
        values.set("mounts", json!({"~/upload": "${UPLOAD}", "~/bucket": mount}));
        values.set("output", quoted(&format!("{prefix}-fleet/output")));
        values.set("logs", quoted(&format!("{prefix}-fleet/logs")));
        values.set("cloud", job.cloud);
        [
            ("task.yaml", include_str!("skypilot/task.yaml")),
            ("up.sh", include_str!("skypilot/up.sh")),
            ("down.sh", include_str!("skypilot/down.sh")),
        ]
    };
    let mut files = Vec::from(templates.map(|(name, template)| (name, values.fill(template))));
    files.push(("run.sh", values.fill(include_str!("run.sh"))));
    files.push((pins::FILE, job.pins.clone()));
    // `pack.sh` compares the job file with this copy, to notice changes since the plan.
    let planned = std::fs::read_to_string(&job_path);
    files.push((".planned", planned.with_context(|| job_path.display().to_string())?));
    Ok(files)
}

fn set_stack(values: &mut Values, args: &SpotArgs, region: &str) {
    let subnet = |(index, letter)| {
        (format!("{region}{letter}"), json!({"Cidr": format!("10.0.{}.0/20", 16 * index)}))
    };
    let subnets = BTreeMap::from_iter(('a'..='f').enumerate().map(subnet));
    values.set("zones", json!(Vec::from_iter(subnets.keys())));
    values.set("subnets", json!(subnets));
    values.set("max_stall_minutes", args.max_stall_minutes.unwrap_or(STALL_MINUTES));
    let emails = args.email.iter().map(|address| json!({"Protocol": "email", "Endpoint": address}));
    values.set("subscriptions", json!(Vec::from_iter(emails)));
    let indent =
        |text: &str, width| text.trim_end().replace('\n', &format!("\n{}", " ".repeat(width)));
    values.set("boot", indent(&values.fill(include_str!("aws/boot.sh")), 12));
    values.set("scaler", indent(include_str!("aws/scaler.py"), 10));
}

fn set_permissions(
    values: &mut Values,
    inputs: &BTreeSet<String>,
    checkpoints: &str,
    fleet: &str,
) -> Result<()> {
    let arn = |url: &str| url.replacen("s3://", "arn:aws:s3:::", 1);
    // A URL may name one object or a folder.
    let objects = |url: &str| [arn(url), arn(url) + "/*"];
    let mut listed = BTreeSet::new();
    let mut read = BTreeSet::new();
    for url in inputs.iter().map(String::as_str).chain([checkpoints, fleet]) {
        ensure!(url.starts_with("s3://"), "the nodes' role cannot read {url}: copy it to S3");
        listed.extend(arn(url).split('/').next().map(String::from));
        read.extend(objects(url));
    }
    values.set("listed", json!(listed));
    values.set("read", json!(read));
    values.set("written", json!(objects(checkpoints)));
    let reports = ["exits", "logs", "output"].map(|name| format!("{}/{name}/*", arn(fleet)));
    values.set("reports", json!(reports));
    values.set("state", json!(arn(fleet) + "/state.json"));
    Ok(())
}

/// The name depends only on the checkpoint folder, so regenerated files address the same stack.
pub(super) fn fleet_name(checkpoints: &str) -> String {
    let run = checkpoints.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let run = String::from_iter(run.chars().filter(char::is_ascii_alphanumeric).take(16));
    format!("elastic-{run}-{:08x}", crc32c::crc32c(checkpoints.as_bytes()))
}

pub(super) fn region_of<'a>(zone: &'a str, cloud: &str) -> Result<&'a str> {
    let stem = zone.strip_suffix(|c| matches!(c, 'a'..='f')).unwrap_or_default();
    let (region, example) = match cloud {
        "aws" => (stem, "us-east-1a"),
        _ => (stem.strip_suffix('-').unwrap_or_default(), "us-central1-a"),
    };
    if zone.matches('-').count() == 2 && region.ends_with(|c: char| c.is_ascii_digit()) {
        return Ok(region);
    }
    bail!("--zone {zone}: expected a zone of {cloud}, the bucket's cloud, such as {example}")
}

fn check_lambda_runs(wheel: &str) -> Result<()> {
    if (5..=LAMBDA_GLIBC_MINOR).any(|minor| wheel.contains(&format!("manylinux_2_{minor}_x86_64")))
    {
        return Ok(());
    }
    bail!(
        "--wheel {wheel}: AWS Lambda needs manylinux_2_{LAMBDA_GLIBC_MINOR}_x86_64 or older: build \
         the wheel with micromamba or conda installed"
    )
}
