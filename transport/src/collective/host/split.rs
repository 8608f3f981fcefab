//! Sub-communicators: meshes of their own that are split off a mesh.
//!
//! Every group connects as a mesh does, with a key and connections of its own. It uses the port
//! of the generation, which may be the only one that a firewall passes. A rank that has closed that
//! port opens others, so ports are exchanged first.

use std::{net::SocketAddr, sync::Arc, time::Instant};

use super::{
    bootstrap::{
        accept::Expected,
        dial::{Party, Wake},
    },
    family::Family,
    wire::frame::Op,
};
use crate::collective::{
    Communicator, Error, HostMesh, Listener, MeshSpec, Partition, api::groups::place,
};

/// Ports told in one exchange, at most.
const PARTITIONS: usize = 64;

impl HostMesh {
    /// This rank's mesh of each partition, also where it is alone.
    pub(crate) fn split_off(
        &mut self,
        partitions: &[Partition],
        deadline: Instant,
    ) -> Result<Vec<HostMesh>, Error> {
        let (rank, size) = (self.rank(), self.size());
        if partitions.len() > PARTITIONS {
            let many = partitions.len();
            return Err(Error::refused(format!("{many} partitions at once, over {PARTITIONS}")));
        }
        let places: Vec<_> =
            partitions.iter().map(|of| place(of, rank, size)).collect::<Result<_, _>>()?;
        let bind = SocketAddr::new(self.origin.bind, 0);
        let ways = self.origin.ways;
        let (mut listeners, mut parties) = (Vec::new(), Vec::new());
        for (number, &(group, rank)) in (self.origin.children..).zip(&places) {
            let party = Party {
                token: self.token(),
                key: self.origin.key.child(number, group[0]),
                rank,
                addresses: group.iter().map(|&member| self.origin.addresses[member]).collect(),
                names: group.iter().map(|&member| self.origin.names[member]).collect(),
                encrypted: ways.encrypted,
            };
            // Before the exchange, so that no peer calls too early.
            let expected = Expected::new(&party, Arc::new(Wake::new()?));
            listeners.push(match Listener::for_subgroup(self, expected) {
                Some(listener) => listener,
                None => Listener::bind(bind)?.by(ways),
            });
            parties.push(party);
        }
        let ports: Vec<u8> =
            listeners.iter().flat_map(|own| own.local_addr().port().to_le_bytes()).collect();
        let all = self.gather_all(Op::Split, &ports, 2 * PARTITIONS, deadline)?;
        let own = self.origin.names[rank];
        let port = |rank: usize, at: usize| match all[rank].as_chunks::<2>().0.get(at) {
            Some(port) if all[rank].len() == ports.len() => Ok(u16::from_le_bytes(*port)),
            _ => Err(Error::Protocol {
                rank: self.origin.names[rank],
                detail: format!("it splits the mesh differently than rank {own}"),
            }),
        };
        let mut children = Vec::with_capacity(partitions.len());
        for (at, (listener, party)) in listeners.iter().zip(parties).enumerate() {
            let Party { token, key, rank, mut addresses, names, .. } = party;
            for (address, &member) in addresses.iter_mut().zip(places[at].0) {
                address.set_port(port(member, at)?);
            }
            let spec = MeshSpec { token, key: key.0, rank, addresses };
            let family = Family { split_off: true, ..self.origin.family.clone() };
            let (abort, parent) = (self.wire.abort.clone(), Some(&mut self.wire));
            children.push(listener.connect_as(spec, names, family, parent, deadline, &abort)?);
        }
        self.origin.children += partitions.len() as u64;
        Ok(children)
    }
}
