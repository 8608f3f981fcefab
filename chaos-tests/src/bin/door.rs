//! The ports of a node, alone, in a process that counts its memory: prints where they
//! are and its join token, and for each line that it reads how many bytes it holds.

use std::{
    io::{self, BufRead},
    net::{Ipv4Addr, SocketAddr},
    process::ExitCode,
    sync::Arc,
};

use job_types::{JobId, NodeId, StoreId};
use peak_alloc::PeakAlloc;
use tokio::{runtime::Runtime, sync::mpsc};
use transport::{
    collective::Listener,
    control::{Authority, Control, Identity, JoinGate, JoinToken, Options},
};

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

fn main() -> ExitCode {
    match serve() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("door: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve() -> Result<(), Box<dyn std::error::Error>> {
    let runtime = Runtime::new()?;
    let _runtime = runtime.enter();
    let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let authority = Arc::new(Authority::generate(JobId(uuid()))?);
    let identity = Identity::found(&authority, NodeId::new("door")?, StoreId(uuid()))?;
    let (control, _events) = Control::bind(local, Some(identity), Options::default())?;
    let (asks, _queue) = mpsc::channel(1);
    let token = JoinToken::generate(None)?;
    let tokens = vec![token.clone()];
    control.set_gate(Some(JoinGate { tokens, authority, asks }));
    let tensors = Listener::bind(local)?;
    println!("{} {} {token}", control.local_addr()?, tensors.local_addr());
    for line in io::stdin().lock().lines() {
        line?;
        println!("{}", MEMORY.current_usage());
    }
    Ok(())
}

fn uuid() -> uuid::Uuid {
    uuid::Uuid::new_v4()
}
