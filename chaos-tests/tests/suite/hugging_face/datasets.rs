//! The files of datasets on the hub against `load_dataset`, by `oracles/hub_datasets.py`.

use std::{ops::Range, path::Path};

use chaos_tests::harness::elastic;

use super::{campaign_seeds, python_with};

/// Compares generated repositories, and with `more = "known"` also the known layouts.
fn compare(seeds: Range<u64>, more: &str) {
    let scratch = tempfile::tempdir().expect("a folder");
    let first = seeds.start.to_string();
    let end = seeds.end.to_string();
    let arguments = [&elastic(), scratch.path(), first.as_ref(), end.as_ref(), Path::new(more)];
    // The library reads the address of the hub when it is imported.
    let said = python_with("hub_datasets.py", &arguments, &[("ELASTIC_TEST_COLD", "1")]);
    eprint!("{said}");
    assert_eq!(said.lines().filter(|line| line.starts_with("seed")).count(), seeds.count());
}

#[test]
fn a_dataset_has_the_files_of_load_dataset_or_a_warning() {
    compare(0..6, "known");
}

#[test]
#[ignore = "campaign: 200 new repositories"]
fn campaign_generated_datasets_have_the_files_of_load_dataset() {
    compare(campaign_seeds(200), "");
}
