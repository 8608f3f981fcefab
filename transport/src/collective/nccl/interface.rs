//! Points NCCL to the network interface on which the nodes are known to reach each other.
//!
//! By itself, NCCL connects through its first interface, and sends over the fastest ones
//! (`ncclFindInterfaces`). Naming one restricts both, so NCCL keeps its own choice wherever that is
//! likely to be faster.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr},
};

use nix::{
    ifaddrs::{InterfaceAddress, getifaddrs},
    net::if_::InterfaceFlags,
};

use super::defaults::user_setting;

const NAME: &str = "NCCL_SOCKET_IFNAME";
const FAMILY: &str = "NCCL_SOCKET_FAMILY";

/// NCCL prefers interfaces with the `INFINIBAND` prefix, and takes `VIRTUAL` ones last.
const INFINIBAND: &str = "ib";
const VIRTUAL: [&str; 3] = ["docker", "lo", "virbr"];

/// One address of a running interface.
struct Interface {
    name: String,
    address: IpAddr,
    /// True for a VPN's tunnel, for example.
    is_point_to_point: bool,
}

impl Interface {
    fn of(entry: InterfaceAddress) -> Option<Self> {
        let socket = entry.address?;
        let ipv4 = socket.as_sockaddr_in().map(|socket| socket.ip().into());
        let address = ipv4.or_else(|| Some(socket.as_sockaddr_in6()?.ip().into()))?;
        let is_point_to_point = entry.flags.contains(InterfaceFlags::IFF_POINTOPOINT);
        let interface = Self { name: entry.interface_name, address, is_point_to_point };
        entry.flags.contains(InterfaceFlags::IFF_RUNNING).then_some(interface)
    }
}

/// The name of the interface that has `address`, and the variables that make NCCL use it. `None`
/// leaves the choice to NCCL or to the user's settings.
#[must_use]
pub fn nccl_interface(address: IpAddr) -> Option<(String, Vec<(String, String)>)> {
    // NCCL never uses IPv6's loopback address.
    let address = match address.to_canonical() {
        address if address.is_loopback() => Ipv4Addr::LOCALHOST.into(),
        address => address,
    };
    let family = if address.is_ipv4() { "AF_INET" } else { "AF_INET6" };
    if user_setting(NAME).is_some() || user_setting(FAMILY).is_some_and(|set| set != family) {
        return None;
    }
    // NCCL sees them in this order too.
    let all: Vec<_> = getifaddrs().ok()?.filter_map(Interface::of).collect();
    let name = choose(address, &all, link_speed)?.to_owned();
    // Without the `=`, `ens1` would match `ens10` too.
    let variables = vec![(NAME.into(), format!("={name}")), (FAMILY.into(), family.into())];
    Some((name, variables))
}

fn choose(address: IpAddr, all: &[Interface], speed: impl Fn(&str) -> Option<u32>) -> Option<&str> {
    // Behind NAT, no interface has the address.
    let own = all.iter().find(|interface| interface.address == address)?;
    // NCCL takes an interface's first address, and reads the alias `eth0:1` as `eth0`.
    let first = all.iter().find(|interface| {
        interface.name == own.name && interface.address.is_ipv4() == address.is_ipv4()
    })?;
    if first.address != address || own.name.contains([':', ',']) {
        return None;
    }
    let is_virtual = |name: &str| VIRTUAL.iter().any(|prefix| name.starts_with(prefix));
    let default = match all.iter().find(|interface| !is_virtual(&interface.name)) {
        Some(default) if !address.is_loopback() => default,
        _ => return Some(&own.name),
    };
    // The veth of a container has only an IPv6 address on its host, and reaches no other node.
    let candidates = all.iter().filter(|interface| {
        !is_virtual(&interface.name) && interface.address.is_ipv4() == default.address.is_ipv4()
    });
    let fastest = candidates.filter_map(|interface| speed(&interface.name)).max();
    let is_slower = speed(&own.name).zip(fastest).is_some_and(|(own, fastest)| own < fastest);
    let keeps_default = default.name == own.name
        || own.is_point_to_point
        || is_slower
        || all.iter().any(|interface| interface.name.starts_with(INFINIBAND));
    (!keeps_default).then_some(&own.name)
}

/// The interface's speed in Mbit/s. Many virtual cards report none.
fn link_speed(name: &str) -> Option<u32> {
    fs::read_to_string(format!("/sys/class/net/{name}/speed")).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_is_named_only_if_nccl_would_use_that_address_and_lose_no_speed() {
        let interface = |text: &str| {
            let (name, address) = text.split_once('=').unwrap();
            let is_point_to_point = name == "wg0";
            Interface { name: name.into(), address: address.parse().unwrap(), is_point_to_point }
        };
        let speed = |name: &str| match name {
            "eno1" => Some(1_000),
            "veth0" => Some(10_000),
            "ens9" => Some(100_000),
            _ => None,
        };
        for (interfaces, address, expected) in [
            ("eth0=172.18.0.2 ens1=10.0.0.2", "10.0.0.2", Some("ens1")),
            ("eth0=172.18.0.2 ens1=10.0.0.2 ens1=fd00::2", "fd00::2", Some("ens1")),
            ("eno1=172.18.0.2 ens9=10.0.0.2", "10.0.0.2", Some("ens9")),
            ("eth0=172.18.0.2 eno1=10.0.0.2 veth0=fe80::2", "10.0.0.2", Some("eno1")),
            ("ib0=10.0.0.2", "127.0.0.1", Some("lo")),
            ("docker0=172.17.0.1 virbr0=10.0.0.2", "10.0.0.2", Some("virbr0")),
            // NCCL starts on the right one, and may send over both.
            ("docker0=172.17.0.1 eth0=10.0.0.2 eth1=10.0.1.2", "10.0.0.2", None),
            // Its own choice is faster.
            ("eth0=172.18.0.2 wg0=10.0.0.2", "10.0.0.2", None),
            ("ens9=172.18.0.2 eno1=10.0.0.2", "10.0.0.2", None),
            ("eth0=172.18.0.2 eno1=10.0.0.2 ens9=10.0.1.2", "10.0.0.2", None),
            ("eth0=172.18.0.2 eth1=10.0.0.2 ib0=10.0.1.2", "10.0.0.2", None),
            // It would use another address.
            ("eth0=172.18.0.2", "10.0.0.2", None),
            ("lo=10.0.0.2 eth0=172.18.0.2", "10.0.0.2", None),
            ("eth0=172.18.0.2 eth0:1=10.0.0.2", "10.0.0.2", None),
        ] {
            let all = ["lo=127.0.0.1"].into_iter().chain(interfaces.split(' '));
            let all: Vec<_> = all.map(interface).collect();
            assert_eq!(choose(address.parse().unwrap(), &all, speed), expected, "{interfaces}");
        }
    }
}
