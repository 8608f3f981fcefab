//! One generation after the other.

use transport::collective::{Communicator, Dtype, NcclMesh, Reduce, Reduction};

use super::{
    cluster::Cluster,
    double::{strict, zeros},
    soon,
};

fn sum(mesh: &mut NcclMesh) -> f32 {
    let mut buffer = zeros(Dtype::F32, 10).unwrap();
    buffer.write(&[(mesh.rank() + 1) as f32; 10]).unwrap();
    mesh.all_reduce(Reduce::Sum, buffer.view_mut(), soon()).unwrap();
    let mut sum = [0.0; 10];
    buffer.read(&mut sum).unwrap();
    sum[9]
}

#[test]
fn a_mesh_follows_one_that_ranks_left_or_joined_or_that_failed() {
    let _double = strict();
    let cluster = Cluster::new(4);
    let run = |ranks: &[usize], generation: u64| {
        let sums = cluster.hosts(ranks, |gpu, host, _| {
            sum(&mut gpu.connect_with(host, Reduction::Fast, soon()).unwrap())
        });
        let expected = (ranks.len() * (ranks.len() + 1) / 2) as f32;
        assert!(sums.iter().all(|sum| *sum == expected), "generation {generation}: {sums:?}");
    };
    run(&[0, 1, 2], 1);
    run(&[0, 2], 2);
    run(&[0, 2, 1, 3], 3);
    // The order is another one, and after a failure nothing is passed on.
    run(&[2, 0, 1, 3], 4);
    let failed = cluster.hosts(&[2, 0, 1, 3], |gpu, host, abort| {
        let mut mesh = gpu.connect_with(host, Reduction::Fast, soon()).unwrap();
        // Another one may be faster.
        let _ = mesh.barrier(soon());
        abort.abort("enough");
        mesh.barrier(soon()).unwrap_err().to_string()
    });
    assert!(failed.iter().all(|error| error.ends_with("enough")), "{failed:?}");
    run(&[2, 0], 6);
}
