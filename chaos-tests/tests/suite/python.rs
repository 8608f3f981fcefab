//! Runs the Python package's tests, which are in `elastic/python/tests`. `scripts/campaigns.py`
//! runs their campaigns.

use std::process::Command;

use chaos_tests::harness::{program, programs};

fn pytest(files: &[&str]) {
    let _ = ["elastic", "elastic-worker", "libelastic_native.so"].map(program);
    let python = std::env::var_os("ELASTIC_TEST_PYTHON").expect("make sets ELASTIC_TEST_PYTHON");
    let status = Command::new(python)
        .args(["-m", "pytest", "-p", "no:cacheprovider", "-k", "not test_campaign_"])
        .args(files)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../elastic/python/tests"))
        .env("ELASTIC_TEST_PROGRAMS", programs())
        .env("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
        // transformers reads it when it is imported, which is before any fixture.
        .env("HF_HUB_OFFLINE", "1")
        // Tests with their own XDG_CACHE_HOME then share one fork server.
        .env("HF_HOME", std::env::temp_dir().join("huggingface"))
        .env_remove("LD_LIBRARY_PATH")
        .status();
    assert!(status.expect("Python starts").success());
}

#[test]
fn fit() {
    pytest(&["test_fit.py", "test_muon.py"]);
}

#[test]
fn run() {
    pytest(&["test_run.py", "test_gpus.py"]);
}

#[test]
fn gpu_check() {
    pytest(&["test_gpu_check.py"]);
}

#[test]
fn identity() {
    pytest(&["test_identity.py"]);
}

#[test]
fn stored_jobs() {
    pytest(&["test_stored_jobs.py"]);
}

#[test]
fn libtorch() {
    pytest(&["test_libtorch.py"]);
}

#[test]
fn kernels() {
    pytest(&["test_kernels.py"]);
}

#[test]
fn shard() {
    pytest(&["test_shard.py"]);
}

#[test]
fn frozen_weights() {
    pytest(&["test_frozen.py", "test_omitted.py"]);
}

#[test]
fn rounds() {
    pytest(&["test_rounds.py", "test_calls.py"]);
}

#[test]
fn steps() {
    pytest(&["test_steps.py", "test_leaving.py"]);
}

#[test]
fn torchtitan() {
    pytest(&["test_torchtitan.py"]);
}

#[test]
fn trainer() {
    pytest(&["test_hf.py"]);
}

#[test]
fn trainer_against_stock() {
    pytest(&["test_hf_differential.py"]);
}

#[test]
fn trl_against_stock() {
    pytest(&["test_trl_differential.py"]);
}

#[test]
fn rollouts() {
    pytest(&["test_rollouts.py"]);
}

#[test]
fn generated_programs() {
    pytest(&["test_generated.py"]);
}

#[test]
fn generated_loops() {
    pytest(&["test_loops.py"]);
}

#[test]
fn script_state() {
    pytest(&["test_state.py", "test_slots.py", "test_large_state.py"]);
}

#[test]
fn restored_variables() {
    pytest(&["test_restored.py", "test_lost_console.py"]);
}

#[test]
fn optimizer_state() {
    pytest(&["test_optimizer_state.py"]);
}

#[test]
fn loader_workers() {
    pytest(&["test_loader_workers.py"]);
}

#[test]
fn accelerator() {
    pytest(&["test_accelerator.py", "test_processes.py"]);
}

#[test]
fn console() {
    pytest(&["test_console.py"]);
}

#[test]
fn guides() {
    pytest(&["test_guides.py", "test_starter.py", "test_intent.py"]);
}

#[test]
fn finetune() {
    pytest(&["test_finetune.py", "test_memory.py", "test_unfit_mesh.py"]);
}

#[test]
fn preferences_and_images() {
    pytest(&["test_preferences.py", "test_images.py"]);
}

#[test]
fn judging() {
    pytest(&["test_judging.py"]);
}

#[test]
fn tiled_loss() {
    pytest(&["test_tiled_loss.py"]);
}

#[test]
fn results() {
    pytest(&["test_results.py"]);
}

#[test]
fn exports() {
    pytest(&["test_exports.py"]);
}

#[test]
fn manual() {
    pytest(&["test_manual.py"]);
}

#[test]
fn reference() {
    pytest(&["test_reference.py"]);
}

#[test]
fn docstrings() {
    pytest(&["test_docstrings.py"]);
}

#[test]
fn paths_and_keys() {
    pytest(&["test_paths.py", "test_keys.py"]);
}

#[test]
fn stacks() {
    pytest(&["test_stacks.py"]);
}

#[test]
fn torchrun() {
    pytest(&["test_torchrun.py"]);
}

#[test]
fn launch() {
    pytest(&["test_launch.py", "test_init_spot.py", "test_pins.py", "test_scaler.py"]);
}

#[test]
fn journey() {
    pytest(&["test_journey.py"]);
}

#[test]
fn bill() {
    pytest(&["test_bill.py"]);
}

#[test]
fn new_models() {
    pytest(&["test_new_models.py"]);
}

#[test]
fn warnings() {
    pytest(&["test_warnings.py"]);
}

#[test]
fn waste() {
    pytest(&["test_waste.py"]);
}

#[test]
fn pretraining() {
    pytest(&["test_pretraining.py"]);
}

#[test]
fn install() {
    pytest(&["test_install.py"]);
}

#[test]
fn test_tools() {
    pytest(&[
        "test_harness.py",
        "test_release_script.py",
        "../../../scripts/test_campaigns.py",
        "../../../scripts/test_trainer_table.py",
    ]);
}

#[test]
fn preload() {
    pytest(&["../../../chaos-tests/preload/test_preload.py"]);
}
