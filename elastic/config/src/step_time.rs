//! The estimated step time of a GPU job.

use job::{
    estimate::{Rates, Run, StepTime, Workload},
    mesh::Mesh,
    model::Declaration,
};

use super::Config;

impl Config {
    /// The time of a step on H100s; `None` for a job on CPUs.
    pub fn step_time(&self, run: &Run, mesh: Mesh) -> Option<StepTime> {
        self.step_time_at(run, mesh, &Rates::H100)
    }

    /// [`Self::step_time`] at other `rates`.
    pub fn step_time_at(&self, run: &Run, mesh: Mesh, rates: &Rates) -> Option<StepTime> {
        let model = self.footprint().ok().filter(|_| self.uses_gpus())?;
        let mut traffic = self.traffic(run, mesh);
        let size = self.planned_round_size(run, mesh);
        traffic.gather += self.frozen_in_rounds(mesh, size).gathered;
        let mut work = Workload::new(model, traffic, self.gpu_options());
        work.inactive = self.inactive_parameters() as f64;
        work.float8 = self.float8_share().unwrap_or(0.0);
        work.round_size = size;
        work.frozen = self.uses_lora();
        work.peer_copies = self.copy_cost(run, mesh).map_or(0, |cost| cost.copies);
        let mut time = run.step_time(mesh, &work, rates);
        time.muon = self.muon_seconds(mesh, work.peer_copies, rates).unwrap_or(0.0);
        Some(time)
    }

    /// The share of the matmuls' weights that are multiplied in float8.
    fn float8_share(&self) -> Option<f64> {
        let float8 = self.extensions().ok()?.float8.filter(|float8| !float8.emulate)?;
        let params: Vec<_> = self.outline().ok()?.units().skip(1).flatten().collect();
        let size = |param: &Declaration| param.shape.iter().product::<usize>() as f64;
        let converted: f64 = params.iter().filter(|param| float8.converts(param)).map(size).sum();
        Some(converted / params.iter().map(size).sum::<f64>())
    }
}
