//! The address from which a node calls others: one of its own on loopback, by which the proxies of the
//! harness know it, whatever it says on the connection.

use libc::{c_int, sockaddr, sockaddr_in, socklen_t};

use crate::{control, layout};

/// Replaces the C library's.
///
/// # Safety
/// As for the function that it replaces.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn connect(socket: c_int, to: *const sockaddr, length: socklen_t) -> c_int {
    let own = control::get(layout::ADDRESS) as u32;
    // SAFETY: as the caller promises, `to` has `length` bytes.
    let is_ipv4 = own != 0
        && length as usize >= size_of::<sockaddr_in>()
        && unsafe { (*to).sa_family } == libc::AF_INET as libc::sa_family_t;
    if is_ipv4 {
        // SAFETY: zeros are an address, and both calls are given one with its length.
        unsafe {
            let mut from: sockaddr_in = std::mem::zeroed();
            from.sin_family = libc::AF_INET as libc::sa_family_t;
            from.sin_addr.s_addr = own.to_be();
            // The port is chosen with the other end in mind, or they would run out.
            let yes: c_int = 1;
            let size = size_of::<c_int>() as socklen_t;
            libc::setsockopt(
                socket,
                libc::IPPROTO_IP,
                libc::IP_BIND_ADDRESS_NO_PORT,
                (&raw const yes).cast(),
                size,
            );
            // One that is bound already keeps its address.
            libc::bind(socket, (&raw const from).cast(), size_of::<sockaddr_in>() as socklen_t);
        }
    }
    // SAFETY: the arguments are those of the caller.
    unsafe { libc::syscall(libc::SYS_connect, socket, to, length) as c_int }
}
