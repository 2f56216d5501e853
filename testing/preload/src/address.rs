//! Binds a node's outgoing connections to its own loopback address, so that the harness's proxies can
//! identify the node regardless of what it sends.

use libc::{c_int, sockaddr, sockaddr_in, socklen_t};

use crate::{control, layout};

/// Interposes libc's `connect`.
///
/// # Safety
/// The caller must meet the requirements of the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn connect(socket: c_int, to: *const sockaddr, length: socklen_t) -> c_int {
    let source_ip = control::get(layout::ADDRESS) as u32;
    // SAFETY: the caller guarantees that `to` points to `length` bytes.
    let is_ipv4 = source_ip != 0
        && length as usize >= size_of::<sockaddr_in>()
        && unsafe { (*to).sa_family } == libc::AF_INET as libc::sa_family_t;
    if is_ipv4 {
        // SAFETY: all zeros is a valid `sockaddr_in`, and both calls get a valid pointer with its length.
        unsafe {
            let mut from: sockaddr_in = std::mem::zeroed();
            from.sin_family = libc::AF_INET as libc::sa_family_t;
            from.sin_addr.s_addr = source_ip.to_be();
            // Defer the choice of port until `connect`, or ephemeral ports would run out.
            let yes: c_int = 1;
            let size = size_of::<c_int>() as socklen_t;
            libc::setsockopt(
                socket,
                libc::IPPROTO_IP,
                libc::IP_BIND_ADDRESS_NO_PORT,
                (&raw const yes).cast(),
                size,
            );
            // A socket that is already bound keeps its address.
            libc::bind(socket, (&raw const from).cast(), size_of::<sockaddr_in>() as socklen_t);
        }
    }
    // SAFETY: the caller's arguments are passed on unchanged.
    unsafe { libc::syscall(libc::SYS_connect, socket, to, length) as c_int }
}
