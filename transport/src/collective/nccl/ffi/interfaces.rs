//! The addresses of this machine's network interfaces.

use std::{
    ffi::CStr,
    net::{IpAddr, Ipv4Addr},
};

/// One address of a running interface.
#[derive(Debug)]
pub(in super::super) struct Interface {
    pub(in super::super) name: String,
    pub(in super::super) address: IpAddr,
    /// As a VPN's tunnel is.
    pub(in super::super) is_point_to_point: bool,
}

impl Interface {
    /// In the order in which NCCL sees them. Empty if the system does not tell.
    pub(in super::super) fn all() -> Vec<Self> {
        let mut list = std::ptr::null_mut();
        // SAFETY: it writes the head of a new list.
        if unsafe { libc::getifaddrs(&raw mut list) } != 0 {
            return Vec::new();
        }
        let mut all = Vec::new();
        let mut next = list;
        // SAFETY: the entries are valid until the list is freed.
        while let Some(entry) = unsafe { next.as_ref() } {
            // SAFETY: it is an entry of that list.
            all.extend(unsafe { Self::read(entry) });
            next = entry.ifa_next;
        }
        // SAFETY: nothing refers to the list any more.
        unsafe { libc::freeifaddrs(list) };
        all
    }

    /// # Safety
    /// The entry comes from `getifaddrs`.
    unsafe fn read(entry: &libc::ifaddrs) -> Option<Self> {
        let has_flag = |flag: i32| entry.ifa_flags & flag.unsigned_abs() != 0;
        let socket = entry.ifa_addr;
        // SAFETY: the address is null or has the type that its family names.
        let address = unsafe {
            match i32::from(socket.as_ref()?.sa_family) {
                libc::AF_INET => {
                    let socket = socket.cast::<libc::sockaddr_in>().read_unaligned();
                    IpAddr::from(Ipv4Addr::from(u32::from_be(socket.sin_addr.s_addr)))
                }
                libc::AF_INET6 => {
                    let socket = socket.cast::<libc::sockaddr_in6>().read_unaligned();
                    IpAddr::from(socket.sin6_addr.s6_addr)
                }
                _ => return None,
            }
        };
        // SAFETY: every entry has a name.
        let name = unsafe { CStr::from_ptr(entry.ifa_name) }.to_str().ok()?.to_owned();
        let is_point_to_point = has_flag(libc::IFF_POINTOPOINT);
        has_flag(libc::IFF_RUNNING).then_some(Self { name, address, is_point_to_point })
    }
}
